//! Issues certificates to this node's tasks and root, and to its users if it is a login host.

use std::convert::Infallible;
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

/// Binds the socket of the agent with this state directory.
pub(super) fn bind(home: &Path) -> io::Result<Socket> {
    let digest = fingerprint(home.canonicalize()?.as_os_str().as_encoded_bytes());
    Socket::bind(&format!("agent-{digest:.12}"))
}

/// Serves the socket and keeps the agent's own certificate current.
pub(super) async fn serve(
    secure: Option<(Socket, Credentials)>,
    home: &Path,
    runs: &Path,
    mut state: watch::Receiver<AgentState>,
) -> Infallible {
    let Some((socket, credentials)) = secure else {
        return std::future::pending().await;
    };
    let is_login = Arc::new(AtomicBool::new(false));
    let (home, runs, serves_users) = (home.to_owned(), runs.to_owned(), Arc::clone(&is_login));
    let vouch: Vouch = Arc::new(move |uid: u32, run: &str| {
        if run.is_empty() {
            return if uid == 0 || serves_users.load(Ordering::Relaxed) {
                local::person(uid)
            } else {
                Err("this node is not a login host, or has not reached a master yet".to_owned())
            };
        }
        let user = live_owner(&home, &runs, uid, run).ok_or_else(|| {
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
            return socket.keep_published(&credentials).await;
        }
        socket.keep_published_for_root(&credentials).await
    };
    tokio::select! {
        never = socket.serve(&credentials, vouch) => never,
        never = Box::pin(credentials.maintain(MAINTAIN_INTERVAL)) => never,
        never = login => never,
    }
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
