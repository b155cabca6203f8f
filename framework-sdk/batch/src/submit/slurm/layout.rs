//! Combines all `#SBATCH` options into a job layout: the number of elements and the size of each.
//!
//! Slurm counts tasks and nodes separately. Here each node of `-N` becomes one element of a gang.
//! Without `-N`, all tasks share one element.

use std::collections::BTreeMap;

use mete_sdk::model::Bytes;

use super::option::JobOption;
use super::{Roles, values};

/// The options collected from a script.
#[derive(Clone, Debug, Default)]
pub(super) struct SbatchRequest {
    pub(super) account: Option<String>,
    pub(super) partition: Option<String>,
    pub(super) quality: Option<String>,
    pub(super) export: Option<String>,
    pub(super) tasks: Option<u32>,
    pub(super) tasks_per_node: Option<u32>,
    pub(super) nodes: Option<u32>,
    pub(super) cpus_per_task: Option<u32>,
    /// Bytes, and whether they are per CPU.
    memory: Option<(u64, bool)>,
    /// Model, count, and scope: 0 for the whole job, 1 per node, 2 per task.
    gpus: Option<(String, u32, u8)>,
    /// Job options that do not depend on other lines.
    options: Vec<JobOption>,
}

/// The resulting job options and environment.
#[derive(Clone, Debug, Default)]
pub(super) struct Flags {
    pub(super) options: Vec<JobOption>,
    pub(super) environment: BTreeMap<String, String>,
}

impl Flags {
    fn add(&mut self, option: JobOption) {
        self.options.push(option);
    }

    fn set(&mut self, name: &str, value: impl ToString) {
        self.environment.insert(name.to_owned(), value.to_string());
    }
}

impl SbatchRequest {
    /// Adds an option. As in Slurm, the last value wins, except for repeatable options.
    pub(super) fn set(&mut self, option: JobOption) {
        self.options.retain(|earlier| !option.replaces(earlier));
        self.options.push(option);
    }

    pub(super) fn switch(&mut self, option: JobOption) -> Result<(), String> {
        self.options.push(option);
        Ok(())
    }

    pub(super) fn file(
        &mut self,
        option: fn(String) -> JobOption,
        text: &str,
    ) -> Result<(), String> {
        if text.contains("%s") || text.contains("%J") {
            return Err("mete has no job steps; remove %s and %J".to_owned());
        }
        self.set(option(text.to_owned()));
        Ok(())
    }

    pub(super) fn nodes(&mut self, how: &str, text: &str) -> Result<(), String> {
        let names = values::node_names(text)?;
        self.set(JobOption::Constraint(format!(
            "node{how}{}",
            names.join("|")
        )));
        Ok(())
    }

    pub(super) fn memory(&mut self, text: &str, per_cpu: bool) -> Result<(), String> {
        let Bytes(bytes) = values::bytes(text)?;
        if bytes == 0 {
            return Err("requesting all memory of a node is not supported; give a size".to_owned());
        }
        self.memory = Some((bytes, per_cpu));
        Ok(())
    }

    /// `2`, `a100:2`, or `a100` for one.
    pub(super) fn gpus(&mut self, text: &str, each: u8) -> Result<(), String> {
        let (model, count) = match text.split_once(':') {
            Some((model, count)) => (model, values::count(count)?),
            None => match text.parse::<u32>() {
                Ok(0) => return Ok(()),
                Ok(count) => ("", count),
                Err(_) => (text, 1),
            },
        };
        self.gpus = Some((model.to_owned(), count, each));
        Ok(())
    }

