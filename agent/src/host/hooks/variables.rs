//! The environment of a hook, with the names of <https://slurm.schedmd.com/prolog_epilog.html>.
//!
//! Hooks usually run as root, so no value is free text from a user.

use std::collections::BTreeMap;

use mete_model::Exit;

use crate::core::StartTask;
use crate::device::Devices;
use crate::runtime::{TaskUser, user};
use crate::task_dir::run_name;

pub(super) type Variables = BTreeMap<String, String>;

/// Only this framework's job ids are passed on. A user's own framework could name another's job.
const BATCH: &str = "batch";

/// Set on the further nodes of a job. Their tasks only hold the node, so their exits mean nothing.
pub(super) const NODE_RANK: &str = "METE_NODE_RANK";

const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

fn collect<const N: usize>(all: [(&str, String); N]) -> Variables {
    let set = all.into_iter().filter(|(_, value)| !value.is_empty());
    set.map(|(name, value)| (name.to_owned(), value)).collect()
}

pub(super) fn of_node(node: &str) -> Variables {
    collect([
        ("PATH", PATH.to_owned()),
        ("METE_NODE_NAME", node.to_owned()),
        ("SLURMD_NODENAME", node.to_owned()),
    ])
}

pub(super) fn of_task(start: &StartTask, devices: &Devices) -> Variables {
    let run = run_name(&start.key).to_string();
    // Never empty, because scripts append it to paths that they remove.
    let job = job_id(start).unwrap_or_else(|| run.clone());
    let shares = &start.resources.devices;
    let ids: Vec<&str> = shares.iter().map(|it| it.id.as_str()).collect();
    let gpus = gpu_numbers(start, devices).join(",");
    collect([
        ("METE_RUN_NAME", run),
        (NODE_RANK, node_rank(start).unwrap_or_default()),
        (
            "METE_ROLE",
            start.role.iter().map(ToString::to_string).collect(),
        ),
        ("METE_CORES", start.resources.cores.to_string()),
        ("METE_DEVICES", ids.join(",")),
        ("SLURM_JOB_ID", job.clone()),
        ("SLURM_JOBID", job),
        ("SLURM_JOB_GPUS", gpus.clone()),
        ("CUDA_VISIBLE_DEVICES", gpus),
    ])
}

/// `None` is the agent's own user. It may block on the name service.
pub(super) fn of_user(account: Option<&TaskUser>) -> Variables {
    let uid = account.map_or(rustix::process::geteuid().as_raw(), |it| it.uid);
    let gid = account.map_or(rustix::process::getegid().as_raw(), |it| it.gid);
    collect([
        (
            "SLURM_JOB_USER",
            user::by_uid(uid).map_or(uid.to_string(), |it| it.0),
        ),
        ("SLURM_JOB_UID", uid.to_string()),
        ("SLURM_UID", uid.to_string()),
        ("SLURM_JOB_GID", gid.to_string()),
    ])
}

pub(super) fn of_exit(exit: Exit) -> Variables {
    let (code, signal) = match exit {
        Exit::Code(code) => (code, 0),
        Exit::Signal(signal) => (0, signal),
    };
    let wait_status = u16::from_be_bytes([code, signal]);
    collect([
        ("SLURM_JOB_EXIT_CODE", wait_status.to_string()),
        ("SLURM_JOB_EXIT_CODE2", format!("{code}:{signal}")),
    ])
}

/// The id that Slurm's commands show. It comes from the launch, because the spec is the user's.
fn job_id(start: &StartTask) -> Option<String> {
    let native = || {
        let (_name, number) = start.key.run.task.as_str().rsplit_once('-')?;
        Some(number.replace('/', "_"))
    };
    let id = start
        .environment
        .get("SLURM_JOB_ID")
        .cloned()
        .or_else(native)?;
    let is_numeric = id.split('_').all(|part| part.parse::<u64>().is_ok());
    (start.framework_name == BATCH && is_numeric).then_some(id)
}

fn node_rank(start: &StartTask) -> Option<String> {
    let (_first, rank) = start.key.run.task.as_str().split_once('+')?;
    let rank: u32 = rank.parse().ok()?;
    (start.framework_name == BATCH).then(|| rank.to_string())
}

/// The GPUs' indices on the node, or their ids if they have none.
fn gpu_numbers(start: &StartTask, devices: &Devices) -> Vec<String> {
    let listed = devices.list();
    let gpus = start
        .resources
        .devices
        .iter()
        .filter(|it| it.class.is_gpu());
    let numbers = gpus.map(|gpu| {
        let found = listed.iter().find(|it| it.device.id == gpu.id);
        let index = found.and_then(|it| it.device.attributes.get("index"));
        index.map_or_else(|| gpu.id.to_string(), ToString::to_string)
    });
    let mut numbers: Vec<String> = numbers.collect();
    numbers.sort_by(|a, b| (a.len(), a).cmp(&(b.len(), b)));
    numbers
}

#[cfg(test)]
mod tests {
    use mete_model::TaskId;

    use super::*;
    use crate::task_dir::test_key;

    #[test]
    fn further_nodes_have_ranks() {
        for (task, expected) in [("a-7/3", None), ("a-7/3+2", Some("2"))] {
            let mut start = StartTask::bare(test_key());
            start.key.run.task = TaskId::new(task).expect("a task id");
            start.framework_name = BATCH.to_owned();
            assert_eq!(node_rank(&start).as_deref(), expected);
        }
    }

    #[test]
    fn only_batch_names_jobs() {
        for (framework, task, given, expected) in [
            ("batch", "a-1-7", None, Some("7")),
            ("batch", "a-7/3", None, Some("7_3")),
            ("batch", "a-7/3", Some("9"), Some("9")),
            ("batch", "a-7", Some("../9"), None),
            ("batch", "a-7", Some(""), None),
            ("mine", "a-7", Some("7"), None),
        ] {
            let mut start = StartTask::bare(test_key());
            start.key.run.task = TaskId::new(task).expect("a task id");
            start.framework_name = framework.to_owned();
            start
                .environment
                .extend(given.map(|id| ("SLURM_JOB_ID".to_owned(), id.to_owned())));
            assert_eq!(job_id(&start).as_deref(), expected, "{framework} {task}");
        }
    }
}
