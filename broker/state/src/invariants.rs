//! The state's invariants, which must hold after every command, and their checker.
//!
//! - **I1**: no core is in two live grants, no device is granted beyond one whole, and nothing
//!   launched since an agent's last change exceeds its total, except for a kubelet's pods.
//! - **I2**: the ledger equals one rebuilt from the runs: free, granted, and the sums by framework,
//!   by role and in total.
//! - **I3**: a run is terminal exactly when it has an end time. Ended and acknowledged runs are
//!   only in history. Statuses rise in number and never go back in phase. A killed run is
//!   `Finishing` or terminal.
//! - **I4**: a live run has an agent that is not gone, and a framework that is live or a tombstone.
//! - **I5**: a claim counts at least as many launches as it has known runs, and its framework holds
//!   its role.
//! - **I6**: every index and count equals one rebuilt from the records.
//! - **I7**: each grant id belongs to one run, and is at most the last one assigned.
//! - **I8**: histories and stores are within their limits.
//! - **I9**: no two masters share an address unless one replaces the other. Each id is at most the
//!   last one assigned, and a replaced master is known.
//! - **I10**: a run is marked replaceable only while its agent is unreachable and after its
//!   `replace_after`. Its replacement refers back to it. Once the agent returns, one of the two has
//!   ended or is being killed.
//! - **I11**: a run is a victim of at most one open ticket, and is live on the agent that the
//!   ticket names. Evicted victims are being killed or suspended. A closed ticket has no live victims.
//! - **I12**: the capacity that tickets hold is free, and no two hold the same. Every run that
//!   a drain must end is in a ticket.
//!
//! A violation is always a bug in mete, never bad input. The caller raises an alarm and stops
//! making offers, but keeps running.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use mete_model::{
    AgentId, Counts, CpuSet, DeviceId, FrameworkId, GrantId, Resources, RunId, TaskPhase, device,
};

use crate::command::AgentCondition;
use crate::ledger::{Holdings, Ledger};
use crate::limits::{
    ENDED_IN_ALL, HISTORY_IN_ALL, HISTORY_OF_A_FRAMEWORK, LARGE_CLAIMS_OF_A_FRAMEWORK,
    LARGE_STORE_BYTES, LARGE_STORE_BYTES_IN_ALL, ROLE_EDITS, STATUSES_OF_A_RUN,
};
use crate::record::{Agent, Run};
use crate::state::State;

/// A violated invariant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// `I1` and so on, as listed above.
    pub invariant: &'static str,
    /// The location and details.
    pub detail: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.invariant, self.detail)
    }
}

type Check = fn(&State, &mut Violations);

/// All checks, of the records and of the data derived from them.
const CHECKS: [Check; 10] = [
    names_and_amounts,
    runs,
    claims,
    grants,
    bounds,
    masters,
    replacements,
    ledger,
    indexes,
    tickets,
];

/// Checks all invariants. This scans the whole state and builds a second ledger, so a live master
/// runs it on a clone.
#[must_use]
pub fn check(state: &State) -> Vec<Violation> {
    let mut violations = Violations::default();
    for check in CHECKS {
        check(state, &mut violations);
    }
    violations.0
}

/// Maximum violations reported, since one bug may affect every record.
const MAX_VIOLATIONS: usize = 1_000;

#[derive(Default)]
struct Violations(Vec<Violation>);

impl Violations {
    fn expect(&mut self, holds: bool, invariant: &'static str, detail: impl FnOnce() -> String) {
        if !holds && self.0.len() < MAX_VIOLATIONS {
            let detail = detail();
            self.0.push(Violation { invariant, detail });
        }
    }
}

fn masters(state: &State, violations: &mut Violations) {
    for (node, master) in &state.masters {
        let mut others = state.masters.values();
        let duplicate = others.find(|other| {
            let related = other.replaces == *node || master.replaces == other.node;
            other.node != *node && other.address == master.address && !related
        });
        violations.expect(duplicate.is_none(), "I9", || {
            format!("{} is the address of two masters", master.address)
        });
        let known = master.replaces == 0 || state.masters.contains_key(&master.replaces);
        let counted = *node == master.node && *node <= state.meta.last_master;
        violations.expect(known && counted, "I9", || {
            let last = state.meta.last_master;
            format!("master {node} has an invalid record (last assigned id {last}): {master:?}")
        });
    }
}