    /// Converts the collected lines to job options.
    pub(super) fn lay_out(
        self,
        roles: &Roles,
        flags: &mut Flags,
        notes: &mut Vec<String>,
    ) -> Result<(), String> {
        flags.options.clone_from(&self.options);
        flags.add(JobOption::SlurmNames);
        self.charge(roles, flags, notes);
        self.surround(flags)?;
        let nodes = self.nodes.unwrap_or(1);
        let per_node = self.tasks_per_node.unwrap_or(1);
        let tasks = self.tasks.unwrap_or_else(|| nodes.saturating_mul(per_node));
        let here = tasks.div_ceil(nodes).max(1);
        if !tasks.is_multiple_of(nodes) {
            return Err(format!(
                "{tasks} tasks cannot be divided evenly among {nodes} nodes; make -n a multiple \
                 of -N"
            ));
        }
        let cpus = self.cpus_per_task.unwrap_or(1).saturating_mul(here);
        if self.cpus_per_task.is_some() || cpus > 1 {
            flags.add(JobOption::Cores(cpus));
        } else {
            flags.add(JobOption::OneCpu);
        }
        if let Some((bytes, per_cpu)) = self.memory {
            let times = if per_cpu { u64::from(cpus) } else { 1 };
            flags.add(JobOption::Memory(Bytes(bytes.saturating_mul(times))));
            let name = if per_cpu {
                "SLURM_MEM_PER_CPU"
            } else {
                "SLURM_MEM_PER_NODE"
            };
            flags.set(name, bytes >> 20);
        }
        self.devices(nodes, here, flags)?;
        self.tell((nodes, tasks, here, cpus), flags);
        if nodes > 1 {
            if self
                .options
                .iter()
                .any(|it| matches!(it, JobOption::Array(_)))
            {
                let fault =
                    "arrays of multi-node jobs are not supported; submit the jobs separately";
                return Err(fault.to_owned());
            }
            flags.add(JobOption::Gang(nodes));
            flags.add(JobOption::Launcher);
            flags.add(JobOption::OnePerNode);
            flags.set("METE_SLOTS", here);
        } else if tasks > 1 && self.nodes.is_none() {
            notes.push(format!(
                "all {tasks} tasks will share one node; use -N for more nodes"
            ));
        }
        Ok(())
    }

    /// What Slurm would set in the environment.
    fn tell(&self, (nodes, tasks, here, cpus): (u32, u32, u32, u32), flags: &mut Flags) {
        flags.set("SLURM_NTASKS", tasks);
        flags.set("SLURM_NPROCS", tasks);
        flags.set("SLURM_CPUS_ON_NODE", cpus);
        if let Some(cpus) = self.cpus_per_task {
            flags.set("SLURM_CPUS_PER_TASK", cpus);
        }
        if let Some(tasks) = self.tasks_per_node {
            flags.set("SLURM_NTASKS_PER_NODE", tasks);
        }
        let times = if nodes > 1 {
            format!("(x{nodes})")
        } else {
            String::new()
        };
        flags.set("SLURM_TASKS_PER_NODE", format!("{here}{times}"));
        flags.set("SLURM_JOB_CPUS_PER_NODE", format!("{cpus}{times}"));
    }

    fn devices(&self, nodes: u32, here: u32, flags: &mut Flags) -> Result<(), String> {
        let Some((model, count, each)) = &self.gpus else {
            if self
                .options
                .iter()
                .any(|it| matches!(it, JobOption::GpuModels(_)))
            {
                return Err(
                    "--constraint lists GPU models, but no GPU is requested; add --gpus".to_owned(),
                );
            }
            return Ok(());
        };
        let count = match each {
            0 if !count.is_multiple_of(nodes) => {
                return Err(format!(
                    "{count} GPUs cannot be divided evenly among {nodes} nodes"
                ));
            }
            0 => count / nodes,
            1 => *count,
            _ => count.saturating_mul(here),
        };
        flags.add(JobOption::Gpus(count, model.clone()));
        flags.set("SLURM_GPUS_ON_NODE", count);
        flags.set("SLURM_GPUS", count.saturating_mul(nodes));
        Ok(())
    }

