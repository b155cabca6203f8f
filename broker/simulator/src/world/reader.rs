//! A list-and-watch client that lists once, then only watches, and resumes on another master when
//! its own fails. Its copy must always equal a fresh list.
//!
//! It reads a master's change feed and state directly, as the gRPC services do.

use std::collections::BTreeMap;

use mete_broker::admin::feed::Feed;
use mete_broker::admin::filter::Filter;
use mete_broker::admin::rows::{self, RoleSums};
use mete_broker::admin::watch::Watch;
use mete_broker::handle::channel;
use mete_proto::admin::v1::object::Object as Row;
use mete_proto::admin::v1::{Object, WatchResponse};
use mete_state::{Change, State};

use crate::random::Rng;
use crate::variant::Variant;
use crate::world::World;

/// Kind and key of a row.
type Key = (i32, String);

/// A watch client and its copy of the objects.
#[derive(Debug)]
pub(crate) struct Reader {
    rng: Rng,
    /// The process that it watches.
    at: Option<(u64, u64)>,
    watch: Option<Watch>,
    /// The revision of `rows`; `None` before the first list.
    revision: Option<u64>,
    rows: BTreeMap<Key, Row>,
}

impl Reader {
    pub(crate) fn new(rng: Rng) -> Self {
        Self {
            rng,
            at: None,
            watch: None,
            revision: None,
            rows: BTreeMap::new(),
        }
    }

    fn take(&mut self, message: WatchResponse) {
        for removed in message.removed {
            self.rows.remove(&(removed.kind, removed.key));
        }
        for object in message.put {
            self.rows.extend(keyed(object));
        }
        self.revision = self.revision.max(Some(message.revision));
    }

    /// Applies all pending changes. Returns false if the feed no longer has them.
    fn watch(&mut self, state: &State, feed: &Feed) -> bool {
        loop {
            let taken = self.watch.as_mut().map(|watch| watch.take(state, feed));
            let Some(Ok((message, at_end))) = taken else {
                return false;
            };
            self.take(message);
            if at_end {
                return true;
            }
        }
    }

    fn differs(&self, state: &State, feed: &Feed) -> Option<String> {
        let listed = list(state, feed);
        let keys = self.rows.keys().chain(listed.keys());
        let different = |key: &&Key| self.rows.get(*key) != listed.get(*key);
        let key = keys.into_iter().find(different)?;
        let (cached, actual) = (self.rows.get(key), listed.get(key));
        Some(format!(
            "{key:?} is {actual:?} in the state, but {cached:?} in a watcher's copy"
        ))
    }
}

/// All objects of every watchable kind.
fn list(state: &State, feed: &Feed) -> BTreeMap<Key, Row> {
    let agents = state.agents().map(|agent| Change::Agent(agent.id));
    let frameworks = state.frameworks().map(|it| Change::Framework(it.id));
    let roles = state.roles().map(|role| Change::Role(role.path.clone()));
    let claims = state.frameworks().flat_map(|it| state.claims(it.id));
    let claims = claims.map(|it| Change::Claim(it.framework, it.claim.id.clone()));
    let runs = state.all_runs().chain(state.history());
    let runs = runs.map(|run| Change::Run(run.framework, run.id.clone()));
    let all = agents.chain(frameworks).chain(roles);
    let sums = RoleSums::of(state);
    let tickets = state.open_tickets().chain(state.closed_tickets());
    let tickets = tickets.map(|ticket| Change::Ticket(ticket.id));
    let objects = all.chain(claims).chain(runs).chain(tickets);
    let objects = objects.filter_map(|it| rows::resolve(state, feed, &it, &sums));
    objects.filter_map(keyed).collect()
}

/// A row with the key that identifies its removal.
fn keyed(object: Object) -> Option<(Key, Row)> {
    use mete_proto::admin::v1::Kind;
    let row = object.object?;
    let (kind, key) = match &row {
        Row::Node(node) => (Kind::Node, node.name.clone()),
        Row::Framework(framework) => (Kind::Framework, framework.id.clone()),
        Row::Role(role) => (Kind::Role, role.path.clone()),
        Row::Claim(claim) => {
            let id = claim.status.as_ref()?.claim.as_ref()?.id.clone();
            (Kind::Claim, format!("{}/{id}", claim.framework_id))
        }
        Row::Task(task) => {
            let run = task.run.as_ref()?;
            let key = format!("{}/{}#{}", task.framework_id, run.task, run.attempt);
            (Kind::Task, key)
        }
        Row::Ticket(ticket) => (Kind::Ticket, ticket.id.clone()),
        Row::Offer(_) => return None,
    };
    Some(((kind.into(), key), row))
}

impl World {
    /// Applies pending changes to the reader's copy and compares it with a list.
    pub(crate) fn poll_reader(&mut self) {
        let is_down = self
            .reader
            .at
            .is_none_or(|(node, generation)| !self.is_current_master(node, generation));
        if is_down || self.reader.rng.chance(60) {
            self.choose_master_to_read();
        }
        let Some((node, _)) = self.reader.at else {
            return;
        };
        let running = self.masters.get(&node).and_then(|it| it.running.as_ref());
        let Some(running) = running else { return };
        let (feed, reader) = (&running.feed, &mut self.reader);
        let found = running.master.read_state(|state| {
            if !reader.watch(state, feed) {
                // This master's feed does not reach back far enough, so list again.
                reader.rows = list(state, feed);
                reader.revision = Some(state.revision());
                reader.at = None;
                return None;
            }
            // A master that is behind has nothing to compare with yet.
            let is_current = reader.revision == Some(feed.revision());
            is_current.then(|| reader.differs(state, feed))
        });
        let Some(different) = found else { return };
        self.stats.compared += 1;
        if let Some(detail) = different {
            self.violated("watch", format!("at master {node}: {detail}"));
        }
    }

    fn choose_master_to_read(&mut self) {
        let running = self.masters.iter().filter(|(_, it)| it.running.is_some());
        let running: Vec<(u64, u64)> = running.map(|(node, it)| (*node, it.generation)).collect();
        let chosen = self.reader.rng.pick(&running);
        let from_now = self.variant == Some(Variant::WatchFromNow);
        self.reader.at = chosen;
        self.reader.watch = None;
        let Some((node, _)) = chosen else { return };
        let running = self.masters.get(&node).and_then(|it| it.running.as_ref());
        let (Some(running), Some(revision)) = (running, self.reader.revision) else {
            return;
        };
        let (handle, _inlet) = channel(1, running.master.shared_state());
        let from = (!from_now).then_some(revision);
        let (kinds, filter) = (std::collections::BTreeSet::new(), Filter::default());
        let watch = Watch::begin(&handle, &running.feed, kinds, filter, from);
        self.reader.watch = watch.ok();
        self.stats.resumed += usize::from(self.reader.watch.is_some());
    }
}
