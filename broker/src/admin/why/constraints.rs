//! Names the constraints and taints that keep a claim off nodes.

use mete_allocator::Short;
use mete_allocator::explain::Explanation;
use mete_common::hostlist;
use mete_model::constraints::{NODE, Predicate, Test};
use mete_model::container::RUNTIME;
use mete_model::policy::Submission;
use mete_model::{Claim, Code, calendar};
use mete_state::State;

/// Constraints and taints that one message names.
const MAX_NAMED: usize = 3;

/// Whether constraints may be behind this reason, which is then worth a pass over all nodes.
pub(in crate::admin) fn may_cause(code: Code, short: Option<&Short>) -> bool {
    let lacks_nodes = short.is_some_and(|it| it.kind == "nodes" || it.kind == "tasks");
    code == Code::Infeasible || lacks_nodes && code != Code::GangBelowMinimum
}

/// Says what a constraint stands for, if it is of a kind that mete adds to claims. Its user would not
/// recognize it.
pub(super) fn meaning(because: &str, claim: &Claim, state: &State) -> Option<String> {
    if let Some((_, name)) = calendar::read_label(because.trim_start_matches('!')) {
        let name = name.split(['<', '>']).next().unwrap_or(name);
        return Some(format!("the calendar's entry {name}"));
    }
    let predicate: Predicate = because.parse().ok()?;
    if let Some(job) = claim.terms.job() {
        let rules = state.policy().rules_for(Submission {
            user: &job.user,
            role: &claim.role,
            partition: &job.partition,
            qos: &job.qos,
        });
        if rules
            .node_constraints()
            .iter()
            .any(|it| it.to_string() == because)
        {
            return Some(format!("its partition {}", job.partition));
        }
    }
    let list =
        |names: &[String]| hostlist::compress(&Vec::from_iter(names.iter().map(String::as_str)));
    Some(match (predicate.label.as_str(), &predicate.test) {
        (NODE, Test::In(names)) => format!("being bound to {}", list(names)),
        (NODE, Test::NotIn(names)) => format!("avoiding {}", list(names)),
        (RUNTIME, Test::Exists) => "its need for a container runtime".to_owned(),
        _ => return None,
    })
}

/// Completes the message of such a reason.
pub(super) fn named(
    message: String,
    claim: &Claim,
    explanation: &Explanation,
    state: &State,
) -> String {
    let ready = explanation.groups.iter();
    let ready: Vec<_> = ready.filter(|it| it.code != Some(Code::NotReady)).collect();
    if let [only] = ready.as_slice()
        && let Some(because) = &only.because
    {
        return if only.code == Some(Code::Tainted) {
            format!("every node has the taint `{because}`, which it does not tolerate")
        } else if let Some(meaning) = meaning(because, claim, state) {
            format!("{meaning} excludes every node")
        } else {
            format!("no node matches the constraint `{because}`")
        };
    }
    let total = ready.iter().map(|it| it.count).sum::<usize>();
    let excluded = ready.iter().filter_map(|group| {
        let (because, count) = (group.because.as_ref()?, group.count);
        let subject = if group.code == Some(Code::Tainted) {
            format!("the taint `{because}`")
        } else {
            meaning(because, claim, state).unwrap_or_else(|| format!("the constraint `{because}`"))
        };
        Some(format!("{subject} excludes {count} of {total} nodes"))
    });
    let constraints = &claim.terms.constraints;
    let together = constraints.together.iter();
    let together = together.map(|it| format!("it asks for `together {it}`"));
    let spread = constraints.spread.iter();
    let spread = spread.map(|it| format!("it asks for `spread {it}`"));
    let parts = excluded
        .take(MAX_NAMED)
        .chain(together)
        .chain(spread)
        .chain(gpu_room(explanation));
    parts.fold(message, |text, part| format!("{text}; {part}"))
}

/// Says where CPU or memory is kept for GPUs, or is missing beside free GPUs.
pub(super) fn gpu_room(explanation: &Explanation) -> Option<String> {
    let nodes = |count: usize| format!("{count} node{}", if count == 1 { "" } else { "s" });
    let mut groups = explanation.groups.iter();
    if let Some(kept) = groups.find(|it| it.code == Some(Code::KeptForGpus)) {
        return Some(format!(
            "on {}, the CPU or memory that it needs is kept for free GPUs; only the spill band may borrow it",
            nodes(kept.count)
        ));
    }
    (explanation.stranded > 0).then(|| format!(
        "enough GPUs are free on {}, but other tasks hold the CPU or memory there; an administrator can set --keep-per-gpu",
        nodes(explanation.stranded)
    ))
}
