//! Turns the calendar into constraints on waiting claims, and tells offers of coming windows.
//!
//! The view labels the nodes of each entry. A claim that would be in an entry's way avoids its label,
//! so rounds and backfill need to know nothing else.

mod exclusive;
mod pinned;

use std::collections::{BTreeMap, BTreeSet};

use mete_allocator::Site;
use mete_model::calendar::{Entry, GUESTS_ONLY, Window, read_label};
use mete_model::constraints::{Predicate, Test};
use mete_model::quota::Charge;
use mete_model::{AgentId, Claim, ClaimId, ClaimTerms, FrameworkId, Offer, Span, Terms, Timestamp};
use mete_proto::convert::calendar::write_window;
use mete_proto::framework::v1 as wire;
use mete_state::{Agent, ClaimRecord, State};

use self::exclusive::ExclusiveRoom;
use self::pinned::PinnedRoom;
use super::book::OfferBook;

type ClaimKey = (FrameworkId, ClaimId);

/// How often all claims are checked again.
const INTERVAL: Span = Span::seconds(1);

/// What the calendar leaves of a claim.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Restriction {
    nodes: Vec<Predicate>,
    /// The number of launches at which it must stop.
    max_launched: Option<u32>,
}

fn predicate(entry: &Entry, test: Test) -> Predicate {
    Predicate {
        label: entry.label(),
        test,
    }
}

impl Restriction {
    /// The labels' values are not numbers, so no node passes a numeric test.
    pub(super) fn of(state: &State, claim: &Claim, terms: &Terms, now: Timestamp) -> Self {
        let mut nodes = Vec::new();
        if let Some(own) = state.booking_of(&claim.role, terms) {
            nodes.extend((!state.is_in_effect(own)).then(|| predicate(own, Test::AtLeast(1))));
            nodes.extend(own.has_nodes().then(|| predicate(own, Test::Exists)));
        }
        let mut closed = state.closed_to(claim, terms, now);
        closed.sort_by_key(|it| it.1.start);
        nodes.extend(closed.into_iter().map(|it| predicate(it.0, Test::Absent)));
        Self {
            nodes,
            max_launched: None,
        }
    }

    pub(super) fn apply(&self, terms: Terms) -> Terms {
        if self.nodes.is_empty() {
            return terms;
        }
        let mut terms = ClaimTerms::clone(&terms);
        terms.constraints.nodes.extend_from_slice(&self.nodes);
        Terms::new(terms)
    }
}

/// The restrictions of the waiting claims.
#[derive(Debug, Default)]
pub(crate) struct Restrictions {
    claims: BTreeMap<ClaimKey, Restriction>,
    /// The calendar's version and the time when all claims were last checked.
    version: Option<(u64, Timestamp)>,
    checked: Timestamp,
}

impl Restrictions {
    pub(super) fn is_behind(&self, state: &State) -> bool {
        self.version != state.calendar_version()
    }

    /// Checks the stale claims, and periodically all. Adds those whose restriction has changed.
    pub(super) fn update(
        &mut self,
        stale: &mut BTreeSet<ClaimKey>,
        (state, book): (&State, &OfferBook),
        now: Timestamp,
    ) {
        let is_due =
            self.is_behind(state) || state.has_calendar() && now >= self.checked.after(INTERVAL);
        if !is_due && !state.has_calendar() {
            return;
        }
        let (mut room, mut exclusive) =
            (PinnedRoom::new(state, now), ExclusiveRoom::new(state, now));
        let mut records: Vec<&ClaimRecord> = if is_due {
            (self.version, self.checked) = (state.calendar_version(), now);
            self.claims.retain(|key, _| {
                state
                    .claim(key.0, &key.1)
                    .is_some_and(|it| it.remaining() > 0)
            });
            state
                .frameworks()
                .flat_map(|it| state.claims(it.id))
                .collect()
        } else {
            stale
                .iter()
                .filter_map(|it| state.claim(it.0, &it.1))
                .collect()
        };
        records.retain(|it| it.remaining() > 0);
        records.sort_by_cached_key(|it| {
            (book.slots_of(it.framework, &it.claim.id) == 0, it.submitted)
        });
        for record in records {
            let (claim, terms) = (
                &record.claim,
                state.terms_of(record.framework, &record.claim),
            );
            let key = (record.framework, claim.id.clone());
            let old = self.claims.remove(&key).unwrap_or_default();
            let mut new = Restriction::of(state, claim, &terms, now);
            let pinned = room.first_change(claim, &terms);
            if let Some(mut booking) = pinned.or_else(|| exclusive.first(claim)) {
                // The room is shared out only when all claims are checked.
                let mut tasks = old
                    .max_launched
                    .unwrap_or(0)
                    .saturating_sub(record.launched);
                if is_due {
                    let (taken, obstacle) = exclusive.take(
                        record,
                        pinned.map_or((record.remaining(), None), |_| room.take(record)),
                    );
                    (tasks, booking) = (taken, obstacle.unwrap_or(booking));
                }
                new.max_launched = (tasks > 0).then(|| record.launched.saturating_add(tasks));
                new.nodes
                    .extend((tasks == 0).then(|| predicate(booking, Test::AtMost(0))));
            }
            stale.extend((new != old).then(|| key.clone()));
            self.claims
                .extend((new != Restriction::default()).then_some((key, new)));
        }
    }

