//! Sets up the simulated cluster, submits each job at its time and advances the clock.

mod framework;
mod policy_warnings;
mod recorder;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mete_cli::error::{CliError, Outcome};
use mete_common::values::RACK;
use mete_model::quota::{Charge, RootPatch};
use mete_model::{Code, RolePath, Shape, Span};
use mete_proto::batch::v1::{Ends, JobSpec};
use mete_proto::convert::write_shape;
use mete_proto::types::v1::{Constraints, FakeTask};
use mete_simulator::scenario::{Moment, Pace, Refused, Scenario, ScenarioAction, Testbed, file};
use mete_state::limits::ROLES_OF_A_FRAMEWORK;

use self::framework::Framework;
use crate::cluster::Cluster;
use crate::schedule::Schedule;
use crate::session::{Session, internal};
use crate::trace::Job;

/// A replay ends when no job has arrived or ended for this much longer than the longest job runs.
const STALL_TIMEOUT: Span = Span::days(7);

/// Replays jobs, which are in the order of their submission.
///
/// # Errors
/// The master refuses the nodes, the roles or the policy.
pub fn replay(jobs: &[Job], cluster: &Cluster, pace: Pace) -> Outcome<Schedule> {
    replay_until(jobs, cluster, pace, None)
}

/// Like [`replay`], and stops at `end`. No job may be submitted later.
///
/// # Errors
/// As [`replay`].
pub fn replay_until(
    jobs: &[Job],
    cluster: &Cluster,
    pace: Pace,
    end: Option<Span>,
) -> Outcome<Schedule> {
    replay_with_progress(jobs, cluster, pace, end, &mut |_| ())
}

/// Like [`replay_until`], and often reports how many jobs have ended.
///
/// # Errors
/// As [`replay`].
pub fn replay_with_progress(
    jobs: &[Job],
    cluster: &Cluster,
    pace: Pace,
    end: Option<Span>,
    progress: &mut dyn FnMut(usize),
) -> Outcome<Schedule> {
    let (session, mut schedule) = set_up(jobs, cluster, pace)?;
    let mut framework = Framework::new(session, cluster);
    let longest = jobs.iter().map(|job| job.runtime.0).max().unwrap_or(0);
    // The first element of an array submits all.
    let firsts = jobs
        .iter()
        .filter(|job| job.element.is_none_or(|it| it.index == 0));
    let mut arrivals = firsts.peekable();
    let (mut divided, mut first_refusal) = (BTreeMap::new(), None);
    loop {
        let now = framework.elapsed();
        while let Some(job) = arrivals.next_if(|job| job.submitted <= now) {
            let tasks = divided
                .entry(&job.size)
                .or_insert_with(|| cluster.divide(&job.size));
            first_refusal = first_refusal.or(framework.submit(spec(job, tasks), job));
        }
        framework.settle()?;
        progress(framework.ended());
        let timeout = Span(framework.last_progress().0 + longest + STALL_TIMEOUT.0);
        let timeout = end.map_or(timeout, |end| end.min(timeout));
        match arrivals.peek() {
            Some(next) => framework.advance(next.submitted)?,
            None if framework.has_jobs() && now < timeout => framework.advance(timeout)?,
            None => {
                let refusal = first_refusal.map(|why| format!("the first refused job: {why}"));
                schedule.warnings.extend(refusal);
                return Ok(Schedule {
                    jobs: framework.finish(end.is_some_and(|end| end <= now)),
                    ..schedule
                });
            }
        }
    }
}

