//! `mete join`: exchanges a token for credentials, and can start the daemon that they are for.

use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::Args;
use clap::ValueHint::{DirPath, FilePath};
use mete_agent::discover::lock::{DirectoryLock, LockError};
use mete_broker::security::directory;
use mete_broker::store::{SledStore, layout};
use mete_cli::error::{CliError, Outcome};
use mete_cli::globals::Globals;
use mete_cli::output::{View, note, stderr, view};
use mete_cli::text_file;
use mete_client::security::join::Invitation;
use mete_client::security::rights::{KINDS, kind_word};
use mete_client::security::wire::MemberKind;
use mete_client::security::{CREDENTIALS_VARIABLE, Credentials, JoinToken, default_home};
use mete_model::Code;
use mete_proto::admin::v1::AddMasterRequest;

use super::{master, secure};
use crate::config::agent::Agent;
use crate::config::flags::Flags;
use crate::config::home::host_name;
use crate::config::master::DEFAULT_PORT;
use crate::config::sources::load_local;
use crate::values;

/// How long a node waits for its earlier boot to count as unreachable.
const REPLACE_TIMEOUT: Duration = Duration::from_secs(120);
const REPLACE_INTERVAL: Duration = Duration::from_secs(2);

/// `join`.
#[derive(Clone, Debug, Args)]
pub struct Join {
    /// The token from `master init --secure` or `token create`
    #[arg(value_name = "TOKEN", required_unless_present = "token_file")]
    pub token: Option<String>,
    /// Read the token from this file, where other users' `ps` does not show it
    #[arg(long, value_name = "FILE", conflicts_with = "token", value_hint = FilePath)]
    pub token_file: Option<PathBuf>,
    /// Refuse a token of any other kind
    #[arg(long, value_name = "KIND", value_parser = values::one_of(&KINDS))]
    pub kind: Option<MemberKind>,
    /// The node's or host's name, unless the token has one [default: the host name]
    #[arg(long, value_name = "NAME", value_parser = values::node_name)]
    pub name: Option<String>,
    /// The daemon's state directory, which gets the credentials [default: its usual one]
    #[arg(long, value_name = "DIR", value_parser = values::directory, value_hint = DirPath)]
    pub state_dir: Option<PathBuf>,
    /// For a master: the address at which others reach it [default: this machine's, port 7443]
    #[arg(long, value_name = "HOST:PORT", value_parser = values::host_port)]
    pub advertise: Option<String>,
    /// For a master: the master that it replaces, by host name, address or number
    #[arg(long, value_name = "MASTER", value_parser = values::some_text)]
    pub replaces: Option<String>,
    /// Then run the master, agent, login host or batch framework in the foreground
    #[arg(long)]
    pub start: bool,
    /// Flags for that daemon's `start` command
    #[arg(last = true, value_name = "FLAGS", requires = "start")]
    pub flags: Vec<String>,
}

view! {
    struct JoinedView as "Joined" { name: String, state_dir: String, masters: Vec<String> }
}

/// Runs the command.
pub async fn run(flags: Join, globals: &Globals) -> Outcome {
    let usage = |text: &str| CliError::new(Code::Usage, text);
    let text = flags
        .token_file
        .as_ref()
        .map(|file| text_file::read(file, "token file"))
        .transpose()?;
    let token: JoinToken = text
        .or_else(|| flags.token.clone())
        .unwrap_or_default()
        .parse()
        .map_err(usage)?;
    let invitation = Invitation::check(token, flags.kind.unwrap_or_default()).await;
    let invitation = invitation.map_err(|error| explain(error.into()))?;
    let (kind, fixed) = (invitation.profile.kind(), &invitation.profile.name);
    let (home, configured, daemon) = match kind {
        MemberKind::Master => (master::state_directory(None)?, None, Some("master")),
        MemberKind::Agent => {
            let agent = load_local::<Agent>(&Flags::default())?.settings.agent;
            (agent.state_directory, agent.node_name, Some("agent"))
        }
        MemberKind::Login => (default_home(kind, ""), None, Some("login")),
        MemberKind::Framework if fixed == "batch" => {
            (default_home(kind, fixed), None, Some("batch"))
        }
        MemberKind::Framework | MemberKind::User | MemberKind::Unspecified => {
            (default_home(kind, fixed), None, None)
        }
    };
    if flags.start && daemon.is_none() {
        return Err(usage(
            "--start is for a master, an agent, a login host or the framework batch",
        ));
    }
    if kind != MemberKind::Master && (flags.advertise.is_some() || flags.replaces.is_some()) {
        return Err(usage(
            "--advertise and --replaces are for a master; give a daemon's own flags after --start --",
        ));
    }
    let home = flags.state_dir.clone().unwrap_or(home);
    let name = flags
        .name
        .clone()
        .or(view::non_empty(fixed))
        .or(configured)
        .unwrap_or_else(host_name);
    // A running agent may join again, under its own name, which `Invitation::accept` checks.
    if let Err(error @ LockError::Held { .. }) = DirectoryLock::probe(&home)
        && kind != MemberKind::Agent
    {
        return Err(CliError::new(Code::StateLocked, error.to_string())
            .next("--state-dir DIR", "give each daemon its own directory"));
    }
    let credentials = if kind == MemberKind::Master {
        join_master(&invitation, &name, &home, &flags, globals).await?
    } else {
        Box::pin(join_member(&invitation, &name, &home)).await?
    };

    let (member, shown) = (
        format!("{}:{name}", kind_word(kind)),
        home.display().to_string(),
    );
    let text = format!("joined as {member}; the credentials are in {shown}");
    JoinedView::new(member, &shown, credentials.masters()).print(&globals.style(), None, &text)?;
    match daemon {
        Some(daemon) if flags.start => return Err(start(daemon, &home, &flags.flags)),
        Some(daemon) if has_unit(daemon, &home) => {
            note(&format!("next: systemctl enable --now mete-{daemon}"));
        }
        Some("batch") => note(&format!(
            "next: {CREDENTIALS_VARIABLE}={shown} mete batch start"
        )),
        Some(daemon) => note(&format!("next: mete {daemon} start --state-dir {shown}")),
        None if flags.state_dir.is_some() => {
            note(&format!("next: export {CREDENTIALS_VARIABLE}={shown}"))
        }
        None => {}
    }
    Ok(())
}

