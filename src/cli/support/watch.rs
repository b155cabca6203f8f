//! Lists the broker's objects once, or with `--watch` keeps the list current from a change stream.

use std::collections::{BTreeMap, BTreeSet};
use std::io::IsTerminal;
use std::time::Duration;

use mete_cli::client::admin;
use mete_cli::command::Client;
use mete_cli::error::Outcome;
use mete_cli::objects::ROOT;
use mete_cli::output::{CLEAR, Format, Listing, note, out, out_bytes, reader_is_gone, view};
use mete_model::{Code, Span};
use mete_proto::admin::v1::object::Object as Row;
use mete_proto::admin::v1::{
    Filter, Kind, Object, ObjectKey, WatchRequest, WatchResponse, WatchRolesRequest,
    WatchRolesResponse,
};
use tonic::{Status, Streaming};

/// Delay before reopening a broken stream.
const RECONNECT_DELAY: Duration = Duration::from_millis(500);

view! {
    /// The line that reports a removed row in the machine-readable formats.
    struct Removed { removed: String, revision: u64 }
}

/// Shows the rows of a kind that pass the filter; with `--watch` until Ctrl-C.
///
/// # Errors
/// As [`mete_cli::client::Cluster::list`]; a broken watch is opened again, a refused one is an error.
pub async fn show(
    client: &Client,
    kind: Kind,
    filter: Filter,
    shape: impl Fn(u64, Vec<Object>) -> Listing,
) -> Outcome {
    let (revision, mut objects) = client.cluster.list(kind, filter.clone()).await?;
    if kind == Kind::Role && !client.globals.local {
        // Role lists omit the root.
        let root = client.cluster.get(kind, ROOT).await;
        objects.extend(root.map(|(_, root)| root));
    }
    // With an interval, the caller reruns the whole command instead.
    if client.globals.watch != Some(Span::ZERO) {
        let mut listing = shape(revision, objects);
        listing.warnings.extend(client.cluster.behind());
        listing.warnings.extend(client.cluster.warnings());
        return listing.print(&client.style);
    }
    let mut table = Table::new(objects);
    table.draw(client, revision, &shape)?;
    let mut after = revision;
    loop {
        let opened = Changes::after(client, kind, &filter, after, &table).await;
        let broken = match opened {
            Ok(mut stream) => loop {
                match stream.message().await {
                    Ok(Some(change)) => {
                        after = after.max(change.revision);
                        for warning in &change.warnings {
                            note(&format!("warning: {warning}"));
                        }
                        table.take(client, change, &shape)?;
                    }
                    Ok(None) => break None,
                    Err(status) => break Some(status.into()),
                }
                if reader_is_gone() {
                    return Ok(());
                }
            },
            Err(error) => Some(error),
        };
        if let Some(error) = broken {
            let error: mete_cli::error::CliError = error;
            if error.is(Code::Compacted) {
                // Each master keeps its own changes, and a different one may be answering.
                let (revision, objects) = client.cluster.list(kind, filter.clone()).await?;
                table.take(client, table.change_to(revision, objects), &shape)?;
                after = revision;
            } else if error.is_transient() {
                note(&format!(
                    "the watch was interrupted ({}); resuming after revision {after}",
                    error.message
                ));
            } else {
                return Err(error);
            }
        }
        tokio::time::sleep(RECONNECT_DELAY).await;
    }
}

/// A change stream. Roles have their own, because their figures are derived rather than logged.
enum Changes {
    Log(Streaming<WatchResponse>),
    Roles(Streaming<WatchRolesResponse>),
}

impl Changes {
    async fn after(
        client: &Client,
        kind: Kind,
        filter: &Filter,
        after: u64,
        table: &Table,
    ) -> Outcome<Self> {
        if kind == Kind::Role {
            let opened = client.cluster.read(|channel| async move {
                let request = WatchRolesRequest {
                    known: table.rows.keys().cloned().collect(),
                    ..WatchRolesRequest::default()
                };
                admin(channel).watch_roles(request).await
            });
            return Ok(Self::Roles(opened.await?));
        }
        let request = WatchRequest {
            kinds: vec![kind.into()],
            filter: Some(filter.clone()),
            from_revision: Some(after),
        };
        let opened = client.cluster.read(|channel| {
            let request = request.clone();
            async move { admin(channel).watch(request).await }
        });
        Ok(Self::Log(opened.await?))
    }

