//! `mete bench neighbour`: measures how much a noisy neighbour slows a task with exclusive cores.
//!
//! The pinned task repeats a fixed piece of work and records each duration. Phases alternate
//! between running it alone and next to a shared task with one busy thread per CPU. Both are real
//! tasks with the isolation that an agent applies.

use std::ffi::OsString;
use std::fmt::Write;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Args;
use mete_agent::cgroup::Limits;
use mete_agent::discover::{Roots, discover};
use mete_agent::runtime::{Launch, Runtime, RuntimeEvent, Stop};
use mete_cli::error::{CliError, Outcome};
use mete_cli::output::figures::{Figures, decimal};
use mete_model::Code;

use super::local::{self, LocalNode, check_success, ms};
use crate::{percentile, usage};

/// The first argument that makes this binary run as one of the two tasks.
pub const WORK: &str = "__work";

/// How long one phase lasts.
const PHASE: Duration = Duration::from_secs(1);

/// The file in the pinned task's working directory with its timings in nanoseconds, one per line.
/// The first two lines are the phase's [`LostTime`].
const TIMES: &str = "times";

/// Iterations of one unit of work, which takes a few milliseconds at most.
const STEPS: u32 = 1_000_000;

/// `bench neighbour`.
#[derive(Clone, Debug, Args)]
pub struct Neighbour {
    /// Number of rounds; each is one second alone and one second with the neighbour
    #[arg(long, value_name = "N", default_value_t = 15)]
    pub rounds: u32,
}

/// Runs the benchmark.
///
/// # Errors
/// The machine has only one core, or a component failed.
pub async fn run(flags: &Neighbour) -> Outcome<Figures> {
    let rounds = flags.rounds;
    if !(1..=1000).contains(&rounds) {
        return Err(usage("--rounds must be between 1 and 1000"));
    }
    let machine = discover(&Roots::default(), &std::env::temp_dir());
    let machine = machine.map_err(|error| CliError::new(Code::File, error.to_string()))?;
    // Take the last core, since the host's own work tends to run on the first.
    let cpus = machine.cores.last().map(|core| core.siblings.clone());
    let cpus = cpus.unwrap_or_default();
    let others = machine.cores.len().saturating_sub(cpus.len());
    if others == 0 {
        return Err(usage(
            "this benchmark needs at least two cores, but the machine has one",
        ));
    }
    let busy = machine.cores.len();
    local::with_node(async |node| measure(node, rounds, &cpus, busy).await).await
}

/// Time that a task which was ready to run did not run.
#[derive(Clone, Copy, Debug, Default)]
struct LostTime {
    /// Run queue wait in nanoseconds, which is what the agent's isolation should prevent.
    waited_ns: u64,
    /// Hypervisor steal time in hundredths of a second.
    stolen: u64,
}

impl LostTime {
    fn add(&mut self, other: Self) {
        self.waited_ns = self.waited_ns.saturating_add(other.waited_ns);
        self.stolen = self.stolen.saturating_add(other.stolen);
    }

    fn put(self, phase: &str, figures: &mut Figures) {
        let waited = ms(Duration::from_nanos(self.waited_ns));
        figures.put(&format!("{phase}_waited_ms"), decimal(waited));
        let stolen = self.stolen.saturating_mul(10);
        figures.put(&format!("{phase}_stolen_ms"), stolen);
    }
}

async fn measure(node: &mut LocalNode, rounds: u32, cpus: &[u32], busy: usize) -> Outcome<Figures> {
    let (mut quiet, mut noisy, mut ratios) = (Vec::new(), Vec::new(), Vec::new());
    let (mut quiet_lost, mut noisy_lost) = (LostTime::default(), LostTime::default());
    for round in 0..rounds {
        let (mut alone, lost) = pinned(node, &format!("quiet-{round}"), cpus).await?;
        quiet_lost.add(lost);
        let burner = burn(node, &format!("burner-{round}"), busy).await?;
        let (mut contended, lost) = pinned(node, &format!("noisy-{round}"), cpus).await?;
        noisy_lost.add(lost);
        end(node, burner).await?;
        ratios.push(percentile(&mut contended, 99) / percentile(&mut alone, 99));
        quiet.append(&mut alone);
        noisy.append(&mut contended);
    }
    let mut figures = Figures::default();
    let (before, with) = (percentile(&mut quiet, 99), percentile(&mut noisy, 99));
    figures.put("quiet_p99_ms", decimal(before));
    figures.put("noisy_p99_ms", decimal(with));
    figures.put("ratio_p99", decimal(with / before));
    figures.put("round_ratio_p50", decimal(percentile(&mut ratios, 50)));
    figures.put("round_ratio_least", decimal(percentile(&mut ratios, 0)));
    figures.put("round_ratio_most", decimal(percentile(&mut ratios, 100)));
    figures.put("quiet_p50_ms", decimal(percentile(&mut quiet, 50)));
    figures.put("noisy_p50_ms", decimal(percentile(&mut noisy, 50)));
    quiet_lost.put("quiet", &mut figures);
    noisy_lost.put("noisy", &mut figures);
    figures.put("pieces", quiet.len() + noisy.len());
    figures.put("rounds", rounds);
    figures.put("busy_threads", busy);
    Ok(figures)
}