fn replacements(state: &State, violations: &mut Violations) {
    for run in state.all_runs() {
        let (id, links) = (&run.id, run.replacement.places());
        let agent = state.agent(run.agent);
        if let Some(marked) = links.replaceable {
            let lost = agent.filter(|agent| agent.condition == AgentCondition::Unreachable);
            let timeout = run.spec.partition.replace_after;
            let timely = lost
                .zip(timeout)
                .is_some_and(|(agent, timeout)| agent.since.after(timeout) <= marked);
            violations.expect(timely && !run.phase.is_terminal(), "I10", || {
                format!(
                    "run {id} ({}) has been replaceable since {} ms, but it has ended or its \
                     agent was not unreachable for its replace_after",
                    run.phase, marked.0
                )
            });
        }
        let new = links.replaced_by.as_ref();
        let Some(new) = new.and_then(|new| state.run(run.framework, new)) else {
            continue;
        };
        let mutual = new.replacement.places().replaces.as_ref() == Some(id);
        violations.expect(mutual, "I10", || {
            format!("{} replaced {id} but does not refer to it", new.id)
        });
        let ends = |run: &Run| run.phase.is_terminal() || run.kill.is_some();
        let is_unreachable = agent.is_none_or(|agent| agent.condition != AgentCondition::Ready);
        violations.expect(is_unreachable || ends(run) || ends(new), "I10", || {
            format!("{id} and its replacement {} are both live", new.id)
        });
    }
}

/// Checks I11 and I12.
fn tickets(state: &State, violations: &mut Violations) {
    let mut index = crate::tickets::Index::default();
    let mut victims: BTreeSet<(FrameworkId, &RunId)> = BTreeSet::new();
    for ticket in state.open_tickets() {
        let id = ticket.id;
        index.add(ticket);
        violations.expect(
            !ticket.phase.is_over() && ticket.ended.is_none(),
            "I11",
            || format!("{id} is listed as open but is {}", ticket.phase.word()),
        );
        violations.expect(id <= state.meta.last_ticket, "I11", || {
            format!("{id} is above the last assigned ticket id")
        });
        for (agent, victim) in ticket.live() {
            let (framework, run) = (victim.framework, &victim.run);
            violations.expect(
                victims.insert((framework, run)) || state.level() >= crate::SHARING_LEVEL,
                "I11",
                || format!("{run} is a victim of two tickets, including {id}"),
            );
            let is_live = state.run(framework, run);
            let is_live = is_live.is_some_and(|it| it.agent == agent && !it.phase.is_terminal());
            violations.expect(is_live, "I11", || {
                format!("victim {run} of {id} is not live on its agent")
            });
        }
        let are_killed = ticket.evicted.is_none()
            || ticket.live().all(|(_, victim)| {
                let run = state.run(victim.framework, &victim.run);
                run.is_some_and(Run::is_leaving)
            });
        violations.expect(are_killed, "I11", || {
            format!("{id} was evicted but has victims that are not being killed")
        });
    }
    violations.expect(index == state.tickets.index, "I6", || {
        "the ticket index is inconsistent".to_owned()
    });
    for agent in state.agents() {
        let mut free = state.free(agent.id).cloned().unwrap_or_default();
        for (ticket, earmarked) in state.earmarked_on(agent.id) {
            violations.expect(free.subtract(&earmarked).is_ok(), "I12", || {
                format!(
                    "{} holds resources that are not free on agent {}",
                    ticket.id, agent.id
                )
            });
        }
        if agent.drain().is_some() {
            let mut runs = state
                .left_to_drain(agent.id)
                .map(|it| (it.framework, &it.id));
            let uncovered = runs.find(|run| !victims.contains(run));
            violations.expect(uncovered.is_none(), "I12", || {
                format!(
                    "agent {} is draining, but no ticket covers its run {uncovered:?}",
                    agent.id
                )
            });
        }
    }
    for ticket in state.closed_tickets() {
        let has_ended = ticket.phase.is_over() && ticket.ended.is_some();
        violations.expect(has_ended && ticket.live().next().is_none(), "I11", || {
            format!("{} is in history but has not ended", ticket.id)
        });
    }
}

fn names_and_amounts(state: &State, violations: &mut Violations) {
    for (id, holdings) in state.ledger.iter() {
        check_agent(state, id, holdings, violations);
    }
}

