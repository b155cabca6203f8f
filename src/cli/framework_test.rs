//! `mete framework test`: runs a framework's program through the fault scripts.

use std::ffi::OsString;
use std::num::NonZeroUsize;

use clap::builder::{PossibleValue, PossibleValuesParser};
use clap::{Args, ValueEnum};
use futures_util::{StreamExt as _, stream};
use mete_cli::error::{CliError, Outcome, exit_of};
use mete_cli::globals::Globals;
use mete_cli::output::progress::Progress;
use mete_cli::output::{Table, note, view};
use mete_cli::signals::stop_signal;
use mete_model::{Code, RolePath, Span};
use mete_testing::conformance::{Expect, Program, SCRIPTS, Script, Verdict};
use tokio::sync::watch;

/// The exit code after Ctrl-C or SIGTERM.
const INTERRUPTED: u8 = 130;

/// `framework test`.
#[derive(Clone, Debug, Args)]
#[command(
    after_help = "Each script starts the program with METE_MASTER set to a simulated cluster: two \
                  nodes with 8 CPUs, 16GiB and 2 GPUs each. Its tasks run no commands and end \
                  after 2s, or never with --kind always. The exit code is 9 if a script fails."
)]
pub struct FrameworkTest {
    /// Number of tasks that the framework runs when nothing fails
    #[arg(long, value_name = "N")]
    tasks: NonZeroUsize,
    /// How the framework treats its tasks
    #[arg(long, value_enum, default_value = "once")]
    kind: Kind,
    /// Require the framework to tear itself down and exit when its tasks have ended
    #[arg(long)]
    ends: bool,
    /// A role that the framework uses, other than dev; may be repeated
    #[arg(long = "role", value_name = "ROLE", value_parser = |text: &str| RolePath::new(text))]
    roles: Vec<RolePath>,
    /// Run only this script, named as in the results; may be repeated
    #[arg(
        long = "script", value_name = "NAME", hide_possible_values = true,
        value_parser = PossibleValuesParser::new(SCRIPTS.iter().map(|it| PossibleValue::new(it.id())))
    )]
    scripts: Vec<String>,
    /// Number of scripts to run at once; use 1 if the program needs a fixed port or file
    #[arg(long, value_name = "N", default_value = "16")]
    jobs: NonZeroUsize,
    /// How long a script waits for each thing that it expects
    #[arg(long, value_name = "SPAN", default_value = "1m")]
    step_timeout: Span,
    /// The framework's program and its arguments
    #[arg(value_name = "COMMAND", last = true, required = true)]
    command: Vec<OsString>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Kind {
    /// Launches each task once, even if it is lost
    Once,
    /// Retries each task, as a new attempt, until it finishes
    UntilFinished,
    /// Keeps its tasks running
    Always,
}

impl FrameworkTest {
    fn expectation(&self) -> Outcome<Expect> {
        let expect = match self.kind {
            Kind::Always if self.ends => {
                return Err(CliError::new(
                    Code::Usage,
                    "--ends conflicts with --kind always",
                ));
            }
            Kind::Always => Expect::always(self.tasks.get()),
            Kind::Once => Expect::once(self.tasks.get()),
            Kind::UntilFinished => Expect::until_finished(self.tasks.get()),
        };
        Ok(if self.ends { expect.and_ends() } else { expect })
    }
}

#[derive(Debug)]
pub(crate) struct Row {
    script: Script,
    result: &'static str,
    detail: String,
}

impl Row {
    fn new(script: Script, verdict: Verdict) -> Self {
        let (result, detail) = match verdict {
            Verdict::Passed => ("passed", String::new()),
            Verdict::Skipped(why) => ("skipped", why),
            Verdict::Failed(why) => ("failed", why),
        };
        Self {
            script,
            result,
            detail,
        }
    }
}

view! {
    struct FaultScriptView(row: &Row) as "FaultScriptList" {
        name: String = row.script.id(),
        description: &'static str = row.script.name(),
        result: &'static str = row.result,
        detail: String = row.detail.clone(),
    }
}

/// Runs the scripts, prints their results and returns the exit code.
pub async fn run(flags: &FrameworkTest, globals: &Globals) -> Outcome<u8> {
    let expect = flags.expectation()?;
    let (stop, stopped) = watch::channel(false);
    let mut running = Box::pin(run_scripts(flags, globals, expect, stopped));
    let rows = tokio::select! {
        biased;
        () = stop_signal() => {
            // Each script kills its processes.
            stop.send_replace(true);
            running.await;
            return Ok(INTERRUPTED);
        }
        rows = &mut running => rows,
    };
    let count = |result| rows.iter().filter(|row| row.result == result).count();
    let (passed, failed, skipped) = (count("passed"), count("failed"), count("skipped"));
    Table::new("FaultScriptList", &rows, FaultScriptView::new)
        .column("SCRIPT", |row| row.script.id())
        .column("RESULT", |row| row.result)
        .column("DETAIL", |row| {
            row.detail.lines().next().unwrap_or(row.script.name())
        })
        .footer(format!(
            "{passed} passed, {failed} failed, {skipped} skipped"
        ))
        .finish(None)
        .print(&globals.style())?;
    Ok(if failed == 0 {
        0
    } else {
        exit_of(Code::CheckFailed)
    })
}

async fn run_scripts(
    flags: &FrameworkTest,
    globals: &Globals,
    expect: Expect,
    stopped: watch::Receiver<bool>,
) -> Vec<Row> {
    let program = Program::new(&flags.command).timeout(flags.step_timeout.into());
    let program = flags.roles.iter().cloned().fold(program, Program::role);
    let mut scripts = SCRIPTS.to_vec();
    scripts.retain(|it| flags.scripts.is_empty() || flags.scripts.contains(&it.id()));
    let total = scripts.len();
    let mut progress = Progress::new(globals.progress, "running fault scripts", "Ctrl-C stops");
    let mut rows: Vec<Row> = Vec::new();
    // A program that fails without faults would fail every script in the same way.
    let stages: (Vec<_>, Vec<_>) = scripts.into_iter().partition(|it| *it == Script::Nothing);
    for stage in [stages.0, stages.1] {
        if rows.iter().any(|row| row.result == "failed") {
            note("the program fails without any fault, so no other script was run");
            break;
        }
        let mut results = stream::iter(stage)
            .map(|script| run_script(program.clone(), script, expect, stopped.clone()))
            .buffer_unordered(flags.jobs.get());
        loop {
            if !*stopped.borrow() {
                progress.set_fraction(rows.len() as u64, total as u64);
                progress.report(&format!("{} of {total} done", rows.len()));
            }
            let Some(row) = results.next().await else {
                break;
            };
            if row.result == "failed" && !globals.style().format.is_machine() {
                progress.clear();
                note(&format!(
                    "the script `{}` failed: {}\n",
                    row.script.id(),
                    row.detail
                ));
            }
            rows.push(row);
        }
        progress.clear();
    }
    rows.sort_by_key(|row| row.script as usize);
    rows
}

async fn run_script(
    program: Program,
    script: Script,
    expect: Expect,
    mut stopped: watch::Receiver<bool>,
) -> Row {
    let stop = async move { drop(stopped.wait_for(|stopped| *stopped).await) };
    let ended = tokio::task::spawn_blocking(move || program.run(script, expect, stop)).await;
    let verdict = ended
        .unwrap_or_else(|panic| Err(panic.into()))
        .unwrap_or_else(|error| Verdict::Failed(format!("cannot run the script: {error}")));
    Row::new(script, verdict)
}
