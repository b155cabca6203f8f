//! `mete ssh`: connects OpenSSH's client to a server that starts inside a job.
//!
//! The connection is an exec session, so the agent has already authenticated both ends. SSH's own keys
//! only satisfy the protocol, which is why the host key is not checked.

use std::fs::DirBuilder;
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use clap::Args;
use mete_cli::client::completions;
use mete_cli::command::Client;
use mete_cli::error::{CliError, Outcome, exit};
use mete_cli::jobs::list::{ACTIVE_STATES, Selection, list};
use mete_cli::jobs::{self, own_user};
use mete_cli::logs::{Source, refresh_source};
use mete_cli::output::{out, stderr};
use mete_cli::sessions::relay::{RelayOptions, SessionEnd, code, relay};
use mete_cli::sessions::{open, refused};
use mete_common::shell::quote;
use mete_model::{Code, Exit};
use mete_proto::types::v1::RunRef;
use mete_sdk::node::{Exec, Session, SessionEvent};

use super::{exec, wait};
use crate::ssh_server::{self, ACCOUNT, SERVE, keygen};

/// The end of the host names that stand for jobs.
const DOMAIN: &str = ".mete";

/// `ssh`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
A job that has not started is waited for. The exit code is that of ssh.

Examples:
  mete ssh train-41
  mete ssh train-41+n2 nvidia-smi
  mete ssh notebook -N -L 8888:localhost:8888
  mete ssh --print-config >>~/.ssh/config")]
pub struct Ssh {
    /// Print an entry for ~/.ssh/config, with which any program reaches a job as the host JOB.mete
    #[arg(long, conflicts_with_all = ["job", "proxy"])]
    print_config: bool,
    /// Connect stdin and stdout to the job's SSH server; that entry uses this
    #[arg(long, conflicts_with = "arguments")]
    proxy: bool,
    /// A job or element; JOB+NODE selects one of its nodes instead of the first
    #[arg(value_name = "JOB", required_unless_present = "print_config", add = completions::jobs())]
    job: Option<String>,
    /// Options for ssh, and a command; they must follow the job
    #[arg(
        value_name = "ARGS",
        trailing_var_arg = true,
        allow_hyphen_values = true
    )]
    arguments: Vec<String>,
}

/// Runs the command.
///
/// # Errors
/// Exit code 125 if mete could not connect.
pub async fn run(client: &Client, flags: Ssh) -> Outcome<u8> {
    let outcome = match flags
        .job
        .as_deref()
        .map(|it| it.strip_suffix(DOMAIN).unwrap_or(it))
    {
        None => print_config(client).map(|()| 0),
        Some(job) if flags.proxy => proxy(client, job).await,
        Some(job) => connect(client, job, &flags.arguments).await,
    };
    outcome.map_err(CliError::with_mete_exit_code)
}

fn print_config(client: &Client) -> Outcome {
    let options = options(client, &mete_jobs::submit::job::user(), "%n")?;
    let lines = options.map(|it| format!("  {it}\n"));
    out(&format!(
        "\n# ssh takes the first value that it finds, so keep this above any `Host *`.\nHost *{DOMAIN}\n{}",
        lines.concat()
    ))
}

/// Replaces this process with ssh.
async fn connect(client: &Client, job: &str, arguments: &[String]) -> Outcome<u8> {
    let (host, target) = find(client, job).await?;
    let account = account(client, &target).await?;
    let options = options(client, &account, &host)?;
    let mut ssh = Command::new("ssh");
    ssh.args(options.map(|it| format!("-o{it}")));
    ssh.arg(format!("{host}{DOMAIN}")).args(arguments);
    stderr::flush();
    Err(needs_client("ssh".as_ref(), &ssh.exec()))
}

/// The settings of ssh, as lines of its configuration file.
fn options(client: &Client, user: &str, host: &str) -> Outcome<[String; 6]> {
    let program = std::env::current_exe().unwrap_or_else(|_| "mete".into());
    let cluster = match &client.chosen.context {
        Some(name) => format!(" --context {}", quote(name)),
        // Credentials know the present masters, which a saved entry would not.
        None if client.globals.masters.is_empty() => String::new(),
        None => format!(" --master {}", quote(&client.chosen.masters.join(","))),
    };
    // ssh expands `%` in both.
    let command = format!("{}{cluster}", quote(&program.to_string_lossy())).replace('%', "%%");
    let key = key()?.to_string_lossy().replace('%', "%%");
    Ok([
        format!("User \"{user}\""),
        format!("ProxyCommand {command} ssh --proxy {host}"),
        format!("IdentityFile \"{key}\""),
        "StrictHostKeyChecking no".to_owned(),
        "UserKnownHostsFile /dev/null".to_owned(),
        "LogLevel ERROR".to_owned(),
    ])
}

