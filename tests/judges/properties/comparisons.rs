//! Judges the properties that compare two runs. Where it can, the second run differs only in the
//! scenario's last step, so that both reach that step in the same state.

use std::collections::{BTreeMap, BTreeSet};

use mete_model::quota::{Charge, Kind, RolePatch, RootPatch};
use mete_model::{RolePath, Span};

use super::allocation::Allocation;
use super::history::{Frame, History};
use super::ownership::Fractions;
use super::recorder::record;
use mete_simulator::scenario::{Scenario, ScenarioAction, Stuck, Work};

/// Larger arrays are not split.
const MAX_JOBS: u32 = 256;

fn last_step(scenario: &Scenario) -> Option<usize> {
    scenario
        .moments
        .iter()
        .rposition(|it| !it.actions.is_empty())
}

/// A new array in the last step starts as many tasks, and costs as many victims, as separate jobs.
pub(super) fn check_splitting(
    scenario: &Scenario,
    history: &History,
) -> Result<Option<String>, Stuck> {
    let Some((array, split)) = split_last_array(scenario) else {
        return Ok(None);
    };
    let outcome = |history: &History| {
        let tasks = history.frames.iter().flat_map(|frame| &frame.running);
        let own = tasks.filter(|task| *task.job.role() == array.claim.role);
        let started: BTreeSet<_> = own.filter_map(|it| Some(&it.run.as_ref()?.0)).collect();
        let preempted = history.frames.iter().flat_map(|frame| &frame.preempted);
        // A task that is suspended first and evicted later is one victim.
        let victims: BTreeSet<_> = preempted
            .filter_map(|it| Some(&it.0.run.as_ref()?.0))
            .collect();
        format!("{} starts and {} victims", started.len(), victims.len())
    };
    let (whole, parts) = (outcome(history), outcome(&record(&split)?));
    let job = &array.claim.id;
    Ok((whole != parts)
        .then(|| format!("with {job} as an array there are {whole}, with separate jobs {parts}")))
}

fn split_last_array(scenario: &Scenario) -> Option<(Box<Work>, Scenario)> {
    let (mut split, last) = (scenario.clone(), last_step(scenario)?);
    let ScenarioAction::Claim(array) = split.moments[last].actions.pop()? else {
        return None;
    };
    let mut earlier = split.moments.iter().flat_map(|step| &step.actions);
    let is_update =
        earlier.any(|it| matches!(it, ScenarioAction::Claim(it) if it.claim.id == array.claim.id));
    if is_update || array.claim.terms.mind_others() || !(2..=MAX_JOBS).contains(&array.claim.count)
    {
        return None;
    }
    for index in 0..array.claim.count {
        let mut job = array.clone();
        job.claim.id = format!("{}-{index:03}", array.claim.id).parse().ok()?;
        job.claim.count = 1;
        split.moments[last].actions.push(ScenarioAction::Claim(job));
    }
    Some((array, split))
}

/// An idle owner delays no other owner, and the order of names does not decide usage over time.
pub(super) fn check_independence(
    scenario: &Scenario,
    history: &History,
) -> Result<Option<String>, Stuck> {
    if let Some((since, other)) = with_idle_owner(scenario, history)
        && let Some(finding) = delayed_owner(since, history, &record(&other)?)
    {
        return Ok(Some(finding));
    }
    let Some(longest) = history.longest_runtime() else {
        return Ok(None);
    };
    let roles = history.frames.iter().flat_map(|it| it.site.roles.keys());
    let names = reversed_names(roles.collect());
    let other = record(&renamed(scenario, &names))?;
    // A different first choice shifts whole turns, and later arrivals then meet another cluster.
    let tolerance = (2 * longest.0).max(scenario.until.0 / 5);
    Ok(names.iter().find_map(|(old, new)| {
        let (before, after) = (usage(history, old), usage(&other, new));
        (before.0.abs_diff(after.0) > tolerance).then(|| {
            format!(
                "{old} uses the cluster for {before}, but for {after} if the names sort in reverse"
            )
        })
    }))
}

