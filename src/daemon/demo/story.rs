//! The default demo: one team borrows another's idle GPUs with `sbatch`, the owner's service takes
//! them back, and the preempted jobs finish later.
//!
//! The jobs run until the demo lets them end, so no step depends on the machine's speed.

use std::path::{Path, PathBuf};
use std::time::Duration;

use mete_cli::client::Cluster;
use mete_cli::error::{Outcome, exit};
use mete_cli::output::display;
use mete_cli::tasks::{self, LIVE};
use mete_model::Code;

use super::checks::{expect, numbers, tasks_in, until};
use super::hardware::{self, GPUS};
use super::terminal::{Background, Terminal, print_command, print_output, program};
use super::{CALL_TIMEOUT, StopSignal, print_line, start_cluster};
use crate::daemon::dev::Settings;

const BORROWER: &str = "research";
const LENDER: &str = "product";
/// The GPUs that each team owns.
const OWNED: u32 = GPUS / 2;
/// The kind of resource, as the API names it.
const GPU: &str = "dev/gpu";
const SERVICE: &str = "chatbot";
const SERVICE_LOG: &str = "chatbot.log";

const SCRIPT: &str = r#"#!/bin/sh
#SBATCH --job-name=train --gpus=1 --time=2:00:00 --open-mode=append
echo "started on $SLURMD_NODENAME, restarts: ${SLURM_RESTART_COUNT:-0}"
until [ -e converged ]; do sleep 1; done    # stands in for the training
echo finished
"#;

const QUOTA: &str = "mete quota tree --resource gpu";

/// The exit code after Ctrl-C.
pub(super) const INTERRUPTED: u8 = exit::SIGNAL_BASE + 2;

/// Plays the story on `nodes` agents, and returns the exit code.
pub(super) async fn run(
    nodes: u32,
    state_directory: Option<PathBuf>,
    pause: Option<Duration>,
    stopped: StopSignal,
) -> Outcome<u8> {
    let settings = Settings {
        nodes,
        state_directory,
        is_demo: true,
        set_up_agent: Some(hardware::simulated),
        ..Settings::default()
    };
    print_line(&format!(
        "Starting a cluster of {} on this machine. Its processes are real; its {GPUS} GPUs and \
         its\nnumber of CPUs are simulated. sbatch, squeue and sacct are mete's own.",
        display::count(nodes, "node")
    ))?;
    let mut cluster = start_cluster(&settings).await?;
    let terminal = match Terminal::open(&cluster.address) {
        Ok(terminal) => terminal,
        Err(error) => return cluster.stop().await.and(Err(error)),
    };
    let mut story = Story {
        cluster: cluster.client(CALL_TIMEOUT),
        address: cluster.address.clone(),
        terminal,
        has_submitted: false,
        service: None,
    };
    let played = tokio::select! {
        biased;
        () = stopped => Ok(INTERRUPTED),
        error = cluster.failed() => Err(error),
        played = Box::pin(story.play(pause)) => played.map(|()| 0),
    };
    let ended = story.end().await;
    let stopped = cluster.stop().await;
    let code = played?;
    ended.and(stopped)?;
    if code == 0 {
        print_next_steps(settings.state_directory.as_deref())?;
    }
    Ok(code)
}

struct Story {
    cluster: Cluster,
    address: String,
    terminal: Terminal,
    has_submitted: bool,
    /// The service's framework, once it is started.
    service: Option<Background>,
}

impl Story {
    async fn play(&mut self, pause: Option<Duration>) -> Outcome {
        self.divide().await?;
        // A state directory may hold the work of a demo that was killed.
        self.remove_work().await?;
        let job = self.borrow().await?;
        let replicas = self.reclaim().await?;
        let preempted = self.explain(&job).await?;
        if let Some(pause) = pause {
            print_line(&format!(
                "\nPausing for {}s. To look around in another terminal: {} --master {} top",
                pause.as_secs(),
                program(),
                self.address
            ))?;
            tokio::time::sleep(pause).await;
        }
        self.finish(&job, &preempted).await?;
        let is_unchanged = self.running(LENDER).await? == replicas;
        expect(is_unchanged, "the service's replicas keep running")
    }