fn check_agent(state: &State, id: AgentId, holdings: &Holdings, violations: &mut Violations) {
    let mut cores = CpuSet::new();
    let mut ports = mete_model::PortSet::default();
    let mut devices: BTreeMap<&DeviceId, u32> = BTreeMap::new();
    for run in state.runs_on(id) {
        let twice = cores.intersection(&run.resources.cores);
        violations.expect(twice.is_empty(), "I1", || {
            format!(
                "cores {twice} of agent {id} are granted twice, again to {}",
                run.id
            )
        });
        cores = cores.union(&run.resources.cores);
        let twice = ports.intersection(run.resources.ports());
        violations.expect(twice.is_empty(), "I1", || {
            format!("ports {twice} of agent {id} are granted twice")
        });
        ports = ports.union(run.resources.ports());
        for share in &run.resources.devices {
            let sum = devices.entry(&share.id).or_default();
            *sum = sum.saturating_add(share.milli);
        }
    }
    for (device, milli) in devices {
        violations.expect(milli <= device::WHOLE, "I1", || {
            format!("{milli} thousandths of device {device} of agent {id} are granted")
        });
    }
    amounts(state, holdings, id, violations);
    counters(state, holdings, id, violations);
}

/// Checks that grants do not overdraw shared device counters. An agent may shrink below its grants,
/// so only later launches must fit.
fn counters(state: &State, holdings: &Holdings, id: AgentId, violations: &mut Violations) {
    let Some(total) = holdings.total.counters.left() else {
        return;
    };
    let mut drawn = Counts::NONE;
    for (_, draw) in holdings.granted.counters.draws() {
        drawn.add(draw);
    }
    let changed = state.agent(id).map_or(0, |agent| agent.revision);
    let (earlier, later): (Vec<&Run>, Vec<&Run>) = state
        .runs_on(id)
        .partition(|run| run.launched_at <= changed);
    let earlier = earlier
        .iter()
        .flat_map(|run| run.resources.counters.draws());
    let earlier: BTreeSet<&DeviceId> = earlier.map(|(device, _)| device).collect();
    let later = later.iter().flat_map(|run| run.resources.counters.draws());
    for (device, draw) in later.filter(|(device, _)| !earlier.contains(device)) {
        let short = draw
            .iter()
            .find(|(counter, _)| drawn.get(counter) > total.get(counter));
        violations.expect(short.is_none(), "I1", || {
            format!(
                "device {device} of agent {id} is granted although it exceeds counter {short:?}"
            )
        });
    }
}

/// Kind, total, granted, and the amount of one grant.
type Amount<'a> = (&'a str, u64, u64, fn(&Resources) -> u64);

/// An agent may shrink below its grants, but later launches must fit again.
fn amounts(state: &State, holdings: &Holdings, id: AgentId, violations: &mut Violations) {
    let changed = state.agent(id).map_or(0, |agent| agent.revision);
    let (total, granted) = (&holdings.total, &holdings.granted);
    let kinds: [Amount<'_>; 3] = [
        ("cpu", total.cpu.0, granted.cpu.0, |r| r.cpu.0),
        ("memory", total.memory.0, granted.memory.0, |r| r.memory.0),
        ("disk", total.disk.0, granted.disk.0, |r| r.disk.0),
    ];
    for (kind, total, granted, amount) in kinds {
        let later = |run: &Run| run.launched_at > changed && amount(&run.resources) > 0;
        let tasks = || state.runs_on(id).filter(|run| !state.is_pod(&run.spec));
        let held = tasks().map(|run| amount(&run.resources));
        let fits =
            granted <= total || held.fold(0, u64::saturating_add) <= total || !tasks().any(later);
        violations.expect(fits, "I1", || {
            format!("agent {id} has {total} of {kind} and has granted {granted}")
        });
    }
}

fn total_of(agent: &Agent) -> Resources {
    if agent.condition == AgentCondition::Gone {
        Resources::default()
    } else {
        agent.inventory.total.clone()
    }
}

fn rebuilt_ledger(state: &State) -> Ledger {
    let mut rebuilt = Ledger::default();
    for agent in state.agents() {
        rebuilt.set_total(agent.id, &total_of(agent));
    }
    for run in state.all_runs().filter(|run| !run.phase.is_terminal()) {
        rebuilt.book(run);
    }
    rebuilt.caps = crate::cap_ledger::CapLedger::of(state.policy(), state.all_runs());
    rebuilt
}

