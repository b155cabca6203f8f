//! Passes the measured load to the leader, and reports an overload.

use super::Master;
use crate::load::Load;

impl Master {
    /// Sets the load for the next iteration. A master on virtual time has none.
    pub(crate) fn set_load(&mut self, load: Load) {
        if std::mem::replace(&mut self.load, load).is_overloaded != load.is_overloaded {
            let object = format!("master {}", self.replica.identity().node);
            if load.is_overloaded {
                tracing::warn!(target: "mete::event", kind = "master_overloaded", object, lag_ms = load.peak.0, "{object}: is overloaded");
            } else {
                tracing::info!(target: "mete::event", kind = "master_caught_up", object, "{object}: is no longer overloaded");
            }
        }
        if let Some(leader) = &mut self.leader {
            leader.set_load(load);
        }
    }

    /// A follower answers this too, because `mete status` turns to one if the leader is slow.
    pub(crate) fn overloaded_leader(&self) -> Option<u64> {
        self.replica
            .status()
            .leader
            .filter(|it| self.health_of(*it).overloaded)
    }

    pub(crate) fn overload_warning(&self) -> Option<String> {
        let node = self.overloaded_leader()?;
        Some(format!(
            "master {node} is overloaded, so it slows offers and submissions; running tasks continue. If this lasts, check the masters' CPU and disks"
        ))
    }
}
