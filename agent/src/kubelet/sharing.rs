//! Follows the pairing: attaches the kubelet's cgroups and keeps the NRI plugin connected.

use std::path::PathBuf;
use std::time::Duration;

use tokio::sync::watch;

use super::{Kubelet, Pairing, PodRuntime, nri};
use crate::cgroup::Isolation;

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// What a paired agent can do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Sharing {
    pub(crate) kubelet: Kubelet,
    /// Why pods cannot get exclusive cores, as "problem; remedy".
    pub(crate) pinning_problem: Option<String>,
}

/// Hands the kubelet's cgroups to the isolation, or says why their cpusets cannot be set.
fn attach(isolation: &Isolation, kubelet: &Kubelet) -> Result<(), String> {
    let (tree, problem) = (kubelet.pod_tree(), kubelet.cpuset_problem());
    let is_missing = tree.is_none();
    isolation.attach_kubelet(tree, problem.is_none());
    match problem {
        Some(problem) => Err(problem),
        None if is_missing => Err(NO_CGROUP.to_owned()),
        None => Ok(()),
    }
}

/// The problem of a kubelet without a [`Kubelet::pod_tree`].
pub(crate) const NO_CGROUP: &str =
    "the kubelet's kubepods cgroup has no cpuset or does not exist; see the kubelet's log";

/// Publishes the state in `sharing` until the pairing ends. Call it once all runs are registered.
pub(super) async fn follow(
    mut pairing: Pairing,
    socket: PathBuf,
    pods: PodRuntime,
    sharing: watch::Sender<Option<Sharing>>,
) {
    loop {
        let kubelet = pairing.borrow_and_update().clone();
        let serve = async {
            let Some(kubelet) = kubelet else {
                return std::future::pending::<()>().await;
            };
            tracing::info!(
                node = kubelet.node_name,
                "sharing this machine with a kubelet"
            );
            let publish = |problem: Option<String>| {
                let state = Sharing {
                    kubelet: kubelet.clone(),
                    pinning_problem: problem.clone(),
                };
                if sharing.send_if_modified(|it| it.replace(state.clone()) != Some(state)) {
                    match problem {
                        Some(problem) => {
                            tracing::warn!("pods cannot get exclusive cores: {problem}")
                        }
                        None => tracing::info!("registered as an NRI plugin"),
                    }
                }
            };
            loop {
                let problem = match attach(&pods.isolation(), &kubelet) {
                    Ok(()) => {
                        let session = async {
                            let stream = nri::connect(&socket, &kubelet).await?;
                            if sharing.borrow().is_none() {
                                // A hung runtime must not delay the pairing.
                                let pinning_problem = Some(CONNECTING.to_owned());
                                sharing.send_replace(Some(Sharing {
                                    kubelet: kubelet.clone(),
                                    pinning_problem,
                                }));
                            }
                            nri::serve(stream, &pods, || publish(None)).await
                        };
                        let Err(error) = session.await;
                        nri::problem(&socket, &error)
                    }
                    Err(problem) => problem,
                };
                publish(Some(problem));
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        };
        tokio::select! {
            () = serve => {}
            changed = pairing.changed() => if changed.is_err() { return },
        }
    }
}

/// The problem before the first handshake has finished.
pub(super) const CONNECTING: &str =
    "the container runtime has not accepted the NRI plugin yet; see its log";
