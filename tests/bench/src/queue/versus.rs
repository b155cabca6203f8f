//! Compares mete with Slurm on the same queue: one `sbatch`, a full `squeue` and a restart.

use std::time::{Duration, Instant};

use mete_cli::error::Outcome;
use mete_cli::output::figures::Figures;
use tokio::process::Command;

use super::jobs::{Job, Workload};
use super::slurm::Slurm;
use super::{NODE_CPUS, Queue, fill, full_site, node, put_both};
use crate::pairs::compare;
use crate::policy::until;
use crate::site::{Site, check_count, output};
use crate::{float, milliseconds_since, note, resident_mib_of};

/// Keeps the work that follows one side's restart out of the other's time.
const PAUSE: Duration = Duration::from_secs(5);

struct Sides {
    mete: Site,
    slurm: Slurm,
}

pub(super) async fn run(size: Queue, workload: &Workload, figures: &mut Figures) -> Outcome {
    let slurm = Slurm::start(size.nodes).await?;
    let version = output(slurm.command("sbatch").arg("-V")).await?;
    figures.put("baseline", version.trim());
    let mete = full_site(workload, (size.nodes, size.nodes), |_| node(NODE_CPUS)).await?;
    fill(&mete, workload, size.jobs).await?;
    slurm.fill(workload, size).await?;
    let mut sides = Sides { mete, slurm };

    note("timing sbatch and squeue");
    let mut submitted = [size.jobs; 2];
    let measure = async |is_slurm| {
        let (submitted, begun) = (&mut submitted[usize::from(is_slurm)], Instant::now());
        for _ in 0..size.calls {
            let sbatch = sides.command(is_slurm, "sbatch")?;
            output(&mut workload.arguments(sbatch, Job::nth(*submitted))).await?;
            *submitted += 1;
        }
        let sbatch = milliseconds_since(begun) / f64::from(size.calls);
        let begun = Instant::now();
        sides.squeue(is_slurm, size.nodes + *submitted).await?;
        Ok([sbatch, milliseconds_since(begun)])
    };
    compare(figures, size.pairs, (["sbatch", "squeue"], "ms"), measure).await?;
    let memory = [
        sides.mete.pids().map(resident_mib_of).sum(),
        sides.slurm.resident_mib(),
    ];
    put_both(figures, ("resident", "mib"), memory.map(float));

    note("timing restarts");
    let jobs = size.nodes + submitted[0];
    let measure = async |is_slurm| sides.restart(is_slurm, jobs).await;
    compare(figures, size.pairs, (["restart", "stop"], "ms"), measure).await
}

impl Sides {
    fn command(&self, is_slurm: bool, name: &str) -> Outcome<Command> {
        if is_slurm {
            Ok(self.slurm.command(name))
        } else {
            self.mete.command(name)
        }
    }

    async fn squeue(&self, is_slurm: bool, jobs: u32) -> Outcome {
        let text = output(self.command(is_slurm, "squeue")?.arg("-h")).await?;
        check_count("squeue", text.lines().count(), jobs as usize)
    }

    /// The time from SIGTERM until `squeue` has printed all jobs, and the part of it spent stopping.
    async fn restart(&mut self, is_slurm: bool, jobs: u32) -> Outcome<[f64; 2]> {
        tokio::time::sleep(PAUSE).await;
        let begun = Instant::now();
        let stop;
        if is_slurm {
            self.slurm.stop().await?;
            stop = milliseconds_since(begun);
            self.slurm.resume().await?;
        } else {
            self.mete.stop().await?;
            stop = milliseconds_since(begun);
            self.mete.resume().await?;
        }
        let is_whole = async || Ok(self.squeue(is_slurm, jobs).await.is_ok());
        until("squeue did not print all jobs after a restart", is_whole).await?;
        Ok([milliseconds_since(begun), stop])
    }
}