/// Adds a role in the last step that owns one unit of each kind but devices in which that fits.
fn with_idle_owner(scenario: &Scenario, history: &History) -> Option<(Span, Scenario)> {
    let (mut other, site) = (scenario.clone(), &history.frames.last()?.site);
    let (mut patch, mut owned) = (RolePatch::default(), Charge::default());
    for (kind, _) in site.capacity.iter() {
        let unit = match kind {
            Kind::Cpu | Kind::Device(_) => 1000,
            Kind::Memory | Kind::Disk => 1 << 20,
            Kind::PinnedCpu | Kind::Counted(_) => 1,
        };
        // An exclusive core takes the place of a unit that the role already has.
        let within = (*kind == Kind::PinnedCpu).then_some(Kind::Cpu);
        let one: Charge = [(kind.clone(), unit)].into_iter().collect();
        // A guarantee of GPUs changes where other tasks can be owned.
        if !matches!(kind, Kind::Device(_))
            && site.guarantees_fit(&one)
            && within.as_ref().is_none_or(|it| owned.get(it) > 0)
        {
            owned.subtract(&within.map(|it| (it, 1000)).into_iter().collect());
            owned.add(&one);
            patch.guarantee.insert(kind.clone(), Some(unit));
        }
    }
    let step = &mut other.moments[last_step(scenario)?];
    let claims = step
        .actions
        .iter()
        .position(|it| matches!(it, ScenarioAction::Claim(_)))?;
    let roles = BTreeMap::from([("idle-owner".parse().ok()?, Some(patch))]);
    step.actions.insert(
        claims,
        ScenarioAction::Roles {
            roles,
            root: RootPatch::default(),
            calendar: Default::default(),
        },
    );
    let has_owners = site.roles.values().any(|role| !role.guarantee.is_zero());
    (has_owners && !owned.is_zero()).then_some((step.at, other))
}

/// An owner that has less of its guarantee in `other` when its grace after `since` is over.
fn delayed_owner(since: Span, history: &History, other: &History) -> Option<String> {
    let site = &history.frames.last()?.site;
    site.roles.iter().find_map(|(owner, role)| {
        let due = Span(since.0 + history.return_time(site, owner).0);
        let frames = [history, other].map(|it| it.frames.iter().rfind(|frame| frame.at <= due));
        let (alone, beside) = (Allocation::of(frames[0]?), Allocation::of(frames[1]?));
        role.guarantee.iter().find_map(|(kind, _)| {
            let [expected, actual] = [&alone, &beside].map(|all| {
                let mut led = all.clone();
                led.tasks.retain(|task| all.leading_kinds(task).contains(&kind));
                led.owned(owner, kind, Fractions::Exact)
            });
            (actual < expected).then(|| {
                let [expected, actual] = [expected, actual].map(|it| kind.amount(it));
                format!("at {due}, {owner} has {expected} of its {kind}, but only {actual} if an idle owner exists")
            })
        })
    })
}

/// New names under which the siblings of each level sort in reverse.
fn reversed_names(roles: BTreeSet<&RolePath>) -> BTreeMap<RolePath, RolePath> {
    let rename = |role: &RolePath| {
        let rank = |path| roles.iter().filter(|it| it.as_str() > path).count();
        let levels: Vec<String> = role
            .with_ancestors()
            .map(|it| format!("r{:05}", rank(it)))
            .collect();
        levels.join("/").parse().expect("a generated name is valid")
    };
    roles
        .iter()
        .map(|&role| (role.clone(), rename(role)))
        .collect()
}

fn renamed(scenario: &Scenario, names: &BTreeMap<RolePath, RolePath>) -> Scenario {
    fn rekey<T>(map: &mut BTreeMap<RolePath, T>, rename: impl Fn(&RolePath) -> RolePath) {
        *map = std::mem::take(map)
            .into_iter()
            .map(|(role, it)| (rename(&role), it))
            .collect();
    }
    let rename = |role: &RolePath| names.get(role).unwrap_or(role).clone();
    let mut other = scenario.clone();
    for action in other.moments.iter_mut().flat_map(|step| &mut step.actions) {
        if let ScenarioAction::Claim(work) = action {
            work.claim.role = rename(&work.claim.role);
        } else if let ScenarioAction::Roles {
            roles, calendar, ..
        } = action
        {
            for role in calendar
                .values_mut()
                .flatten()
                .flat_map(|it| it.role.iter_mut().chain(&mut it.from))
            {
                *role = rename(role);
            }
            rekey(roles, rename);
        }
    }
    other
}

/// A role's dominant share summed over the run, as time on the whole cluster.
fn usage(history: &History, role: &RolePath) -> Span {
    let permille = |frame: &Frame| {
        let (all, kinds) = (Allocation::of(frame), frame.site.capacity.iter());
        kinds
            .map(|(kind, total)| all.used(Some(role), kind) * 1000 / total)
            .max()
    };
    let parts = history
        .changes()
        .filter_map(|(it, next)| Some(permille(it)? * (next.at.0 - it.at.0)));
    Span(parts.sum::<u64>() / 1000)
}