    /// A claim's terms and waiting tasks as the allocator may see them.
    pub(super) fn restrict(
        &self,
        record: &ClaimRecord,
        terms: Terms,
        waiting: u32,
    ) -> (Terms, u32) {
        match self
            .claims
            .get(&(record.framework, record.claim.id.clone()))
        {
            Some(it) => (
                it.apply(terms),
                waiting.min(
                    it.max_launched
                        .unwrap_or(u32::MAX)
                        .saturating_sub(record.launched),
                ),
            ),
            None => (terms, waiting),
        }
    }
}

fn labels<'a>(state: &'a State, agent: &'a Agent) -> impl Iterator<Item = (String, String)> + 'a {
    state
        .calendar(state.clock())
        .filter(|it| it.0.covers(&agent.node_name))
        .map(|(entry, _)| {
            let is_kept = entry.has_guests() && state.is_in_effect(entry);
            (
                entry.label(),
                if is_kept { GUESTS_ONLY } else { "" }.to_owned(),
            )
        })
}

/// A node's site, with the labels of its entries.
pub(super) fn site_of(state: &State, agent: &Agent) -> Site {
    let mut site = Site::of(&agent.node_name, &agent.inventory);
    site.labels.retain(|label, _| read_label(label).is_none());
    site.labels.extend(labels(state, agent));
    site
}

/// Whether a site has the labels of the node's entries.
pub(super) fn is_current(site: &Site, state: &State, agent: &Agent) -> bool {
    let known = site.labels.iter().filter(|it| read_label(it.0).is_some());
    known.eq(&labels(state, agent).collect::<BTreeMap<_, _>>())
}

/// The entries with their next windows, earliest first.
pub(super) struct Upcoming<'a>(Vec<(&'a Entry, Window)>);

impl<'a> Upcoming<'a> {
    pub(super) fn of(state: &'a State, now: Timestamp) -> Self {
        let mut windows: Vec<_> = state.calendar(now).collect();
        windows.sort_by_key(|it| it.1.start);
        Self(windows)
    }

    /// The next window that will drain a node. Only guests get offers during one, so that is left out.
    fn maintenance(&self, state: &State, node: &str) -> Option<&(&'a Entry, Window)> {
        let is_open = |it: &Entry| it.has_guests() && it.schedule.contains(state.clock());
        self.0
            .iter()
            .find(|it| it.0.role.is_none() && it.0.covers(node) && !is_open(it.0))
    }

    pub(super) fn maintenance_starts(&self, state: &State) -> BTreeMap<AgentId, Timestamp> {
        let agents = state.agents().take_while(|_| !self.0.is_empty());
        agents
            .filter_map(|it| Some((it.id, self.maintenance(state, &it.node_name)?.1.start)))
            .collect()
    }

    /// Adds the windows to an offer, and shortens a flexible time limit to the first that is closed to it.
    pub(super) fn describe(
        &self,
        written: &mut wire::Offer,
        offer: &Offer,
        state: &State,
        now: Timestamp,
    ) {
        if self.0.is_empty() {
            return;
        }
        let offered = Charge::of(&offer.resources);
        let booking = self.0.iter().find(|(it, _)| {
            it.role
                .as_ref()
                .is_some_and(|holder| !offer.role.is_within(holder))
                && (it.covers(&written.node)
                    || it.guarantee.keys().any(|kind| offered.get(kind) > 0))
        });
        let windows = self
            .maintenance(state, &written.node)
            .into_iter()
            .chain(booking);
        written.windows = windows.map(|it| write_window(it.0, &it.1)).collect();
        written.windows.sort_by_key(|it| it.start_ms);
        let claim = offer
            .claim
            .as_ref()
            .and_then(|it| state.claim(offer.framework, it))
            .map(|it| &it.claim);
        if let Some(claim) = claim {
            let mut terms = (*state.terms_of(offer.framework, claim)).clone();
            let Some(shortest) = terms.shortest.take() else {
                return;
            };
            let closed = state.closed_to(claim, &Terms::new(terms), now).into_iter();
            let gaps = closed
                .filter(|it| it.0.covers(&written.node))
                .map(|it| it.1.start.since(now).max(shortest).0);
            written.longest_ms = gaps.chain(written.longest_ms).min();
        }
    }
}