    /// Picks the role: the first of account, QOS and partition that `slurm_roles` maps to one.
    fn charge(&self, roles: &Roles, flags: &mut Flags, notes: &mut Vec<String>) {
        let said = [
            ("account", "SLURM_JOB_ACCOUNT", &self.account),
            ("qos", "SLURM_JOB_QOS", &self.quality),
            ("partition", "SLURM_JOB_PARTITION", &self.partition),
        ];
        let mut unknown = Vec::new();
        let mut charged = false;
        for (what, variable, name) in said {
            let Some(name) = name else { continue };
            flags.set(variable, name);
            match roles.get(name) {
                Some(role) if !charged => {
                    flags.add(JobOption::Role(role.clone()));
                    charged = true;
                }
                Some(_) => {}
                None => unknown.push(format!("{what} {name}")),
            }
        }
        if !charged && !unknown.is_empty() {
            notes.push(format!(
                "no role is configured for {}; the job is charged to the default role unless you \
                 pass --role or map the name under [slurm_roles] in ~/.config/mete/config.toml",
                unknown.join(", ")
            ));
        }
    }

    /// Whether the job gets this one of `all` the submitter's variables. It does not get those
    /// that describe the submitter's own task.
    fn inherits(name: &str, value: &str, all: &BTreeMap<String, String>) -> bool {
        let has_other_devices = all.contains_key("METE_TASK");
        let mut launcher_files = ["METE_HOSTFILE", "METE_REMOTE"]
            .iter()
            .filter_map(|name| all.get(*name).filter(|path| !path.is_empty()));
        !(name.is_empty()
            || name.starts_with("METE_")
            || (has_other_devices && name.ends_with("_VISIBLE_DEVICES"))
            || launcher_files.any(|path| value.starts_with(path.as_str())))
    }

    /// Passes on the submitter's environment as `--export` specifies; by default, all of it.
    fn surround(&self, flags: &mut Flags) -> Result<(), String> {
        let export = self.export.as_deref().unwrap_or("ALL");
        let own = |name: &str| std::env::var(name).ok();
        if export.split(',').any(|word| word == "ALL") {
            // Variables that are not UTF-8 are left out.
            let all = std::env::vars_os().filter_map(|(name, value)| {
                Some((name.into_string().ok()?, value.into_string().ok()?))
            });
            let all: BTreeMap<String, String> = all.collect();
            let inherited = all
                .iter()
                .filter(|(name, value)| Self::inherits(name, value, &all));
            let inherited = inherited.map(|(name, value)| (name.clone(), value.clone()));
            flags.environment.extend(inherited);
        }
        for word in export
            .split(',')
            .filter(|word| !["ALL", "NONE", "NIL"].contains(word))
        {
            match word.split_once('=') {
                Some((name, value)) => flags.set(name, value),
                None if word.is_empty() => {
                    return Err("--export has an empty variable name".to_owned());
                }
                None => {
                    if let Some(value) = own(word) {
                        flags.set(word, value);
                    }
                }
            }
        }
        if let Ok(here) = std::env::current_dir() {
            flags.set("SLURM_SUBMIT_DIR", here.display());
        }
        flags.set("SLURM_CLUSTER_NAME", "mete");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_does_not_inherit_the_devices_or_hosts_of_its_submitter() {
        let inherited = |variables: &str| {
            let pairs = variables.split(' ').filter_map(|it| it.split_once('='));
            let pairs = pairs.map(|(name, value)| (name.to_owned(), value.to_owned()));
            let all: BTreeMap<String, String> = pairs.collect();
            let kept = all
                .iter()
                .filter(|it| SbatchRequest::inherits(it.0, it.1, &all));
            kept.map(|it| it.0.as_str()).collect::<Vec<_>>().join(" ")
        };
        let login = "A=1 CUDA_VISIBLE_DEVICES=1";
        let task = format!("{login} METE_TASK=t METE_HOSTFILE=/h HYDRA_HOST_FILE=/h.hydra");
        assert_eq!(inherited(&task), "A");
        assert_eq!(inherited(login), "A CUDA_VISIBLE_DEVICES");
    }
}
