//! Remembers the controllers that have lost a pod to quota preemption.
//!
//! The masters may have chosen that pod to spare a disruption budget. Its replacement must not then
//! break the budget by priority.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt as _;
use parking_lot::Mutex;

/// A controller is forgotten after this long without a victim or a waiting pod.
const MAX_IDLE: Duration = Duration::from_secs(600);

/// By a controller's UID, when it last had either. The victims are also there.
#[derive(Debug, Default)]
pub(crate) struct Reclaimed(Mutex<HashMap<String, Instant>>);

fn controller_of(pod: &Pod) -> Option<&String> {
    let mut owners = pod.owner_references().iter();
    owners
        .find(|it| it.controller == Some(true))
        .map(|it| &it.uid)
}

impl Reclaimed {
    pub(crate) fn note_victim(&self, pod: &Pod) {
        let mut controllers = self.0.lock();
        controllers.retain(|_, at| at.elapsed() < MAX_IDLE);
        controllers.extend(controller_of(pod).map(|uid| (uid.clone(), Instant::now())));
        controllers.extend(pod.uid().map(|uid| (uid, Instant::now())));
    }

    pub(crate) fn is_victim(&self, pod: &Pod) -> bool {
        pod.uid()
            .is_some_and(|uid| self.0.lock().contains_key(&uid))
    }

    /// Whether a waiting pod's controller has lost a pod. That stays so while the pod is asked about.
    pub(crate) fn is_replacement(&self, pod: &Pod) -> bool {
        let mut controllers = self.0.lock();
        let seen = controller_of(pod).and_then(|uid| controllers.get_mut(uid));
        let seen = seen.filter(|at| at.elapsed() < MAX_IDLE);
        seen.map(|at| *at = Instant::now()).is_some()
    }
}
