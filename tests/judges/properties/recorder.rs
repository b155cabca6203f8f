//! Plays a scenario on the real master and records its history.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use mete_broker::leader::dry_run::forecast_quota_change;
use mete_model::{Code, FrameworkId, RunId, Span};
use mete_state::{ChangeRoles, State};

use super::history::{Frame, History, Job, Marks, Task, Ticket, Waiting};
use super::site::Site;
use mete_simulator::scenario::{Cluster, Scenario, ScenarioAction, Stuck};

#[derive(Default)]
struct Recorder {
    history: History,
    lost: BTreeSet<String>,
    live: BTreeMap<(FrameworkId, RunId), Rc<Task>>,
    epoch: usize,
    /// The state's revision, the waiting reasons and the marks in the last frame.
    recorded: Option<(u64, Vec<Code>, Marks)>,
}

pub(super) fn record(scenario: &Scenario) -> Result<History, Stuck> {
    let mut cluster = Cluster::starting_at(scenario.start)?;
    let mut recorder = Recorder::default();
    for step in scenario.moments.iter().filter(|it| !it.actions.is_empty()) {
        cluster.advance_to(step.at, &mut |cluster| recorder.observe(cluster))?;
        recorder.observe(&cluster);
        recorder.begin_step(&cluster, &step.actions);
        cluster.perform(&step.actions)?;
        recorder.observe(&cluster);
    }
    cluster.advance_to(scenario.until, &mut |cluster| recorder.observe(cluster))?;
    recorder.recorded = None;
    recorder.observe(&cluster);
    Ok(recorder.history)
}

/// The victims that `quota plan` names for a step that changes only roles.
fn planned_victims(cluster: &Cluster, actions: &[ScenarioAction]) -> Option<BTreeSet<RunId>> {
    let [
        ScenarioAction::Roles {
            roles,
            root,
            calendar,
        },
    ] = actions
    else {
        return None;
    };
    let change = ChangeRoles {
        roles: roles.clone(),
        root: root.clone(),
        calendar: calendar.clone(),
        basis: None,
        actor: "oracle".to_owned(),
    };
    let leader = cluster.master().leader()?;
    let input = cluster.master().read_state(|it| leader.dry_run_input(it));
    let plan = forecast_quota_change(input, change).ok()?;
    let victims = plan.victims.into_iter().map(|victim| victim.run);
    // The plan of a booking looks ahead to its start.
    (plan.is_complete && calendar.is_empty()).then(|| victims.collect())
}

impl Recorder {
    fn begin_step(&mut self, cluster: &Cluster, actions: &[ScenarioAction]) {
        self.epoch += 1;
        self.recorded = None;
        let History {
            frames,
            jobs,
            plans,
        } = &mut self.history;
        plans.extend(planned_victims(cluster, actions).map(|it| (frames.len(), it)));
        for action in actions {
            if let ScenarioAction::Claim(work) = action {
                let (work, submitted) = ((**work).clone(), cluster.now());
                jobs.insert(work.claim.id.clone(), Rc::new(Job { work, submitted }));
            } else if let ScenarioAction::Lose(node) = action {
                self.lost.insert(node.clone());
            } else if let ScenarioAction::Return(node) = action {
                self.lost.remove(node);
            }
        }
    }

    /// Adds a frame if anything has changed.
    fn observe(&mut self, cluster: &Cluster) {
        let master = cluster.master();
        let Some(leader) = master.leader() else {
            return;
        };
        master.read_state(|state| {
            let reasons = leader.reasons().iter().map(|it| it.reason);
            let marks = state.all_runs().filter_map(|run| {
                Some((run.id.clone(), leader.mark(run.framework, &run.id)?.clone()))
            });
            let marks: Marks = marks.collect();
            let current = Some((state.revision(), reasons.collect(), marks.clone()));
            if self.recorded == current {
                return;
            }
            self.recorded = current;
            let mut frame = self.frame(state, cluster.now());
            frame.marks = marks;
            let records = state.frameworks().flat_map(|it| state.claims(it.id));
            for record in records.filter(|record| record.remaining() > 0) {
                let reason = leader.reasons().get(record.framework, &record.claim.id);
                frame.waiting.push(Waiting {
                    job: Rc::clone(&self.history.jobs[&record.claim.id]),
                    tasks: record.remaining() as usize,
                    reason: reason.map_or(Code::NotDecided, |it| it.reason),
                });
            }
            frame.waiting.sort_by_key(|Waiting { job, .. }| {
                let claim = &job.work.claim;
                (Reverse((claim.terms.band, claim.priority)), job.submitted)
            });
            self.history.frames.push(frame);
        });
    }