fn ledger(state: &State, violations: &mut Violations) {
    let rebuilt = rebuilt_ledger(state);
    violations.expect(state.ledger == rebuilt, "I2", || {
        let differs = state
            .ledger
            .iter()
            .find(|(id, held)| rebuilt.holdings(*id) != Some(held));
        match differs {
            Some((id, held)) => {
                format!("the ledger entry of agent {id} differs from its runs: {held:?}")
            }
            None => {
                "the ledger's framework or role totals differ from the sums of the runs".to_owned()
            }
        }
    });
}

fn runs(state: &State, violations: &mut Violations) {
    for run in state.all_runs() {
        let name = || format!("{} of {}", run.id, run.framework);
        let has_ended = run.phase.is_terminal();
        violations.expect(!has_ended || run.acknowledged < run.sequence, "I3", || {
            format!("{} is ended and acknowledged but not in history", name())
        });
        let tombstone = state.tombstone(run.framework);
        let known = tombstone.is_some() || state.framework(run.framework).is_some();
        violations.expect(known, "I4", || format!("{} has no framework", name()));
        if !has_ended {
            let agent = state.agent(run.agent);
            let is_live = agent.is_some_and(|agent| agent.condition != AgentCondition::Gone);
            violations.expect(is_live, "I4", || {
                format!("{} is live but its agent is gone", name())
            });
        }
        let unsettled = tombstone.is_none_or(|tombstone| tombstone.settled.is_none());
        violations.expect(unsettled, "I4", || {
            format!("{} outlives its framework", name())
        });
        check_run(run, violations);
        violations.expect(
            state.past_run(run.framework, &run.id).is_none(),
            "I3",
            || format!("{} is live and in history", name()),
        );
    }
    for run in state.history() {
        violations.expect(run.phase.is_terminal(), "I3", || {
            format!("{} is in history but is {}", run.id, run.phase)
        });
        check_run(run, violations);
    }
}

fn check_run(run: &Run, violations: &mut Violations) {
    let id = &run.id;
    violations.expect(run.phase.is_terminal() == run.ended.is_some(), "I3", || {
        format!("{id} is {} but its end time is {:?}", run.phase, run.ended)
    });
    let counted = run.acknowledged <= run.sequence
        && run
            .statuses
            .last()
            .is_none_or(|last| last.sequence <= run.sequence);
    violations.expect(counted, "I3", || {
        format!("{id} has a status or acknowledgement above its last sequence number")
    });
    let pairs = run.statuses.windows(2);
    let forward = pairs.into_iter().all(|pair| {
        matches!(pair, [a, b] if a.sequence < b.sequence && !a.phase.is_terminal()
            && (b.phase.is_terminal() || a.phase <= b.phase))
    });
    violations.expect(forward, "I3", || format!("{id} has statuses out of order"));
    let killed = run.kill.is_none() || run.phase >= TaskPhase::Finishing;
    violations.expect(killed, "I3", || {
        format!("{id} is being killed but is {}", run.phase)
    });
}

fn claims(state: &State, violations: &mut Violations) {
    let mut launched: BTreeMap<(FrameworkId, &mete_model::ClaimId), u32> = BTreeMap::new();
    for run in state.all_runs().chain(state.history()) {
        let claim = run.claim.as_ref();
        let Some(record) = claim.and_then(|id| state.claim(run.framework, id)) else {
            continue;
        };
        if run.launched_at > record.declared {
            let sum = launched
                .entry((run.framework, &record.claim.id))
                .or_default();
            *sum = sum.saturating_add(1);
        }
    }
    for ((framework, id), known) in launched {
        let counted = state
            .claim(framework, id)
            .map_or(0, |record| record.launched);
        violations.expect(counted >= known, "I5", || {
            format!("claim {id} of {framework} counts {counted} launches but has {known} runs")
        });
    }
    for framework in state.frameworks() {
        let roles = &framework.settings.roles;
        for record in state.claims(framework.id) {
            violations.expect(roles.contains(&record.claim.role), "I5", || {
                format!(
                    "claim {} is in a role that its framework does not hold",
                    record.claim.id
                )
            });
        }
    }
}