    async fn divide(&self) -> Outcome {
        print_line(&format!(
            "\n1. Two teams own {OWNED} GPUs each. A team is a role, which Slurm calls an account."
        ))?;
        for (role, grace) in [(BORROWER, "10m"), (LENDER, "3s")] {
            let line = format!("mete quota set {role} --guarantee gpu={OWNED} --grace {grace}");
            self.terminal.show(&line).await?;
        }
        // The batch framework learns of new roles a moment later.
        let probe = format!("sbatch --test-only --account={BORROWER} --gpus=1 --wrap=true");
        until("sbatch accepts the new account", || async {
            Ok(self.terminal.run(&probe).await.ok())
        })
        .await
        .map(drop)
    }

    /// Returns the id of the array.
    async fn borrow(&mut self) -> Outcome<String> {
        print_line(&format!(
            "\n2. Research submits {GPUS} jobs of one GPU. Product is idle, so all {GPUS} start: \
             {OWNED} on borrowed GPUs."
        ))?;
        self.terminal.write("train.sh", SCRIPT)?;
        self.terminal.show("cat train.sh").await?;
        let line = format!("sbatch --account={BORROWER} --array=1-{GPUS} train.sh");
        self.has_submitted = true;
        let output = self.terminal.show(&line).await?;
        let job = output.split_whitespace().last().unwrap_or_default();
        expect(job.parse::<u64>().is_ok(), "sbatch prints a job id")?;
        let has_started = |index| {
            let file = self.terminal.path(&format!("slurm-{job}_{index}.out"));
            std::fs::read_to_string(file).is_ok_and(|it| it.contains("started"))
        };
        until("every job runs and research borrows", || async {
            let role = numbers(&self.cluster, BORROWER, GPU).await?;
            let runs = self.holds(BORROWER, GPUS).await? && (1..=GPUS).all(has_started);
            Ok((runs && role.borrowed == milli(OWNED) && role.waiting == 0).then_some(()))
        })
        .await?;
        self.terminal.show(QUOTA).await?;
        Ok(job.to_owned())
    }

    /// Returns the service's replicas.
    async fn reclaim(&mut self) -> Outcome<Vec<String>> {
        print_line(&format!(
            "\n3. Product starts a service on {OWNED} GPUs. It owns them, so after its grace of 3s \
             mete\n   preempts {OWNED} of the jobs and requeues them. Jobs and services share one \
             quota."
        ))?;
        // The settings of a service that is installed on this host must not apply.
        let has_settings = Path::new("/etc/mete/service.toml").exists();
        let config = if has_settings {
            " --config /dev/null"
        } else {
            ""
        };
        let line = format!(
            "mete service start{config} --name {SERVICE} --role {LENDER} --count {OWNED} --gpus 1 \
             -- sleep 7200"
        );
        self.service = Some(self.terminal.show_in_background(&line, SERVICE_LOG)?);
        let reclaimed = until("each team uses exactly the GPUs that it owns", || async {
            let holds = self.holds(LENDER, OWNED).await? && self.holds(BORROWER, OWNED).await?;
            Ok(holds.then_some(()))
        });
        reclaimed.await.map_err(|error| {
            let log = std::fs::read_to_string(self.terminal.path(SERVICE_LOG));
            error.detail(log.unwrap_or_default().trim_end())
        })?;
        let shows_waiting = |output: &str| {
            let mut rows = output.lines().filter(|row| row.contains(BORROWER));
            rows.any(|row| row.ends_with(&format!(" {OWNED}")))
        };
        let claim = "the quota shows the preempted jobs as waiting";
        self.show_when(QUOTA, claim, shows_waiting).await?;
        self.running(LENDER).await
    }