    async fn message(&mut self) -> Result<Option<WatchResponse>, Status> {
        let stream = match self {
            Self::Log(stream) => return stream.message().await,
            Self::Roles(stream) => stream,
        };
        let change = stream.message().await?;
        Ok(change.map(|change| {
            let revision = change.revision;
            let put = change.put.into_iter().map(|role| Object {
                revision,
                object: Some(Row::Role(role)),
            });
            let removed = change.removed.into_iter().map(|key| ObjectKey {
                kind: Kind::Role.into(),
                key,
            });
            WatchResponse {
                revision,
                put: put.collect(),
                removed: removed.collect(),
                warnings: Vec::new(),
            }
        }))
    }
}

/// The rows as they are now.
struct Table {
    rows: BTreeMap<String, Object>,
}

impl Table {
    fn new(objects: Vec<Object>) -> Self {
        let rows = objects
            .into_iter()
            .filter_map(|object| Some((key(&object)?, object)));
        Self {
            rows: rows.collect(),
        }
    }

    fn draw(
        &self,
        client: &Client,
        revision: u64,
        shape: &impl Fn(u64, Vec<Object>) -> Listing,
    ) -> Outcome {
        let mut listing = shape(revision, self.rows.values().cloned().collect());
        if client.style.format.is_machine() {
            listing.choose(&client.style)?;
            return out(&listing.text(&client.style)?);
        }
        if std::io::stdout().is_terminal() {
            out_bytes(CLEAR.as_bytes())?;
        }
        listing.print(&client.style)
    }

    /// The change that makes these the only rows.
    fn change_to(&self, revision: u64, put: Vec<Object>) -> WatchResponse {
        let kept: BTreeSet<String> = put.iter().filter_map(key).collect();
        let gone = self.rows.keys().filter(|it| !kept.contains(*it));
        let removed = gone.map(|key| ObjectKey {
            key: key.clone(),
            ..ObjectKey::default()
        });
        WatchResponse {
            revision,
            put,
            removed: removed.collect(),
            warnings: Vec::new(),
        }
    }

    /// Applies a change. On a terminal it redraws the table; otherwise it prints the changed rows.
    fn take(
        &mut self,
        client: &Client,
        mut change: WatchResponse,
        shape: &impl Fn(u64, Vec<Object>) -> Listing,
    ) -> Outcome {
        // Skip rows that did not change.
        change.put.retain(|object| {
            let known = key(object).and_then(|key| self.rows.get(&key));
            known.is_none_or(|known| known.object != object.object)
        });
        if change.put.is_empty() && change.removed.is_empty() {
            return Ok(());
        }
        let removed: Vec<String> = change.removed.into_iter().map(|key| key.key).collect();
        for key in &removed {
            self.rows.remove(key);
        }
        let put = change.put.clone();
        self.rows.extend(
            put.into_iter()
                .filter_map(|object| Some((key(&object)?, object))),
        );
        let machine = client.style.format.is_machine();
        if !machine && std::io::stdout().is_terminal() {
            return self.draw(client, change.revision, shape);
        }
        let mut changed = shape(change.revision, change.put);
        changed.choose(&client.style)?;
        if machine {
            let gone = removed.iter().map(|key| {
                if client.style.format == Format::Name {
                    return format!("{key}\n");
                }
                view::to_json(&Removed::new(key, change.revision)).to_string() + "\n"
            });
            return out(&(changed.text(&client.style)? + &gone.collect::<String>()));
        }
        changed.footer = String::new();
        let text = changed.text(&client.style)?;
        let lines = text.lines().skip(1).map(|line| format!("{line}\n"));
        let gone = removed.iter().map(|key| format!("{key}  removed\n"));
        out(&lines.chain(gone).collect::<String>())
    }
}

/// The key of a row, as `removed` names it.
fn key(object: &Object) -> Option<String> {
    Some(match object.object.as_ref()? {
        Row::Node(node) => node.name.clone(),
        Row::Framework(framework) => framework.id.clone(),
        Row::Role(role) => role.path.clone(),
        Row::Claim(claim) => {
            let id = &claim.status.as_ref()?.claim.as_ref()?.id;
            format!("{}/{id}", claim.framework_id)
        }
        Row::Task(task) => {
            let run = task.run.as_ref()?;
            format!("{}/{}#{}", task.framework_id, run.task, run.attempt)
        }
        Row::Offer(offer) => offer.id.clone(),
        Row::Ticket(ticket) => ticket.id.clone(),
    })
}

#[cfg(test)]
mod tests {
    use mete_proto::admin::v1::Node;

    use super::*;

    #[test]
    fn removes_row_by_key() {
        let node = Node {
            name: "n1".to_owned(),
            ..Node::default()
        };
        let object = Object {
            revision: 1,
            object: Some(Row::Node(node)),
        };
        let table = Table::new(vec![object.clone()]);
        assert_eq!(table.change_to(2, Vec::new()).removed[0].key, "n1");
        assert!(table.change_to(2, vec![object]).removed.is_empty());
    }
}