fn indexes(state: &State, violations: &mut Violations) {
    let live = |agent: &&crate::record::Agent| agent.condition != AgentCondition::Gone;
    let names: BTreeMap<_, _> = state
        .agents()
        .filter(live)
        .map(|agent| (agent.node_name.clone(), agent.id))
        .collect();
    violations.expect(names.iter().eq(state.by_node.iter()), "I6", || {
        "the index of node names is inconsistent".to_owned()
    });
    let keys = state.agents().filter(live);
    let keyed = keys
        .into_iter()
        .all(|agent| state.by_key.get(&agent.node_key) == Some(&agent.id));
    violations.expect(keyed, "I6", || {
        "the index of node keys is inconsistent".to_owned()
    });
    let identities: BTreeMap<_, _> = state
        .frameworks()
        .map(|f| ((f.principal.clone(), f.name.clone()), f.id))
        .collect();
    let equal = identities.iter().eq(state.by_name.iter());
    violations.expect(equal, "I6", || {
        "the index of framework names is inconsistent".to_owned()
    });
    let equal = state.rebuilt_timers() == state.timers;
    violations.expect(equal, "I6", || "the timers are inconsistent".to_owned());
    let mut all: u64 = 0;
    for (framework, store) in &state.stores {
        let size = |(key, record): (&Vec<u8>, &crate::record::StoreRecord)| {
            crate::apply::store::size(key.len(), record.value.len())
        };
        let bytes = store.records.iter().map(size).fold(0, u64::saturating_add);
        violations.expect(bytes == store.bytes, "I6", || {
            format!(
                "store of {framework} holds {bytes} bytes, but its size counter is {}",
                store.bytes
            )
        });
        all = all.saturating_add(bytes);
    }
    violations.expect(all == state.store_bytes, "I6", || {
        format!(
            "the stores hold {all} bytes, but the total size counter is {}",
            state.store_bytes
        )
    });
    for (framework, calls) in &state.calls {
        let items = crate::apply::calls::items_of(calls);
        violations.expect(items == calls.items, "I6", || {
            format!(
                "the reply cache of {framework} holds {items} items, but its counter is {}",
                calls.items
            )
        });
    }
}

fn grants(state: &State, violations: &mut Violations) {
    let mut seen: BTreeSet<GrantId> = BTreeSet::new();
    for run in state.all_runs().chain(state.history()) {
        violations.expect(seen.insert(run.grant), "I7", || {
            format!(
                "grant {} of {} also belongs to another run",
                run.grant, run.id
            )
        });
        violations.expect(run.grant <= state.meta.last_grant, "I7", || {
            format!(
                "grant {} of {} is above the last assigned grant id",
                run.grant, run.id
            )
        });
    }
}

fn bounds(state: &State, violations: &mut Violations) {
    let mut bound = |what: &str, count: usize, max: usize| {
        violations.expect(count <= max, "I8", || {
            format!("{count} {what}, at most {max}")
        });
    };
    bound("runs in history", state.history().count(), HISTORY_IN_ALL);
    bound("ended runs", state.history.names().count(), ENDED_IN_ALL);
    let mut history: BTreeMap<FrameworkId, usize> = BTreeMap::new();
    for run in state.history() {
        let sum = history.entry(run.framework).or_default();
        *sum = sum.saturating_add(1);
    }
    for count in history.into_values() {
        bound(
            "runs of one framework in history",
            count,
            HISTORY_OF_A_FRAMEWORK,
        );
    }
    bound("changes of roles", state.role_edits().count(), ROLE_EDITS);
    for claims in state.claims.values() {
        bound(
            "claims of one framework",
            claims.len(),
            LARGE_CLAIMS_OF_A_FRAMEWORK,
        );
    }
    for run in state.all_runs() {
        bound("statuses of one run", run.statuses.len(), STATUSES_OF_A_RUN);
    }
    let store = |bytes: u64| usize::try_from(bytes).unwrap_or(usize::MAX);
    bound(
        "bytes of all stores",
        store(state.store_bytes),
        store(LARGE_STORE_BYTES_IN_ALL),
    );
    for framework in state.stores.values() {
        bound(
            "bytes of one store",
            store(framework.bytes),
            store(LARGE_STORE_BYTES),
        );
    }
    let mut ids: BTreeSet<(FrameworkId, &RunId)> = BTreeSet::new();
    for ended in state.history.names() {
        let once = ids.insert((ended.framework, &ended.run));
        violations.expect(once, "I8", || format!("{} ended twice", ended.run));
    }
}

#[cfg(test)]
mod tests;
