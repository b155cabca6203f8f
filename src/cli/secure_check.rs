//! `mete admin prepare-secure`: stops new batch tasks in an open cluster, and waits for the tasks
//! that speak plaintext to it.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use clap::Args;
use mete_cli::client::admin;
use mete_cli::command::Client;
use mete_cli::error::{CliError, Outcome};
use mete_cli::output::{View, display, note, view};
use mete_cli::{objects, tasks};
use mete_client::admin::SERVES_LABEL;
use mete_client::security::Credentials;
use mete_common::shell::quote;
use mete_model::{Code, Span};
use mete_proto::admin::v1::{Filter, Framework, Kind, SetFrameworkRequest, Task};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A failover timeout below this many milliseconds may expire during the switch.
const SHORT_FAILOVER: u64 = 3_600_000;

const WAIT_ADVICE: &str = "a session with a minimum size ends only with mete batch session stop; \
    if one of these jobs waits for another to start, interrupt this command and undo it";

/// `admin prepare-secure`.
#[derive(Clone, Debug, Args)]
pub struct PrepareSecure {
    /// Fail if executors or MPI launchers still run after this long; by default, keep waiting
    #[arg(long, value_name = "SPAN")]
    pub max_wait: Option<Span>,
}

view! {
    struct SecurePreparedView as "SecurePrepared" {
        name: String,
        suppressed: Vec<String>,
        waiting_for: Vec<String>,
        warnings: Vec<String>,
        dry_run: bool,
    }
}

