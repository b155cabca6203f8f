//! Assigns a step's CPUs and GPUs on one node to its tasks: `--cpu-bind` and `--gpu-bind`.

use std::io;

use mete_jobs::submit::export::Environment;
use rustix::thread::{CpuSet, sched_getaffinity};
use serde::{Deserialize, Serialize};

use super::join;
use super::placement::Share;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Rule {
    /// Every task may use all of them.
    #[default]
    None,
    /// Each group of `tasks` consecutive tasks gets the next `count`.
    Each { tasks: usize, count: usize },
    /// The tasks take these sets in turn. CPUs and GPUs are numbered within the step.
    Sets(Vec<Vec<usize>>),
    /// Like `Each`, widened to all CPUs of the step in the same socket or NUMA node.
    Domain { count: usize, domain: Domain },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Domain {
    Socket,
    Numa,
}

impl Domain {
    fn of(self, cpu: usize) -> Option<String> {
        let directory = format!("/sys/devices/system/cpu/cpu{cpu}");
        match self {
            Self::Socket => {
                std::fs::read_to_string(directory + "/topology/physical_package_id").ok()
            }
            Self::Numa => std::fs::read_dir(directory)
                .ok()?
                .filter_map(|entry| entry.ok()?.file_name().into_string().ok())
                .find(|name| name.starts_with("node")),
        }
    }
}

impl Rule {
    /// Parses `--cpu-bind` or `--gpu-bind`, for tasks with `count` CPUs. `None` keeps the default.
    pub(super) fn parse(option: &str, text: &str, count: usize) -> Result<Option<Self>, String> {
        let words = text
            .split(',')
            .filter(|it| !matches!(*it, "q" | "quiet" | "v" | "verbose"));
        let rule = join(words).to_lowercase();
        let (kind, value) = rule.split_once(':').unwrap_or((&rule, ""));
        let number = value
            .parse()
            .ok()
            .filter(|it| (1..=CpuSet::MAX_CPU).contains(it));
        let rule = match (option == "cpu-bind", kind) {
            (_, "") | (false, "closest") => return Ok(None),
            (_, "no" | "none") => Some(Self::None),
            (true, "core" | "cores" | "thread" | "threads" | "rank") => {
                Some(Self::Each { tasks: 1, count })
            }
            (true, "socket" | "sockets") => Some(Self::Domain {
                count,
                domain: Domain::Socket,
            }),
            (true, "ldom" | "ldoms") => Some(Self::Domain {
                count,
                domain: Domain::Numa,
            }),
            (true, "map_cpu") | (false, "map_gpu") => {
                sets(value, |it| Some(vec![it.parse().ok()?]))
            }
            (true, "mask_cpu") | (false, "mask_gpu") => sets(value, mask),
            (false, "single") => number.map(|tasks| Self::Each { tasks, count: 1 }),
            (false, "per_task") => number.map(|count| Self::Each { tasks: 1, count }),
            _ => None,
        };
        rule.map(Some)
            .ok_or_else(|| format!("--{option}={text} is invalid or not supported"))
    }

    /// The part of `all` for the task with this local id.
    fn select(&self, all: &[usize], local: usize) -> io::Result<Vec<usize>> {
        let group = |at: usize, count: usize| {
            all.iter()
                .copied()
                .cycle()
                .skip(at * count)
                .take(count.min(all.len()))
                .collect()
        };
        match self {
            Self::None => Ok(all.to_vec()),
            Self::Each { tasks, count } => Ok(group(local / tasks, *count)),
            Self::Domain { count, .. } => Ok(group(local, *count)),
            Self::Sets(sets) => {
                let set = sets.iter().cycle().nth(local).into_iter().flatten();
                let set: Option<Vec<usize>> = set.map(|at| all.get(*at).copied()).collect();
                set.ok_or_else(|| {
                    io::Error::other(
                        "--cpu-bind or --gpu-bind is outside of the job step allocation",
                    )
                })
            }
        }
    }
}

/// Parses a list in which `ITEM*N` repeats an item.
fn sets(list: &str, parse: fn(&str) -> Option<Vec<usize>>) -> Option<Rule> {
    let mut sets = Vec::new();
    for item in list.split(',') {
        let (item, times) = item.split_once('*').unwrap_or((item, "1"));
        let times: std::num::NonZeroU16 = times.parse().ok()?;
        sets.extend(std::iter::repeat_n(parse(item)?, times.get().into()));
    }
    Some(Rule::Sets(sets))
}

fn mask(hex: &str) -> Option<Vec<usize>> {
    let mut bits = Vec::new();
    for (at, digit) in hex.trim_start_matches("0x").chars().rev().enumerate() {
        let digit = digit.to_digit(16)?;
        bits.extend(
            (0..4)
                .filter(|bit| (digit >> bit) & 1 == 1)
                .map(|bit: usize| 4 * at + bit),
        );
    }
    (!bits.is_empty()).then_some(bits)
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Binding {
    pub cpus: Rule,
    /// The user did not ask for `cpus`, so it applies only to exclusive cores.
    pub is_implied: bool,
    pub gpus: Rule,
    /// The GPUs that the job has on the node.
    pub job_gpus: usize,
    /// The step has a GPU option.
    pub selects_gpus: bool,
}

pub(super) fn is_gpu_variable(name: &str) -> bool {
    name.ends_with("_VISIBLE_DEVICES")
}

impl Binding {
    /// The affinity of a task; `None` leaves it all CPUs of the job.
    pub(super) fn cpus(&self, share: &Share, local: usize) -> io::Result<Option<CpuSet>> {
        if self.cpus == Rule::None || (self.is_implied && std::env::var_os("METE_CORES").is_none())
        {
            return Ok(None);
        }
        let allowed = sched_getaffinity(None)?;
        let allowed: Vec<usize> = (0..CpuSet::MAX_CPU)
            .filter(|cpu| allowed.is_set(*cpu))
            .collect();
        let step = pick(&allowed, &share.cpus);
        let mut own = self.cpus.select(&step, local)?;
        if let Rule::Domain { domain, .. } = self.cpus {
            let domains: Vec<_> = own.iter().map(|cpu| domain.of(*cpu)).collect();
            own = step
                .into_iter()
                .filter(|cpu| domains.contains(&domain.of(*cpu)))
                .collect();
        }
        let mut set = CpuSet::new();
        own.into_iter().for_each(|cpu| set.set(cpu));
        Ok(Some(set))
    }

    /// Narrows the job's GPU variables to the GPUs of a task.
    pub(super) fn gpu_variables(
        &self,
        share: &Share,
        local: usize,
        job: &Environment,
    ) -> io::Result<Environment> {
        let own = self.gpus.select(&share.gpus, local)?;
        let lists = job
            .iter()
            .filter(|(name, _)| own.len() < self.job_gpus && is_gpu_variable(name));
        let narrow = |list: &str| join(pick(&list.split(',').collect::<Vec<_>>(), &own));
        let ids = (!own.is_empty()).then(|| ("SLURM_STEP_GPUS".to_owned(), join(&own)));
        Ok(lists
            .map(|(name, list)| (name.clone(), narrow(list)))
            .chain(ids)
            .collect())
    }
}

/// Positions wrap around, because the caller of `srun` may see only a part of the job.
fn pick<T: Copy>(items: &[T], positions: &[usize]) -> Vec<T> {
    positions
        .iter()
        .filter_map(|at| items.get(at.checked_rem(items.len())?).copied())
        .collect()
}