    /// Returns the id of a preempted element.
    async fn explain(&self, job: &str) -> Outcome<String> {
        print_line("\n4. The preempted jobs wait, and mete says why and what would help.")?;
        let pending = format!("squeue --jobs={job} --array --states=PD --noheader --format=%i");
        let claim = "only the borrowed jobs are requeued";
        let is_complete = |it: &str| it.lines().count() == OWNED as usize;
        let pending = self.wait_for_output(&pending, claim, is_complete).await?;
        self.terminal.show("squeue").await?;
        let claim = "`mete why` names the quota and the preemption";
        let codes = [Code::QuotaBorrowExhausted, Code::Evicted];
        let has_codes = |it: &str| codes.iter().all(|code| it.contains(code.as_str()));
        self.show_when(&format!("mete why job {job}"), claim, has_codes)
            .await?;
        Ok(pending.lines().next().unwrap_or_default().to_owned())
    }

    async fn finish(&self, job: &str, preempted: &str) -> Outcome {
        print_line(
            "\n5. The running jobs finish. The preempted ones then run on research's own GPUs, \
             while the\n   service keeps running.",
        )?;
        self.terminal.show("touch converged").await?;
        let sacct = format!("sacct -X -j {job} -o JobID,Account,NodeList,State");
        let is_complete = |it: &str| it.matches("COMPLETED").count() == GPUS as usize;
        self.show_when(&sacct, "every job completes", is_complete)
            .await?;
        let log = format!("cat slurm-{preempted}.out");
        let log = self.terminal.show(&log).await?;
        let has_restarted = log.ends_with("restarts: 1\nfinished\n");
        expect(has_restarted, "a preempted job restarts once and finishes")
    }

    /// Ends the story's own work. A cluster with a state directory would leave it running.
    async fn end(&mut self) -> Outcome {
        if let Some(service) = self.service.take() {
            service.stop().await;
        }
        if self.has_submitted {
            self.remove_work().await?;
        }
        Ok(())
    }

    async fn remove_work(&self) -> Outcome {
        // Either command is refused if there is nothing to end. The wait below is what counts.
        for line in [
            format!("mete framework rm {SERVICE} --yes"),
            format!("scancel --account={BORROWER} --name=train"),
        ] {
            let _ = self.terminal.run(&line).await;
        }
        until("the demo's tasks end", || async {
            let mut live = tasks_in(&self.cluster, BORROWER, &LIVE).await?;
            live.extend(tasks_in(&self.cluster, LENDER, &LIVE).await?);
            Ok(live.is_empty().then_some(()))
        })
        .await
    }

    /// Whether the role is charged for exactly this many GPUs, and runs a task on each.
    async fn holds(&self, role: &str, gpus: u32) -> Outcome<bool> {
        let used = numbers(&self.cluster, role, GPU).await?.used;
        Ok(used == milli(gpus) && self.running(role).await?.len() == gpus as usize)
    }

    /// The names of the role's running tasks, with their attempts.
    async fn running(&self, role: &str) -> Outcome<Vec<String>> {
        let running = tasks_in(&self.cluster, role, &["running"]).await?;
        let mut names: Vec<String> = running.iter().map(tasks::run_name).collect();
        names.sort();
        Ok(names)
    }

    /// Shows a command with the first of its outputs that is as expected.
    async fn show_when(
        &self,
        line: &str,
        claim: &str,
        is_expected: impl Fn(&str) -> bool,
    ) -> Outcome {
        print_command(line)?;
        print_output(&self.wait_for_output(line, claim, is_expected).await?)
    }

    /// Repeats a command without showing it until its output is as expected, and returns that.
    async fn wait_for_output(
        &self,
        line: &str,
        claim: &str,
        is_expected: impl Fn(&str) -> bool,
    ) -> Outcome<String> {
        until(claim, || async {
            let output = self.terminal.run(line).await?;
            Ok(is_expected(&output).then_some(output))
        })
        .await
    }
}

fn milli(gpus: u32) -> u64 {
    u64::from(gpus) * 1000
}

fn print_next_steps(state_directory: Option<&Path>) -> Outcome {
    let mete = program();
    let state = match state_directory {
        Some(path) => format!("has stopped; its state is in {}", path.display()),
        None => "and its files are gone".to_owned(),
    };
    print_line(&format!(
        "\nAll checks passed. The cluster {state}. To try next:\n\
         \x20 {mete} demo --ui                     # a busy cluster in your browser\n\
         \x20 {mete} dev                           # your own cluster; then, in another terminal:\n\
         \x20 {mete} --context dev slurm srun hostname"
    ))
}