/// The path of this user's key for jobs, which is created at its first use.
fn key() -> Outcome<PathBuf> {
    let directory = std::env::home_dir().unwrap_or_default().join(".ssh");
    let path = directory.join("id_mete");
    if path.exists() {
        return Ok(path);
    }
    let failed = |error| CliError::file("create", &path, &error);
    let created = DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(&directory);
    let draft = created
        .and_then(|()| tempfile::tempdir_in(&directory))
        .map_err(failed)?;
    let new = draft.path().join("key");
    let program = Path::new("ssh-keygen");
    keygen(&mut Command::new(program), &new).map_err(|error| needs_client(program, &error))?;
    // Unlike a rename, a link keeps a key that another command has just made.
    match std::fs::hard_link(&new, &path) {
        Err(_) if !path.exists() => std::fs::rename(&new, &path).map_err(failed)?,
        Ok(()) | Err(_) => {}
    }
    Ok(path)
}

fn needs_client(program: &Path, error: &io::Error) -> CliError {
    CliError::file("run", program, error).detail("mete ssh needs OpenSSH's client on this machine")
}

async fn proxy(client: &Client, job: &str) -> Outcome<u8> {
    let (_, target) = find(client, job).await?;
    let key = key()?;
    let public = ssh_server::output(
        Command::new("ssh-keygen")
            .args(["-y", "-P", "", "-f"])
            .arg(&key),
    );
    let public = public.map_err(|error| {
        if error.kind() == io::ErrorKind::NotFound {
            return needs_client("ssh-keygen".as_ref(), &error);
        }
        let text = format!("{} is damaged, or others can read it", key.display());
        CliError::new(Code::File, text).detail("delete it, and mete makes a new key")
    })?;
    let session = start(client, &target, &[SERVE, public.trim()]).await?;
    let options = RelayOptions {
        input: true,
        ..RelayOptions::default()
    };
    match relay(&target, session, options).await? {
        SessionEnd::Ended(Some(exit)) => Ok(code(exit)),
        SessionEnd::Ended(None) => {
            // ssh may have put the terminal in raw mode.
            let _closed = write!(io::stderr(), "\r\n{} has ended\r\n", target.label);
            Ok(exit::METE_FAILED)
        }
        SessionEnd::Left | SessionEnd::Signal(_) => Ok(0),
    }
}

/// Starts a mode of [`ssh_server`] in the job. The shim's own binary is there whatever the job can see.
async fn start(client: &Client, target: &Source, words: &[&str]) -> Outcome<Session> {
    let command = ["/proc/self/exe", ssh_server::ARGUMENT].iter().chain(words);
    let request = Exec {
        command: command.map(|it| (*it).to_owned()).collect(),
        stdin: true,
        ..Exec::default()
    };
    open(client, target, |agent| {
        let request = request.clone();
        async move { agent.exec(&target.framework_id, &target.run, request).await }
    })
    .await
}

/// The Unix account that runs the job. In an open cluster it is not the submitter's.
async fn account(client: &Client, target: &Source) -> Outcome<String> {
    let mut session = start(client, target, &[ACCOUNT]).await?;
    let (mut text, mut status) = (Vec::new(), None);
    while let Some(event) = session
        .output
        .next()
        .await
        .map_err(|it| refused(target, &it))?
    {
        match event {
            SessionEvent::Stdout(bytes) | SessionEvent::Stderr(bytes) => text.extend(bytes),
            SessionEvent::Ended { exit, .. } => status = exit,
        }
    }
    let text = String::from_utf8_lossy(&text);
    let why = match status {
        Some(Exit::Code(0)) => return Ok(text.trim().to_owned()),
        Some(Exit::Code(ssh_server::FAILED)) => text.trim(),
        Some(Exit::Code(_)) => "an earlier release has started it",
        Some(Exit::Signal(_)) | None => "it is ending, or short of memory",
    };
    Err(without_ssh(&target.label, why))
}

