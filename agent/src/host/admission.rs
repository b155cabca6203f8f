//! Decides whether a new run may start in a secure cluster, and as whom.
//!
//! The masters check user names. Only the node knows which uid a name stands for.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mete_client::security::local::is_system_user;
use mete_client::security::{CREDENTIALS_VARIABLE, RUN_VARIABLE};
use mete_model::task::Trust;
use mete_proto::internal::v1::Confinement;

use super::container_socket;
use crate::core::{RunKey, StartTask};
use crate::runtime::user::UserError;
use crate::runtime::{Launch, TaskUser, user};

/// A secure node's rules; see [`crate::config::Config`].
#[derive(Debug, Default)]
pub(super) struct Policy {
    pub(super) agent_uid: u32,
    pub(super) shared: bool,
    pub(super) allow_privileged: bool,
    pub(super) container_mounts: Vec<PathBuf>,
    /// Where tasks get their certificates.
    pub(super) socket: PathBuf,
}

/// The user that a run executes as.
#[derive(Debug, Default)]
pub(super) struct RunAs {
    /// `None` is the agent's own user.
    pub(super) user: Option<TaskUser>,
    /// Set in a secure cluster.
    pub(super) admitted: Option<Box<Admitted>>,
}

#[derive(Debug)]
pub(super) struct Admitted {
    name: String,
    pub(super) account: TaskUser,
    socket: PathBuf,
    /// Set for unprivileged containers.
    confinement: Option<Confinement>,
}

impl Policy {
    /// Admits a run, or says why not. It may block on the name service.
    pub(super) fn admit(&self, start: &StartTask) -> Result<RunAs, UserError> {
        let trust = start.spec.trust;
        let requested = start.spec.user.as_str();
        // Nothing is executed for a kubelet's pod, but its run decides the pod's CPUs.
        if mete_proto::kubelet::is_pod(&start.spec) {
            let refusal =
                "a kubelet's pod needs a framework that is enrolled as privileged, and no user";
            return (trust == Some(Trust::Privileged) && requested.is_empty())
                .then(RunAs::default)
                .ok_or_else(|| UserError::Forbidden(refusal.to_owned()));
        }
        let is_shared = self.shared && self.agent_uid != 0;
        let own = || user::by_uid(self.agent_uid);
        let found = match (!requested.is_empty()).then(|| user::account(requested)) {
            Some(Ok(found)) => Some(found),
            Some(Err(error)) if !is_shared => return Err(error),
            Some(Err(_)) | None => None,
        };
        self.check(requested, found.as_ref().map(|it| it.1.uid), trust)
            .map_err(UserError::Forbidden)?;
        let (name, account) = found.filter(|_| !is_shared).map_or_else(own, Ok)?;
        let is_confined = start.spec.containers.is_some() && !self.is_privileged(trust);
        Ok(RunAs {
            user: (account.uid != self.agent_uid).then(|| account.clone()),
            admitted: Some(Box::new(Admitted {
                confinement: is_confined.then(|| self.confinement(&account)),
                socket: self.socket.clone(),
                name,
                account,
            })),
        })
    }

    fn is_privileged(&self, trust: Option<Trust>) -> bool {
        self.allow_privileged && trust == Some(Trust::Privileged)
    }

    fn check(&self, name: &str, uid: Option<u32>, trust: Option<Trust>) -> Result<(), String> {
        if !self.is_privileged(trust) {
            let why = if trust == Some(Trust::Privileged) {
                "this node's agent was started without --allow-privileged"
            } else {
                "its framework is not enrolled as privileged"
            };
            if name.is_empty() {
                return Err(format!("the task names no user, and {why}"));
            }
            if uid == Some(0) {
                return Err(format!("user {name:?} has uid 0, and {why}"));
            }
            if trust != Some(Trust::NamedUser) && uid.is_some_and(is_system_user) {
                return Err(format!(
                    "user {name:?} is a system account; an admin must name it in the framework's \
                     run-as list"
                ));
            }
        }
        let own = self.agent_uid;
        if own != 0 && !self.shared && uid.is_some_and(|uid| uid != own) {
            return Err(format!(
                "the agent runs as uid {own} and cannot start a task as {name:?}; run it as root, \
                 or with --shared"
            ));
        }
        Ok(())
    }

