//! Says which backfill reservations and calendar windows a longer time limit would delay, and
//! which budgets it would pass.

use std::collections::BTreeMap;

use mete_allocator::View;
use mete_model::calendar::{Entry, NEVER, Work};
use mete_model::policy::billed_hours;
use mete_model::quota::Charge;
use mete_model::{AgentId, Resources, Span, Timestamp};
use mete_proto::convert::{At, read_run_ref, whole};
use mete_proto::explain::v1 as wire;
use mete_state::{Run, State};

use super::{ReadError, list};
use crate::handle::Handle;

const MAX_RUNS: usize = 10_000;
/// A run that was to end just in time ends later by as long as it took to start.
const START_DELAY: Span = Span::seconds(30);

/// # Errors
/// `INVALID` for a malformed or oversized request; `NOT_LEADER`.
pub(crate) async fn check(
    handle: &Handle,
    request: wire::CheckExtensionRequest,
) -> Result<wire::CheckExtensionResponse, ReadError> {
    if request.runs.len() > MAX_RUNS {
        return Err(ReadError::field(
            "runs",
            format!("must have at most {MAX_RUNS} items"),
        ));
    }
    let limit = (request.time_limit_ms > 0).then_some(Span(request.time_limit_ms));
    let keys: Vec<_> = whole(|faults| {
        let runs = request.runs.into_iter();
        runs.map(|it| read_run_ref(Some(it), At::root("runs"), faults))
            .collect()
    })?;
    list::read_barrier(handle).await?;
    let found = handle.read(move |master| {
        let (view, now) = (master.leader()?.view(), master.now().at);
        Some(master.read_state(|state| {
            let runs = keys.iter().filter_map(|it| state.run(it.0, &it.1));
            let runs = runs.filter(|it| !it.phase.is_terminal());
            let budgets = budgets(state, runs.clone(), limit, now);
            let runs = runs.map(|run| Extended {
                run,
                end: limit.map_or(NEVER, |it| start_of(run).after(it)),
            });
            let runs: Vec<Extended<'_>> = runs.filter(|it| it.end > it.run.latest_end()).collect();
            [
                budgets,
                reservations(view, &runs),
                windows(state, &runs, now),
            ]
            .concat()
        }))
    });
    let moved = || ReadError::refused(mete_model::Code::NoLeader, "the leader has changed");
    let mut delays = found.await?.ok_or_else(moved)?;
    delays.sort_by(|one, other| (one.longest_ms, &one.what).cmp(&(other.longest_ms, &other.what)));
    delays.dedup();
    Ok(wire::CheckExtensionResponse { delays })
}

fn start_of(run: &Run) -> Timestamp {
    run.running_since().unwrap_or(run.launched)
}

/// A run and the end that it would get.
struct Extended<'a> {
    run: &'a Run,
    end: Timestamp,
}

impl Extended<'_> {
    fn delay(&self, what: String, role: String, at: Timestamp) -> wire::Delay {
        wire::Delay {
            what,
            role,
            is_budget: false,
            longest_ms: at.max(self.run.latest_end()).since(start_of(self.run)).0,
        }
    }

    /// Whether it would run into the entry's next window, on the entry's nodes.
    fn is_on_closed_node(&self, state: &State, entry: &Entry, now: Timestamp) -> bool {
        let run = self.run;
        let work = Work {
            role: &run.role,
            job: run.terms.job(),
            length: Some(self.end.since(now)),
            is_preemptible: !state.is_pinned(&run.role, &run.terms),
            is_owned: false,
        };
        state
            .agent(run.agent)
            .is_some_and(|it| entry.covers(&it.node_name))
            && entry.excludes(&work, now).is_some()
    }

    /// Whether the holder of a booking could not get this run's resources back.
    fn withholds_from(&self, state: &State, entry: &Entry) -> bool {
        let run = self.run;
        entry
            .role
            .as_ref()
            .is_some_and(|it| !run.role.is_within(it))
            && (entry.exclusive || state.is_pinned(&run.role, &run.terms))
    }
}

fn budgets<'a>(
    state: &'a State,
    runs: impl Iterator<Item = &'a Run>,
    limit: Option<Span>,
    now: Timestamp,
) -> Vec<wire::Delay> {
    let delays =
        state
            .passed_by_extension(runs, limit, now)
            .into_iter()
            .map(|(scope, balance, more)| {
                let needed = limit.map(|_| format!(" of the {} needed", billed_hours(more)));
                wire::Delay {
                    what: format!(
                        "the budget of {}, which has {} left{}",
                        scope.describe(),
                        billed_hours(balance.left()),
                        needed.unwrap_or_default()
                    ),
                    is_budget: true,
                    ..wire::Delay::default()
                }
            });
    delays.collect()
}

/// The runs on one agent count together, from the earliest of their ends to the latest.
fn reservations(view: &View, runs: &[Extended<'_>]) -> Vec<wire::Delay> {
    let mut by_agent = BTreeMap::<AgentId, (&Extended<'_>, Timestamp, Resources)>::new();
    for it in runs {
        let (first, end, held) =
            by_agent
                .entry(it.run.agent)
                .or_insert((it, it.end, Resources::default()));
        if it.run.latest_end() < first.run.latest_end() {
            *first = it;
        }
        *end = it.end.max(*end);
        held.add(&it.run.resources);
    }
    let delays = by_agent.iter().flat_map(|(agent, (first, end, held))| {
        let delayed = view.delayed_by(
            (&first.run.role, *agent, held),
            Timestamp(first.run.latest_end().0.saturating_sub(START_DELAY.0))..*end,
        );
        delayed.map(|it| {
            let what = format!("the planned start of a waiting job of {}", it.role);
            first.delay(what, it.role.to_string(), it.until)
        })
    });
    delays.collect()
}

fn windows(state: &State, runs: &[Extended<'_>], now: Timestamp) -> Vec<wire::Delay> {
    let delay = |entry: &Entry| {
        // A run that already lasts into a window may not stay in it longer.
        let from = runs.iter().map(|it| it.run.latest_end()).min()?.max(now);
        let window = entry.schedule.next(from)?;
        let start = window.start;
        let crossing = runs
            .iter()
            .filter(|it| it.run.latest_end() < window.end && it.end > start);
        let on_nodes = crossing
            .clone()
            .find(|it| it.is_on_closed_node(state, entry, from));
        let mut withholding = crossing.filter(|it| it.withholds_from(state, entry));
        let mut held = Charge::default();
        withholding
            .clone()
            .for_each(|it| held.add(&Charge::of(&it.run.resources)));
        let counts: fn(&Run) -> bool = if entry.exclusive {
            |_| true
        } else {
            |it| it.terms.no_reclaim
        };
        let lacks_room = || {
            let room = state.room_beside(entry, start, counts);
            room.iter()
                .any(|(kind, room)| held.get(kind) > room.unwrap_or(0))
        };
        let found = on_nodes.or_else(|| withholding.next().filter(|_| lacks_room()))?;
        Some(found.delay(entry.title(), String::new(), start))
    };
    state.calendar(now).filter_map(|it| delay(it.0)).collect()
}