fn without_ssh(job: &str, why: &str) -> CliError {
    CliError::new(
        Code::Unsupported,
        format!("cannot start an SSH server in {job}: {why}"),
    )
    .next(
        format!("mete batch exec {job} -it -- sh"),
        "open a shell without SSH",
    )
}

/// Splits `JOB+NODE`. Digits after the `+` name a component of a heterogeneous job.
fn split_node(name: &str) -> (&str, Option<&str>) {
    match name.rsplit_once('+') {
        Some((job, node)) if !node.bytes().all(|it| it.is_ascii_digit()) => (job, Some(node)),
        Some(_) | None => (name, None),
    }
}

/// The caller's only active job of a name that several jobs have. Many users call theirs `dev`.
pub(crate) async fn own_job(client: &Client, name: &str, ambiguous: CliError) -> Outcome<String> {
    let selection = Selection {
        user: own_user(client).await?,
        states: ACTIVE_STATES.into(),
        ..Selection::default()
    };
    let mut all = list(client, &selection).await?.jobs;
    all.retain(|it| it.job.rsplit_once('-').is_some_and(|it| it.0 == name));
    match all.as_slice() {
        [only] => Ok(only.job.clone()),
        [] => Err(CliError::new(
            Code::NotFound,
            format!("you have no waiting or running job named '{name}'"),
        )
        .next("mete ps", "list your jobs")),
        _ => Err(ambiguous),
    }
}

/// Waits until the job runs. Returns its run on the chosen node, and a name that can mean no other.
async fn find(client: &Client, name: &str) -> Outcome<(String, Source)> {
    let (job, node) = split_node(name);
    let (mut row, spec, mut elements) = match exec::get_own(client, job).await {
        Err(error) if error.is(Code::Ambiguous) && !job.contains('/') => {
            exec::get_own(client, &own_job(client, job, error).await?).await?
        }
        found => found?,
    };
    if spec.containers.is_some() {
        return Err(without_ssh(&row.job, "it runs in a container"));
    }
    if row.ended_ms == 0 && !elements.iter().any(|it| exec::is_running(&it)) {
        // A name could mean another job later.
        let job = match elements.as_slice() {
            [only] if row.array => format!("{}/{}", row.job, only.index),
            _ if elements.len() < row.elements as usize => job.to_owned(),
            _ => row.job.clone(),
        };
        wait::running(client, &job).await?;
        (row, _, elements) = exec::get_own(client, &job).await?;
    }
    elements.retain(|it| exec::is_running(&it));
    if let Some(node) = node.filter(|_| !elements.is_empty()) {
        elements.retain(|it| it.node == node || it.nodes.iter().any(|it| it.node == node));
        if elements.is_empty() {
            return Err(CliError::new(
                Code::NotFound,
                format!("{} does not run on {node}", row.job),
            )
            .next(format!("mete show {}", row.job), "list its nodes"));
        }
    }
    if spec.gang {
        elements.truncate(1);
    }
    let element = exec::only_running(&row, &elements, "mete ssh")?;
    if row.suspended > 0 && row.suspended >= row.running {
        return Err(CliError::new(
            Code::Suspended,
            format!("{} is suspended", row.job),
        ));
    }
    let mut host = row.job.clone();
    if row.array {
        host += &format!("_{}", element.index);
    }
    let mut target = jobs::source(&row, element, false)?;
    if let Some(other) = element.nodes.iter().find(|it| Some(&*it.node) == node) {
        host += &format!("+{}", other.node);
        let run = RunRef {
            run: other.run.clone(),
            ..element.run.clone().unwrap_or_default()
        };
        target = Source::new(&target.label, Some(&run), &other.node_address)?;
    }
    // The job's record has the agent's address at the time of the launch.
    refresh_source(&client.cluster, &mut target).await;
    Ok((host, target))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digits_after_a_plus_are_no_node() {
        let names = ["a-1+n2", "41+1", "c++", "41+1+n2"].map(split_node);
        assert_eq!(
            names,
            [
                ("a-1", Some("n2")),
                ("41+1", None),
                ("c++", None),
                ("41+1", Some("n2"))
            ]
        );
    }
}
