//! One module per view, and the parts that they share.

mod explanation;
mod framework;
mod gpus;
mod job;
mod job_log;
mod job_order;
mod job_usage;
mod jobs;
mod mine;
mod node;
mod nodes;
mod numa_map;
mod overview;
mod policy;
mod quota;
mod resources;
mod system;
mod task;
mod tickets;
mod timeline;
mod usage;
mod utilization;

use maud::Markup;

use super::query::Query;
use super::reader::{Loaded, Reader};

/// The paths and names in the navigation.
pub(super) const SECTIONS: [(&str, &str); 9] = [
    ("mine", "My jobs"),
    ("", "Overview"),
    ("quota", "Quota"),
    ("nodes", "Nodes"),
    ("gpus", "GPUs"),
    ("jobs", "Jobs"),
    ("timeline", "Timeline"),
    ("usage", "Usage"),
    ("system", "System"),
];

pub(super) struct View {
    /// The path that the navigation marks.
    pub(super) section: &'static str,
    pub(super) title: String,
    pub(super) body: Loaded<Markup>,
}

/// `None` for an unknown path.
pub(super) async fn render(reader: &Reader<'_>, path: &str, query: &Query) -> Option<View> {
    let (section, title, body) = match path {
        "" => ("", "Overview", overview::render(reader).await),
        "quota" => ("quota", "Quota", quota::render(reader, query).await),
        "nodes" => ("nodes", "Nodes", nodes::render(reader, query).await),
        "node" => ("nodes", "Node", node::render(reader, query).await),
        "gpus" => ("gpus", "GPUs", gpus::render(reader, query).await),
        "jobs" => ("jobs", "Jobs", jobs::render(reader, query, false).await),
        "mine" => ("mine", "My jobs", mine::render(reader, query).await),
        "job" => ("jobs", "Job", job::render(reader, query).await),
        "timeline" => (
            "timeline",
            "Timeline",
            timeline::render(reader, query).await,
        ),
        "usage" => ("usage", "Usage", usage::render(reader, query).await),
        "task" => ("system", "Task", task::render(reader, query).await),
        "pod" => ("system", "Pod", task::render_pod(reader, query).await),
        "framework" => (
            "system",
            "Framework",
            framework::render(reader, query).await,
        ),
        "system" => ("system", "System", system::render(reader).await),
        "why" => ("why", "State of", explanation::render(reader, query).await),
        _ => return None,
    };
    let words = [title, query.get("kind"), query.get("name")];
    let words: Vec<_> = words.into_iter().filter(|it| !it.is_empty()).collect();
    Some(View {
        section,
        title: words.join(" "),
        body,
    })
}