fn launch(node: &LocalNode, name: &str, words: &[&str]) -> Outcome<Launch> {
    let program = crate::own_program();
    let mut command = vec![program.to_string_lossy().into_owned(), WORK.to_owned()];
    command.extend(words.iter().map(|word| (*word).to_owned()));
    Ok(node.launch(name, &command))
}

/// Runs one phase on exclusive CPUs, and returns its timings in milliseconds.
async fn pinned(node: &mut LocalNode, name: &str, cpus: &[u32]) -> Outcome<(Vec<f64>, LostTime)> {
    let mut launch = launch(node, name, &["note"])?;
    launch.cores = cpus.to_vec();
    launch.limits = Limits {
        cores: cpus.to_vec(),
        ..launch.limits
    };
    let (run, times_file) = (launch.run.clone(), launch.working_directory.join(TIMES));
    node.runtime.prepare(launch);
    loop {
        if let RuntimeEvent::Ended {
            run: ended_run,
            ended,
        } = node.event().await?
        {
            check_success(&ended)?;
            node.runtime.forget(&ended_run);
            if ended_run == run {
                break;
            }
        }
    }
    let text = std::fs::read_to_string(&times_file);
    let text = text.map_err(|error| {
        CliError::new(
            Code::File,
            format!("cannot read {}: {error}", times_file.display()),
        )
    })?;
    let mut times = text.lines().filter_map(|line| line.parse::<u64>().ok());
    let lost = LostTime {
        waited_ns: times.next().unwrap_or(0),
        stolen: times.next().unwrap_or(0),
    };
    let times = times.map(|ns| ms(Duration::from_nanos(ns))).collect();
    Ok((times, lost))
}

/// Starts the noisy neighbour.
async fn burn(node: &mut LocalNode, name: &str, threads: usize) -> Outcome<Launch> {
    let launch = launch(node, name, &["burn", &threads.to_string()])?;
    node.runtime.prepare(launch.clone());
    loop {
        match node.event().await? {
            RuntimeEvent::Started { .. } => return Ok(launch),
            RuntimeEvent::Ended { ended, .. } => check_success(&ended)?,
            RuntimeEvent::Prepared { .. }
            | RuntimeEvent::Stopping { .. }
            | RuntimeEvent::Resized { .. }
            | RuntimeEvent::Stuck { .. } => {}
        }
    }
}

async fn end(node: &mut LocalNode, burner: Launch) -> Outcome {
    let (grace_ms, signal) = (0, 0);
    node.runtime.stop(&burner.run, Stop { grace_ms, signal });
    loop {
        if let RuntimeEvent::Ended { run, .. } = node.event().await? {
            node.runtime.forget(&run);
            return Ok(());
        }
    }
}

/// One of the two tasks, in a process of its own: `note`, or `burn` with a number of threads.
pub fn work(mut arguments: impl Iterator<Item = OsString>) -> ExitCode {
    let word = arguments.next().unwrap_or_default();
    if word == "note" {
        return match std::fs::write(TIMES, times()) {
            Ok(()) => ExitCode::SUCCESS,
            Err(_error) => ExitCode::FAILURE,
        };
    }
    let threads = arguments
        .next()
        .and_then(|text| text.to_str()?.parse().ok());
    let threads: Vec<_> = (0..threads.unwrap_or(1_u32))
        .map(|_| {
            std::thread::spawn(|| {
                loop {
                    work_unit();
                }
            })
        })
        .collect();
    for thread in threads {
        // The threads never exit.
        let _never = thread.join();
    }
    ExitCode::FAILURE
}

/// This process's total run queue wait, and its CPU's steal time since boot.
fn lost() -> LostTime {
    let word = |text: String, at: usize| text.split_whitespace().nth(at)?.parse().ok();
    let schedstat = std::fs::read_to_string("/proc/self/schedstat").unwrap_or_default();
    let all = std::fs::read_to_string("/proc/stat").unwrap_or_default();
    let name = format!("cpu{} ", rustix::thread::sched_getcpu());
    let core = all.lines().find(|line| line.starts_with(&name));
    LostTime {
        waited_ns: word(schedstat, 1).unwrap_or(0),
        stolen: word(core.unwrap_or_default().to_owned(), 8).unwrap_or(0),
    }
}

fn times() -> String {
    let before = lost();
    let until = Instant::now() + PHASE;
    let mut times = String::new();
    while Instant::now() < until {
        let begun = Instant::now();
        work_unit();
        // Writing to a `String` cannot fail.
        let _ = writeln!(times, "{}", begun.elapsed().as_nanos());
    }
    let after = lost();
    let waited = after.waited_ns.saturating_sub(before.waited_ns);
    let stolen = after.stolen.saturating_sub(before.stolen);
    format!("{waited}\n{stolen}\n{times}")
}

/// The same work every time, on a table that fits into the caches of one core.
fn work_unit() {
    let mut table = [1_u64; 2048];
    let mut number = 88_172_645_463_325_252_u64;
    for _ in 0..STEPS {
        number ^= number << 13;
        number ^= number >> 7;
        number ^= number << 17;
        let at = usize::try_from(number % 2048).unwrap_or(0);
        if let Some(slot) = table.get_mut(at) {
            *slot = slot.wrapping_add(number);
        }
    }
    std::hint::black_box(table);
}