/// Suppresses the batch frameworks, and waits until their executors and MPI launchers have ended.
///
/// # Errors
/// `UNSUPPORTED` if the cluster is secure or needs an upgrade; `TIMED_OUT` after `--max-wait`.
pub async fn run(client: &Client, flags: PrepareSecure) -> Outcome {
    refuse_if_secure()?;
    let (dry_run, started) = (client.globals.dry_run, Instant::now());
    let mut reported = Vec::new();
    loop {
        let (_, objects) = client
            .cluster
            .list(Kind::Framework, Filter::default())
            .await?;
        let all = objects.into_iter().filter_map(objects::framework_of);
        let all: Vec<Framework> = all.filter(|it| it.state != "torn_down").collect();
        let batch: Vec<&Framework> = all.iter().filter(|it| is_batch(it)).collect();
        // A restart lifts the suppression, and a launch may be in flight when it takes effect.
        let is_settled = dry_run || !suppress(client, &batch).await?;
        let filter = Filter {
            states: tasks::LIVE.map(str::to_owned).into(),
            ..Filter::default()
        };
        let (revision, objects) = client.cluster.list(Kind::Task, filter).await?;
        let tasks: Vec<Task> = objects.into_iter().filter_map(tasks::of).collect();
        let waiting = plaintext_jobs(&batch, &tasks);
        if dry_run || (is_settled && waiting.is_empty()) {
            let names: Vec<String> = batch.iter().map(|it| it.name.clone()).collect();
            let view =
                SecurePreparedView::new("cluster", names, waiting, warnings(&all, &tasks), dry_run);
            return view.print(&client.style, revision, &text(client, &view));
        }
        if !waiting.is_empty() {
            let message = format!("waiting for {}", waiting.join(", "));
            if flags
                .max_wait
                .is_some_and(|it| started.elapsed() >= Duration::from(it))
            {
                return Err(CliError::new(Code::TimedOut, format!("gave up {message}"))
                    .next("mete admin prepare-secure", "wait again")
                    .next("mete framework set batch --revive", "let jobs start again"));
            }
            if waiting != reported {
                note(&message);
            }
            if std::mem::replace(&mut reported, waiting).is_empty() {
                note(WAIT_ADVICE);
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn refuse_if_secure() -> Outcome {
    if Credentials::of_process().is_some() {
        return Err(CliError::new(
            Code::Unsupported,
            "the cluster is already secure",
        ));
    }
    Ok(())
}

fn is_batch(framework: &Framework) -> bool {
    !framework.service_address.is_empty() && !framework.labels.contains_key(SERVES_LABEL)
}

/// Suppresses all roles of these frameworks, and returns whether that changed anything.
async fn suppress(client: &Client, frameworks: &[&Framework]) -> Outcome<bool> {
    let mut has_changed = false;
    for it in frameworks {
        if it
            .roles
            .iter()
            .all(|role| it.suppressed_roles.contains(role))
        {
            continue;
        }
        let request = SetFrameworkRequest {
            framework: it.id.clone(),
            suppress: it.roles.clone(),
            until_restart: true,
            ..SetFrameworkRequest::default()
        };
        let call = |channel| async { admin(channel).set_framework(request.clone()).await };
        client.cluster.call(call).await?;
        let name = &it.name;
        note(&format!(
            "suppressed {name}; to undo: mete framework set {} --revive",
            quote(&name)
        ));
        has_changed = true;
    }
    Ok(has_changed)
}

/// Names the jobs of these frameworks that have executors, a launcher or a starting task.
fn plaintext_jobs(frameworks: &[&Framework], tasks: &[Task]) -> Vec<String> {
    let jobs = tasks.iter().filter_map(|task| {
        let owner = frameworks.iter().find(|it| it.id == task.framework_id)?;
        // A secure agent would refuse a task that has no user and has not started.
        let kind = plaintext_kind(task).or((task.running_ms == 0).then_some("starting task"))?;
        let job = task.run.as_ref()?.task.split('/').next()?;
        Some(format!("{job} ({kind} of {})", owner.name))
    });
    jobs.collect::<BTreeSet<_>>().into_iter().collect()
}

/// Executors and a launcher's remote shell call the cluster from inside their task.
fn plaintext_kind(task: &Task) -> Option<&'static str> {
    let command = task.command.join(" ");
    if command.contains("batch executor") {
        return Some("executors");
    }
    // Release 0.1.0 started a launcher from a shell script.
    let has_remote = task.files.iter().any(|it| it == "remote") || command.contains("batch remote");
    has_remote.then_some("MPI launcher")
}

/// The timeouts that limit how long the switch may take.
fn warnings(frameworks: &[Framework], tasks: &[Task]) -> Vec<String> {
    let mut warnings = Vec::new();
    for it in frameworks {
        let own = tasks.iter().filter(|task| task.framework_id == it.id);
        let leases = own.map(|task| task.stop_if_silent_ms).filter(|ms| *ms > 0);
        let name = &it.name;
        if let Some(span) = leases.min().map(display::span) {
            warnings.push(format!(
                "tasks of {name} stop if their node reaches no leader for {span}"
            ));
        }
        if !it.never_expires && it.failover_timeout_ms < SHORT_FAILOVER {
            let when = match it.failover_timeout_ms {
                0 => "as soon as it disconnects".to_owned(),
                ms => format!("if it is disconnected for {}", display::span(ms)),
            };
            warnings.push(format!("framework {name} loses its tasks {when}"));
        }
    }
    warnings
}

fn text(client: &Client, view: &SecurePreparedView) -> String {
    let mut text = String::new();
    for name in &view.suppressed {
        let starts = client.word("starts", "would start");
        text += &format!("{name} {starts} no tasks until it restarts or is revived\n");
    }
    for job in &view.waiting_for {
        text += &format!("would wait for {job}\n");
    }
    for warning in &view.warnings {
        text += &format!("warning: {warning}\n");
    }
    text + client.word("the cluster is ready to be secured", "nothing was changed")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recognizes_executors_and_launchers() {
        for (command, file, kind) in [
            ("mete|batch|executor|--|a", "", Some("executors")),
            ("/bin/sh|-c|exec mete batch executor", "", Some("executors")),
            ("a", "remote", Some("MPI launcher")),
            ("a", "hosts", None),
        ] {
            let task = Task {
                command: command.split('|').map(str::to_owned).collect(),
                files: vec![file.to_owned()],
                ..Task::default()
            };
            assert_eq!(plaintext_kind(&task), kind, "{command}");
        }
    }
}