/// Starts the cluster, and describes it in a schedule without jobs.
fn set_up(jobs: &[Job], cluster: &Cluster, pace: Pace) -> Outcome<(Session, Schedule)> {
    let roles: BTreeSet<&RolePath> = jobs.iter().map(|job| &job.role).collect();
    if roles.len() > ROLES_OF_A_FRAMEWORK {
        let message = format!(
            "the jobs have {} roles; the batch queue serves at most {ROLES_OF_A_FRAMEWORK}",
            roles.len()
        );
        return Err(CliError::new(Code::Usage, message).next(
            "mete replay TRACE --nodes 16 --role-by group",
            "use fewer roles",
        ));
    }
    let (start, actions) = cluster.setup()?;
    let mut testbed = Testbed::new(pace, start).map_err(internal)?;
    perform(&mut testbed, &actions)?;
    let moments = vec![Moment {
        actions,
        ..Moment::default()
    }];
    let mut schedule = Schedule {
        warnings: file::suspect_amounts(&Scenario {
            moments,
            ..Scenario::default()
        }),
        ..Schedule::default()
    };
    schedule
        .warnings
        .extend(add_missing_roles(&mut testbed, &roles)?);
    if !cluster.policy().is_empty() {
        let refused = testbed.set_policy(Arc::clone(cluster.policy()));
        check("policy", &refused.map_err(internal)?)?;
    }
    if jobs.iter().any(|job| job.one_rack)
        && !cluster.nodes().any(|node| node.labels.contains_key(RACK))
    {
        schedule.warnings.push(format!(
            "some jobs need one rack, but no node has the label {RACK}"
        ));
    }
    cluster
        .nodes()
        .for_each(|node| schedule.capacity.add(&Charge::of(&node.total)));
    let mut session = Session::open(testbed, roles.into_iter().cloned().collect())?;
    // The targets, which resolve percentages and sums of guarantees, are published a tick later.
    session
        .testbed
        .advance(session.testbed.now())
        .map_err(internal)?;
    let master = session.testbed.master();
    let last = start.after(Span(
        jobs.iter()
            .map(|it| it.submitted.0 + it.runtime.0)
            .max()
            .unwrap_or(0),
    ));
    master.read_state(|state| {
        for (entry, _) in state.calendar(start).filter(|it| it.1.start > last) {
            schedule.warnings.push(format!(
                "{} begins after the trace, which runs {}",
                entry.title(),
                entry.schedule.describe(&(start..last))
            ));
        }
    });
    for (path, targets) in master
        .leader()
        .iter()
        .flat_map(|it| &it.published().targets.roles)
    {
        let grace = master.read_state(|state| state.role(path).map(|role| role.quota.grace));
        schedule.roles.insert(
            path.clone(),
            (targets.guarantee.clone(), grace.unwrap_or_default()),
        );
    }
    let idle = policy_warnings::find(cluster, &schedule);
    schedule.warnings.extend(idle);
    Ok((session, schedule))
}

/// Creates the roles that only the jobs name. Returns a warning if others were configured.
fn add_missing_roles(
    testbed: &mut Testbed,
    roles: &BTreeSet<&RolePath>,
) -> Outcome<Option<String>> {
    let known: BTreeSet<RolePath> = testbed
        .master()
        .read_state(|state| state.roles().map(|role| role.path.clone()).collect());
    let missing: Vec<&RolePath> = roles
        .iter()
        .copied()
        .filter(|role| !known.contains(*role))
        .collect();
    if missing.is_empty() {
        return Ok(None);
    }
    let roles = missing
        .iter()
        .map(|role| ((*role).clone(), Some(Default::default())))
        .collect();
    perform(
        testbed,
        &[ScenarioAction::Roles {
            roles,
            root: RootPatch::default(),
            calendar: Default::default(),
        }],
    )?;
    let names: Vec<&str> = missing.iter().map(|role| role.as_str()).collect();
    Ok((!known.is_empty()).then(|| {
        format!(
            "these roles are not configured and own nothing: {}",
            names.join(", ")
        )
    }))
}

fn perform(testbed: &mut Testbed, actions: &[ScenarioAction]) -> Outcome {
    check("roles", &testbed.perform(actions).map_err(internal)?)
}

fn check(what: &str, refused: &[Refused]) -> Outcome {
    refused.first().map_or(Ok(()), |it| {
        Err(CliError::new(
            Code::Usage,
            format!("the simulated master refuses the {what}: {}", it.detail),
        ))
    })
}

fn spec(job: &Job, (tasks, shape): &(u32, Shape)) -> JobSpec {
    let gang = *tasks > 1;
    let mut ends = Ends {
        no_requeue: job.no_requeue,
        ..Ends::default()
    };
    if let Some(checkpoint) = job.checkpoint {
        mete_jobs::checkpoint::set(&mut ends, checkpoint);
    }
    JobSpec {
        name: "job".to_owned(),
        role: job.role.to_string(),
        user: job.user.clone(),
        command: vec!["simulated".to_owned()],
        shape: Some(write_shape(shape)),
        gang,
        array: match job.element {
            Some(element) => format!("0-{}", element.count - 1),
            None if gang => format!("1-{tasks}"),
            None => String::new(),
        },
        partition: job.request.partition.clone(),
        qos: job.request.qos.clone(),
        default_cpus: job.request.default_cpus,
        priority: job.priority,
        time_limit_ms: job.time_limit.unwrap_or_default().0,
        fake: Some(FakeTask {
            run_ms: job.runtime.0,
            exit_code: 0,
        }),
        ends: (ends != Ends::default()).then_some(ends),
        constraints: (gang && job.one_rack)
            .then(|| Constraints {
                together: vec![RACK.to_owned()],
                ..Constraints::default()
            })
            .or_else(|| job.request.constraints.as_deref().cloned()),
        band: job.request.band,
        ..JobSpec::default()
    }
}