/// Adds what to do when the masters cannot be reached or refuse the token.
fn explain(mut error: CliError) -> CliError {
    if !error.is(Code::Unreachable) {
        return error.detail("a daemon that has already joined needs no token: use its own start command, such as `mete agent start`");
    }
    // The usual advice is about contexts, but the address is the token's.
    error.next.clear();
    if error.facts.iter().any(|it| it.contains("machine's clock")) {
        return error.next(
            "timedatectl",
            "compare this machine's time with the master's",
        );
    }
    error.detail("the token names this address: check that the master runs, that its name resolves here, and that no firewall closes the port")
}

/// Whether the package's unit would run this daemon from this state directory.
pub(super) fn has_unit(daemon: &str, home: &Path) -> bool {
    let parent = if daemon == "batch" { "framework" } else { "" };
    home == Path::new("/var/lib/mete").join(parent).join(daemon)
        && Path::new(&format!("/usr/lib/systemd/system/mete-{daemon}.service")).exists()
}

/// A node may boot again before the masters have noticed that it was down.
async fn join_member(invitation: &Invitation, name: &str, home: &Path) -> Outcome<Credentials> {
    let mut waiting_since: Option<Instant> = None;
    loop {
        let joined = invitation.accept(name, home).await.map_err(CliError::from);
        let is_in_use = joined.as_ref().is_err_and(|it| it.is(Code::InUse));
        if !is_in_use || waiting_since.is_some_and(|it| it.elapsed() > REPLACE_TIMEOUT) {
            return joined;
        }
        if waiting_since.is_none() {
            note(&format!(
                "node {name} is still reachable; waiting up to {REPLACE_TIMEOUT:?} to replace it"
            ));
            waiting_since = Some(Instant::now());
        }
        tokio::time::sleep(REPLACE_INTERVAL).await;
    }
}

/// Gets the CA, and adds this master to the Raft group unless an earlier attempt has.
async fn join_master(
    invitation: &Invitation,
    name: &str,
    home: &Path,
    flags: &Join,
    globals: &Globals,
) -> Outcome<Credentials> {
    let has_store = SledStore::exists(home).map_err(|error| master::from_run(&error.into()))?;
    if has_store && Credentials::of_daemon(home).is_none() {
        let text = format!("{} holds the master of an open cluster", home.display());
        return Err(CliError::new(Code::StateDirectory, text)
            .next("--state-dir DIR", "use an empty directory"));
    }
    if has_store {
        drop(layout::lock(home).map_err(|error| master::from_run(&error.into()))?);
    }
    let credentials = invitation.accept(name, home).await?;
    if !has_store {
        let masters = credentials.masters();
        let any = ([0_u16; 8], DEFAULT_PORT).into();
        let address = mete_client::address::publish(any, flags.advertise.as_deref(), &masters)
            .await
            .address;
        directory::save_address(home, &address).map_err(secure::failed(home))?;
        directory::save_host(home, name).map_err(secure::failed(home))?;
        Credentials::set_for_process(Some(credentials.clone()));
        let request = AddMasterRequest {
            address,
            ..AddMasterRequest::default()
        };
        let (node, cluster) =
            master::request_membership(masters, request, flags.replaces.as_deref(), globals)
                .await?;
        master::prepare(home, cluster, node)?;
        note(&format!("host {name} is master number {node}"));
    }
    Ok(credentials)
}

/// Replaces this process, so that the token leaves the process list. It returns only on failure.
fn start(daemon: &str, home: &Path, flags: &[String]) -> CliError {
    let program = std::env::current_exe().unwrap_or_default();
    let mut command = std::process::Command::new(&program);
    command.args([daemon, "start"]).args(flags);
    if daemon == "batch" {
        command.env(CREDENTIALS_VARIABLE, home);
    } else {
        command.arg("--state-dir").arg(home);
    }
    stderr::flush();
    CliError::file("run", &program, &command.exec())
}
