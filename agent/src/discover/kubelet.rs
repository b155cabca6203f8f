//! Reads which CPUs a kubelet on this machine has assigned exclusively to containers.
//!
//! Only the static CPU manager's state file shows this, since the kernel still lets other processes
//! run there. Pods on shared CPUs count as ordinary host processes.

use std::collections::BTreeSet;

use serde_json::Value;

use super::files::Files;
use crate::cpu_list::parse_list;

/// Read through PID 1's root, because the agent may be in another mount namespace.
const STATE: &str = "proc/1/root/var/lib/kubelet/cpu_manager_state";

/// Empty if there is no kubelet, it has assigned no CPUs, or the file is unreadable.
pub(super) fn exclusive_cpus(files: &Files) -> BTreeSet<u32> {
    let text = files.read(STATE).unwrap_or_default();
    let state: Value = serde_json::from_str(&text).unwrap_or_default();
    let pods = state.get("entries").and_then(Value::as_object);
    let containers = pods
        .into_iter()
        .flat_map(|pods| pods.values())
        .filter_map(Value::as_object)
        .flat_map(|containers| containers.values());
    containers
        .filter_map(|cpus| parse_list(cpus.as_str()?).ok())
        .flatten()
        .collect()
}
