//! The calendar for clients: entries as users write them, time zones, and the calls.

mod draft;
#[cfg(test)]
mod tests;
mod times;

use mete_common::hostlist;
use mete_model::calendar::{CalendarPatch, Entry};
use mete_model::{Code, Timestamp};
use mete_proto::admin::v1::{ChangeRolesRequest, GetCalendarRequest};
use mete_proto::convert::calendar::{read_entry, write_patch};
use mete_proto::convert::{At, whole};
use tonic::Status;

pub use self::draft::{Draft, Drafts, KEYS, resolve_all};
pub use self::times::{Clock, moment, zone};
use crate::admin::{Cluster, Error, admin};

/// The entries that have not ended.
#[derive(Clone, Debug, Default)]
pub struct Calendar {
    /// Of the masters' state.
    pub revision: u64,
    /// The cluster's time.
    pub now: Timestamp,
    /// By name.
    pub entries: Vec<Entry>,
}

impl Calendar {
    /// Asks the leader.
    ///
    /// # Errors
    /// As [`Cluster::read`].
    pub async fn fetch(cluster: &Cluster) -> Result<Self, Error> {
        let call = |channel| async { admin(channel).get_calendar(GetCalendarRequest {}).await };
        let response = cluster.read(call).await?;
        let entries = whole(|faults| {
            response
                .entries
                .into_iter()
                .map(|it| read_entry(it, At::ROOT, faults))
                .collect()
        });
        Ok(Self {
            revision: response.revision,
            now: Timestamp(response.now_ms),
            entries: entries.map_err(|it| {
                unsupported(&format!("upgrade this program to read the calendar: {it}"))
            })?,
        })
    }

    /// The entry of this name.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&Entry> {
        self.entries.iter().find(|it| it.name == name)
    }

    /// The cluster's time in the local time zone, for reading a change.
    #[must_use]
    pub fn clock(&self) -> Clock {
        Clock::local(self.now)
    }
}

fn unsupported(message: &str) -> Error {
    Status::unimplemented(format!("{}: {message}", Code::Unsupported)).into()
}

/// Applies a change, and returns the revision.
///
/// # Errors
/// As [`Cluster::call`].
pub async fn change(cluster: &Cluster, patch: &CalendarPatch) -> Result<u64, Error> {
    let request = ChangeRolesRequest {
        calendar: write_patch(patch),
        ..ChangeRolesRequest::default()
    };
    let call = |channel| async { admin(channel).change_roles(request.clone()).await };
    Ok(cluster.call(call).await?.revision)
}

/// `all nodes`, `gpu[01-04]`, or nothing.
#[must_use]
pub fn nodes_text(entry: &Entry) -> String {
    if entry.has_nodes() && entry.nodes.is_empty() {
        return "all nodes".to_owned();
    }
    let mut nodes: Vec<&String> = entry.nodes.iter().collect();
    nodes.sort_by_key(|it| hostlist::sort_key(it));
    hostlist::compress(&nodes)
}

/// `32 gpu for ml from bio, exclusive`.
#[must_use]
pub fn summary(entry: &Entry) -> String {
    let amounts = entry.guarantee.iter().map(|(kind, it)| kind.amount(*it));
    let parts: Vec<String> = amounts
        .chain(entry.has_nodes().then(|| nodes_text(entry)))
        .collect();
    let roles = entry.role.iter().chain(&entry.roles);
    let roles = Vec::from_iter(roles.map(ToString::to_string)).join(", ");
    let groups = entry.groups.iter().map(|it| format!("group {it}"));
    let people = Vec::from_iter(entry.users.iter().cloned().chain(groups)).join(", ");
    let mut text = parts.join(", ");
    match (&*roles, &*people) {
        ("", "") => {}
        (only, "") | ("", only) => text += &format!(" for {only}"),
        _ => text += &format!(" for {roles} ({people})"),
    }
    text.extend(entry.from.iter().map(|it| format!(" from {it}")));
    text.extend(entry.exclusive.then_some(", exclusive"));
    text.extend(entry.by_name.then_some(", by name"));
    text
}

/// A whole entry in one line.
#[must_use]
pub fn describe(entry: &Entry) -> String {
    format!("{}: {}; {}", entry.title(), summary(entry), entry.schedule)
}
