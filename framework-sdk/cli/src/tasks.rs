//! Fetches and names tasks.

use mete_model::Code;
use mete_model::task::SUSPENDED;
use mete_proto::admin::v1::object::Object as Content;
use mete_proto::admin::v1::{Kind, Object, Task};
use mete_proto::types::v1 as types;

use crate::command::Client;
use crate::error::{CliError, Outcome};
use crate::output::display;

/// Phases of tasks that have not ended.
pub const LIVE: [&str; 4] = ["staging", "starting", "running", "finishing"];

/// The task's run, as requests name it.
pub fn reference(task: &Task) -> types::RunRef {
    types::RunRef {
        framework_id: task.framework_id.clone(),
        run: task.run.clone(),
    }
}

/// Returns the task in an object of the admin API.
pub fn of(object: Object) -> Option<Task> {
    let Content::Task(task) = object.object? else {
        return None;
    };
    Some(task)
}

/// `task#attempt`.
pub fn run_name(task: &Task) -> String {
    display::run(&task.run.clone().unwrap_or_default())
}

/// The name to show: `namespace/name#attempt` for a pod, otherwise as [`run_name`].
pub fn label(task: &Task) -> String {
    display::run_or_pod(&task.run.clone().unwrap_or_default(), &task.pod)
}

/// Fetches a task by name, with the revision that it was read at.
pub async fn find(client: &Client, name: &str) -> Outcome<(u64, Task)> {
    let (revision, object) = client.cluster.get(Kind::Task, name).await?;
    let missing = || CliError::new(Code::NotFound, format!("no task '{name}'"));
    Ok((revision, of(object).ok_or_else(missing)?))
}

/// When a live task was suspended; 0 if it is not.
#[must_use]
pub fn suspended_since(task: &Task) -> u64 {
    let times = task.suspension.filter(|_| task.ended_ms == 0);
    times.map_or(0, |it| it.since_ms)
}

/// A task's phase for people: `suspended` while it is.
#[must_use]
pub fn phase(task: &Task) -> String {
    match suspended_since(task) {
        0 => display::phase(task.phase()),
        _ => SUSPENDED.to_owned(),
    }
}

/// `borrowed`, or whose guarantee covers the task. Empty if that is not known.
#[must_use]
pub fn ownership(task: &Task) -> String {
    match task.ownership.as_ref().map(|it| it.owner.as_str()) {
        None => String::new(),
        Some("") => "borrowed".to_owned(),
        Some(owner) if owner == task.role => "owned".to_owned(),
        Some(owner) => format!("owned by {owner}"),
    }
}
