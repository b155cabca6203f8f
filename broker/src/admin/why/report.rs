//! Tells frameworks why their claims wait and which runs are owned, from the decisions that `mete why` reads.
//!
//! One task per stream compares the leader's reasons with those that it has sent. A reason that
//! names a constraint or a node needs a pass over all nodes. All streams share a budget for such
//! passes; beyond it, a reason has the same code and a more general message.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mete_model::{Claim, ClaimId, Code, FrameworkId, Shape, Terms, Timestamp};
use mete_proto::framework::v1::ClaimWaiting;
use mete_state::State;
use parking_lot::Mutex;
use prost::Message as _;

use super::others::unavailable_nodes;
use super::ownership::Cursor;
use super::{constraints, detail_of, overhead};
use crate::event::Monotonic;
use crate::handle::Handle;
use crate::leader::LeaderTerm;
use crate::leader::Now;
use crate::leader::offers::reasons::Record;
use crate::session::framework::FrameworkOutbox;

const INTERVAL_MS: u64 = 500;

/// Nodes that are examined per interval, over all streams.
const MAX_SCANNED_NODES: usize = 10_000;

/// After an election, `NO_AGENTS` is not reported for this long while agents still reconnect.
const RECONNECT_MS: u64 = 10_000;

/// The size of one report. The next one continues it.
const REPORT_BYTES: usize = 256 << 10;

/// Reports waiting reasons on the streams that ask for them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Reporter {
    /// The end of the current interval, and the nodes examined in it.
    scanned: Arc<Mutex<(Monotonic, usize)>>,
}

/// The last report for a claim. The claim is reported again when any of this changes.
struct Sent {
    code: Code,
    infeasible: bool,
    kind: Option<String>,
    declared: Timestamp,
    shape: Shape,
    terms: Terms,
}

impl Reporter {
    /// Runs until the stream or the master ends.
    pub(crate) async fn run(
        self,
        handle: Handle,
        framework: FrameworkId,
        outbox: Arc<FrameworkOutbox>,
    ) {
        let sent = Arc::new(Mutex::new((BTreeMap::new(), Cursor::default())));
        let interval = Duration::from_millis(INTERVAL_MS);
        while tokio::time::timeout(interval, handle.clone().ended())
            .await
            .is_err()
            && !outbox.is_closed()
        {
            let (reporter, sent, outbox) = (self.clone(), Arc::clone(&sent), Arc::clone(&outbox));
            let report = handle.read(move |master| {
                let leader = master.leader()?;
                outbox.put(|queue| queue.has_space(REPORT_BYTES)).then(|| {
                    let (reasons, marks) = &mut *sent.lock();
                    let (waiting, ownership) = master.read_state(|state| {
                        (
                            reporter.changes(framework, reasons, (state, leader, master.now())),
                            marks.next(state, framework, leader.marks().saved),
                        )
                    });
                    outbox.put(|queue| queue.push_report(waiting, ownership));
                })
            });
            // If the event loop is busy, the next interval tries again.
            drop(report.await);
        }
    }

    fn changes(
        &self,
        framework: FrameworkId,
        sent: &mut BTreeMap<ClaimId, Sent>,
        (state, leader, now): (&State, &LeaderTerm, Now),
    ) -> Vec<ClaimWaiting> {
        let reasons = leader.reasons();
        let served = sent.extract_if(.., |id, _| reasons.get(framework, id).is_none());
        let served = served.map(|(id, _)| ClaimWaiting {
            claim: id.to_string(),
            ..ClaimWaiting::default()
        });
        let mut changes: Vec<ClaimWaiting> = served.collect();
        let mut bytes: usize = changes.iter().map(ClaimWaiting::encoded_len).sum();
        let is_recovering = now.monotonic.since(leader.started().monotonic) < RECONNECT_MS
            && leader.recovering_agents().next().is_some();
        for declared in state.claims(framework).filter(|it| it.remaining() > 0) {
            if bytes >= REPORT_BYTES {
                break;
            }
            let claim = &declared.claim;
            let Some(record) = reasons.get(framework, &claim.id) else {
                continue;
            };
            let (code, infeasible) = (record.reason, is_infeasible(record));
            if code == Code::NoAgents && is_recovering {
                continue;
            }
            let kind = record.short.as_ref().map(|short| &short.kind);
            if sent.get(&claim.id).is_some_and(|it| {
                (it.code, it.infeasible, it.kind.as_ref()) == (code, infeasible, kind)
                    && (it.declared, &it.shape, &it.terms)
                        == (declared.submitted, &claim.shape, &claim.terms)
            }) {
                continue;
            }
            let change = ClaimWaiting {
                claim: claim.id.to_string(),
                code: code.to_string(),
                detail: self.detail(record, claim, (state, leader, now)),
                infeasible,
            };
            bytes = bytes.saturating_add(change.encoded_len());
            changes.push(change);
            let reported = Sent {
                code,
                infeasible,
                kind: kind.cloned(),
                declared: declared.submitted,
                shape: claim.shape.clone(),
                terms: claim.terms.clone(),
            };
            sent.insert(claim.id.clone(), reported);
        }
        changes
    }

    fn detail(
        &self,
        record: &Record,
        claim: &Claim,
        (state, leader, now): (&State, &LeaderTerm, Now),
    ) -> String {
        let (code, message) = (record.reason, detail_of(record));
        if code == Code::NoAgents && self.may_scan(state, now) {
            let nodes = unavailable_nodes(state, leader, claim, now.at).into_iter();
            return nodes.fold(message, |text, node| format!("{text}; {}", node.detail));
        }
        if constraints::may_cause(code, record.short.as_ref())
            && self.may_scan(state, now)
            && let Some(nodes) = mete_allocator::explain(leader.view(), record.framework, &claim.id)
        {
            return overhead::named(
                constraints::named(message, claim, &nodes, state),
                code,
                claim,
                state,
            );
        }
        message
    }

    /// Charges one pass over all nodes to the budget; false if it is used up.
    fn may_scan(&self, state: &State, now: Now) -> bool {
        let (until, nodes) = &mut *self.scanned.lock();
        if now.monotonic >= *until {
            (*until, *nodes) = (now.monotonic.after(INTERVAL_MS), 0);
        }
        if *nodes >= MAX_SCANNED_NODES {
            return false;
        }
        *nodes = nodes.saturating_add(state.agents().count());
        true
    }
}

fn is_infeasible(record: &Record) -> bool {
    let exceeds_limit = record.bound.as_ref().is_some_and(|it| it.want > it.most);
    record.reason == Code::Infeasible || record.reason == Code::QuotaLimit && exceeds_limit
}