    /// The next frame, without its waiting jobs.
    fn frame(&mut self, state: &State, at: Span) -> Frame {
        let before = self.history.frames.last();
        let site = Site::of(state, &self.lost);
        let unchanged = before.map(|it| &it.site).filter(|it| ***it == site);
        self.epoch += usize::from(unchanged.is_none());
        let mut frame = Frame {
            at,
            site: unchanged.map_or_else(|| Rc::new(site), Rc::clone),
            ..Frame::default()
        };
        self.live.retain(|(framework, id), task| {
            let run = state
                .run(*framework, id)
                .or_else(|| state.past_run(*framework, id));
            let is_live = run.is_some_and(|run| !run.phase.is_terminal());
            // A task that is suspended or resumes counts as another one, of another size.
            if let Some(run) = run.filter(|it| is_live && it.resources != task.resources) {
                let eviction = run.suspension.as_ref().filter(|_| run.lent().is_some());
                frame.preempted.extend(
                    eviction.and_then(|it| Some((Rc::clone(task), it.eviction.reclaimed?))),
                );
                return false;
            }
            match run.and_then(|run| run.kill.as_ref()?.reclaimed) {
                Some(_) if before.is_some_and(|it| it.stopping.contains(task)) => {}
                Some(reclaimed) => frame.preempted.push((Rc::clone(task), reclaimed)),
                None => self.epoch += usize::from(!is_live),
            }
            is_live
        });
        for run in state.all_runs().filter(|run| !run.phase.is_terminal()) {
            let Some(claim) = &run.claim else { continue };
            let task = self
                .live
                .entry((run.framework, run.id.clone()))
                .or_insert_with(|| {
                    Rc::new(Task {
                        run: Some((
                            run.id.clone(),
                            if run.suspension.is_some() {
                                Span(at.0.saturating_sub(run.run_time(state.clock()).0))
                            } else {
                                at
                            },
                        )),
                        ..Task::new(&self.history.jobs[claim], run.agent, run.resources.clone())
                    })
                });
            frame.lent.extend(
                run.lent()
                    .map(|it| Rc::new(Task::new(&task.job, run.agent, it.clone()))),
            );
            match run.kill {
                Some(_) => frame.stopping.push(Rc::clone(task)),
                None => frame.running.push(Rc::clone(task)),
            }
        }
        let tickets = state
            .open_tickets()
            .filter_map(|it| self.ticket(it, &frame));
        frame.tickets = tickets.collect();
        let evictions = state.open_tickets().filter(|it| it.claimant.is_none());
        let evicted = evictions.flat_map(mete_state::Ticket::live);
        let evicted = evicted.filter_map(|(_, it)| self.live.get(&(it.framework, it.run.clone())));
        frame.evicted = evicted.cloned().collect();
        frame.is_preempting = state.open_tickets().next().is_some();
        frame.epoch = self.epoch;
        frame
    }

    fn ticket(&self, ticket: &mete_state::Ticket, frame: &Frame) -> Option<Ticket> {
        let job = &self.history.jobs[&ticket.claimant.as_ref()?.claim];
        let slots = ticket.places.iter().flat_map(|placement| {
            let slots = placement.slots.iter().cloned();
            slots.map(|slot| Rc::new(Task::new(job, placement.agent, slot)))
        });
        let victims = ticket
            .live()
            .filter_map(|(_, it)| self.live.get(&(it.framework, it.run.clone())));
        Some(Ticket {
            id: ticket.id,
            cause: ticket.cause,
            job: Rc::clone(job),
            deadline: ticket.deadline,
            has_begun: ticket.evicted.is_some() || ticket.reclaimed() > 0,
            slots: slots.collect(),
            victims: victims
                .filter(|it| !frame.stopping.contains(it))
                .cloned()
                .collect(),
        })
    }
}