    fn confinement(&self, account: &TaskUser) -> Confinement {
        let mounts = self.container_mounts.iter().filter_map(|path| {
            if path != Path::new("~") {
                return path.to_str().filter(|_| path.is_absolute());
            }
            // A service account's home may be `/`.
            let is_own = account.home.metadata().ok()?.uid() == account.uid;
            account.home.to_str().filter(|_| is_own)
        });
        Confinement {
            uid: account.uid,
            gid: account.gid,
            groups: account.groups.clone(),
            mounts: mounts.map(str::to_owned).collect(),
        }
    }
}

impl Admitted {
    /// Gives a launch its restrictions, its user's variables and its credentials.
    pub(super) fn apply(&self, key: &RunKey, launch: &mut Launch) {
        launch.secure = true;
        launch.confinement.clone_from(&self.confinement);
        let mut variables = vec![
            ("USER", self.name.clone()),
            ("LOGNAME", self.name.clone()),
            (RUN_VARIABLE, key.to_string()),
        ];
        match &mut launch.containers {
            None => variables.extend([
                ("HOME", self.account.home.display().to_string()),
                (CREDENTIALS_VARIABLE, self.socket.display().to_string()),
            ]),
            Some(_) if self.confinement.is_none() => {
                for name in ["METE_MASTER", CREDENTIALS_VARIABLE, RUN_VARIABLE] {
                    launch.environment.remove(name);
                }
                return;
            }
            Some(group) => {
                variables.push((CREDENTIALS_VARIABLE, container_socket::path_in_container()));
                let group = Arc::make_mut(group);
                for container in group.init.iter_mut().chain(&mut group.containers) {
                    for (name, _) in &variables {
                        container.environment.remove(*name);
                    }
                }
                let mounts = [container_socket::mount(&self.socket)];
                for edits in launch.edits.containers.values_mut() {
                    edits.mounts.extend_from_slice(&mounts);
                }
                launch.edits.mounts.extend(mounts);
            }
        }
        for (name, value) in variables {
            launch.environment.insert(name.to_owned(), value);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::task_dir::{run_name, test_key};

    #[test]
    fn system_accounts_need_trust() {
        let users = [
            ("", None),
            ("toor", Some(0)),
            ("nobody", Some(65_534)),
            ("ada", Some(50_000)),
        ];
        for (trust, allow_privileged, expected) in [
            (None, true, [false, false, false, true]),
            (Some(Trust::NamedUser), true, [false, false, true, true]),
            (Some(Trust::Privileged), false, [false, false, false, true]),
            (Some(Trust::Privileged), true, [true; 4]),
        ] {
            let policy = Policy {
                allow_privileged,
                ..Policy::default()
            };
            let admitted = users.map(|(name, uid)| policy.check(name, uid, trust).is_ok());
            assert_eq!(admitted, expected, "{trust:?} {allow_privileged}");
        }
    }

    #[test]
    fn other_users_need_shared_agent() {
        for shared in [false, true] {
            let policy = Policy {
                agent_uid: 50_000,
                shared,
                ..Policy::default()
            };
            assert_eq!(policy.check("ada", Some(50_000), None), Ok(()));
            assert_eq!(policy.check("bob", Some(50_001), None).is_ok(), shared);
        }
    }

    #[test]
    fn root_needs_trust() {
        let policy = Policy {
            allow_privileged: true,
            ..Policy::default()
        };
        let mut start = StartTask::bare(test_key());
        let spec = Arc::make_mut(&mut start.spec);
        spec.user = "0".to_owned();
        policy.admit(&start).expect_err("not trusted");
        Arc::make_mut(&mut start.spec).trust = Some(Trust::Privileged);
        let admitted = policy
            .admit(&start)
            .expect("trusted")
            .admitted
            .expect("secure");

        let mut process = Launch::with_defaults(run_name(&start.key), Vec::new(), Path::new(""));
        process.environment = ["METE_MASTER", RUN_VARIABLE]
            .map(|it| (it.to_owned(), "x".to_owned()))
            .into();
        let mut pod = process.clone();
        pod.containers = Some(Arc::default());
        admitted.apply(&start.key, &mut process);
        admitted.apply(&start.key, &mut pod);
        assert_eq!(process.environment["USER"], "root");
        assert_eq!(process.environment[RUN_VARIABLE], start.key.to_string());
        assert!(pod.environment.is_empty());
    }
}
