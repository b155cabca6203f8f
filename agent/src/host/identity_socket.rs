//! Issues certificates to this node's tasks, their users and root, and to all its users if it is a login host.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mete_client::security::local::{self, Socket, Vouch};
use mete_client::security::wire::Subject;
use mete_client::security::{Credentials, fingerprint};
use tokio::sync::watch;

use super::instance::CONTAINER_RUNS;
use crate::driver::AgentState;
use crate::runtime::RunName;
use crate::task_dir::{END_FILE, read_owner, task_directory};

const MAINTAIN_INTERVAL: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const NO_LOGIN: &str = "you have no running job on this node, and it is not a login host or has not \
                        reached a master yet; to make it one, join it with a token from \
                        `mete token create agent --login`";

/// Binds the socket of the agent with this state directory.
pub(super) fn bind(home: &Path) -> io::Result<Socket> {
    bind_as("agent", home)
}

fn bind_as(kind: &str, home: &Path) -> io::Result<Socket> {
    let digest = fingerprint(home.canonicalize()?.as_os_str().as_encoded_bytes());
    Socket::bind(&format!("{kind}-{digest:.12}"))
}

/// Serves the socket and keeps the agent's own certificate current.
pub(super) async fn serve(
    secure: Option<(Socket, Credentials)>,
    home: &Path,
    runs: &Path,
    mut state: watch::Receiver<AgentState>,
) -> ! {
    let Some((socket, credentials)) = secure else {
        std::future::pending::<!>().await
    };
    let is_login = Arc::new(AtomicBool::new(false));
    let (own_home, runs, serves_users) = (home.to_owned(), runs.to_owned(), Arc::clone(&is_login));
    let vouch: Vouch = Arc::new(move |uid: u32, run: &str| {
        let run = match run {
            "" if uid == 0 || serves_users.load(Ordering::Relaxed) => return local::person(uid),
            // A login session lacks the task's variables. It could name any run of its uid anyway.
            "" => &any_run(&own_home, &runs, uid).ok_or(NO_LOGIN)?,
            named => named,
        };
        let user = live_owner(&own_home, &runs, uid, run).ok_or_else(|| {
            format!("uid {uid} has no running task {run:?} here; root's tasks get no credentials")
        })?;
        // On a shared agent the uid is not the owner's, and the owner may be unknown.
        let owner = crate::runtime::user::account(&user).ok();
        let account = owner.map(|(_, it)| local::account(it.uid)).transpose()?;
        Ok(Subject {
            user,
            run: run.to_owned(),
            ..account.unwrap_or_default()
        })
    });
    let login = async {
        while state.wait_for(|it| it.linked).await.is_ok() {
            let Some(rights) = Box::pin(credentials.rights()).await.ok() else {
                tokio::time::sleep(RETRY_INTERVAL).await;
                continue;
            };
            if !rights.daemon.is_some_and(|it| it.login) {
                break;
            }
            is_login.store(true, Ordering::Relaxed);
            socket.keep_published(&credentials).await;
        }
        tokio::select! {
            never = socket.keep_published_for_root(&credentials) => never,
            never = serve_sessions(home, &credentials, Arc::clone(&vouch)) => never,
        }
    };
    tokio::select! {
        never = socket.serve(&credentials, Arc::clone(&vouch)) => never,
        never = Box::pin(credentials.maintain(MAINTAIN_INTERVAL)) => never,
        never = login => never,
    }
}

/// Serves a second socket that all users can find. Clients try sockets in reverse order of their names,
/// so they reach this one only if the host has no master, login daemon or login agent.
async fn serve_sessions(home: &Path, credentials: &Credentials, vouch: Vouch) -> ! {
    match bind_as("adopted", home) {
        Ok(socket) => tokio::select! {
            never = socket.serve(credentials, vouch) => never,
            never = socket.keep_published(credentials) => never,
        },
        Err(error) => {
            tracing::warn!(%error, "commands in login sessions will not find the cluster");
            std::future::pending().await
        }
    }
}

/// A live run of the user with this uid. On a shared agent, other users' runs execute as that uid too.
fn any_run(home: &Path, runs: &Path, uid: u32) -> Option<String> {
    let user = local::account(uid).ok()?.user;
    let names = std::fs::read_dir(runs).ok()?.flatten();
    let owners = names.filter_map(|it| read_owner(&home.join("tasks").join(it.file_name())));
    owners
        .map(|it| it.run)
        .find(|run| live_owner(home, runs, uid, run).as_ref() == Some(&user))
}

/// The owner of `run`, if that is live and executes as `uid`.
fn live_owner(home: &Path, runs: &Path, uid: u32, run: &str) -> Option<String> {
    let (framework, rest) = run.split_once('/')?;
    let (task, attempt) = rest.rsplit_once('#')?;
    let name = RunName::for_run(framework, task, attempt.parse().ok()?);
    let directory = task_directory(home, &name);
    let owner = read_owner(&directory)?;
    let has_records = |below: &Path| below.join(name.as_str()).exists();
    let is_live = (has_records(runs) || has_records(&runs.join(CONTAINER_RUNS)))
        && !directory.join(END_FILE).exists();
    let is_owner = uid != 0 && uid == owner.uid && owner.run == run && !owner.user.is_empty();
    (is_live && is_owner).then_some(owner.user)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::StartTask;
    use crate::host::private_state;
    use crate::task_dir::{run_name, test_key};

    #[test]
    fn requires_uid_of_live_run() -> io::Result<()> {
        let (home, runs) = (tempfile::tempdir()?, tempfile::tempdir()?);
        let (home, runs) = (home.path(), runs.path());
        let mut start = StartTask::bare(test_key());
        Arc::make_mut(&mut start.spec).user = "ada".to_owned();
        let name = run_name(&start.key);
        let owner = |uid| live_owner(home, runs, uid, &start.key.to_string());
        std::fs::create_dir(runs.join(name.as_str()))?;
        private_state::create_task(home, &start, 0)?;
        assert_eq!(owner(0), None);
        private_state::create_task(home, &start, 1001)?;
        assert_eq!((owner(1001), owner(1002)), (Some("ada".to_owned()), None));
        std::fs::write(task_directory(home, &name).join(END_FILE), "")?;
        assert_eq!(owner(1001), None);
        Ok(())
    }
}
