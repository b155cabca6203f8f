//! Whether a job could run without certain nodes, once the others have room.

use std::collections::BTreeSet;

use mete_sdk::model::constraints::{MOST_CONSTRAINTS, NODE, Predicate, Test};
use mete_sdk::model::fit::carve;
use mete_sdk::model::policy::JobRules;

use crate::allocation::bounds::NoLayout;
use crate::allocation::components::{ANY_PARTITION, Components};
use crate::allocation::inventory::Node;
use crate::allocation::layout::{Basis, Layout};
use crate::allocation::request::Request;
use crate::allocation::spec_in;
use crate::job::Job;
use crate::job::partitions::Target;
use crate::launch::demand;

/// What a planned layout leaves of the size limit of a claim's constraints.
const MAX_NAME_BYTES: usize = 3 << 10;

/// The constraints that a planned layout and the exclusion itself may add.
const ADDED_CONSTRAINTS: usize = 4;

/// Whether `nodes`, less the excluded ones, can hold an element or a gang's minimum.
pub(crate) fn exist(job: &Job, nodes: &[Node], excluded: &BTreeSet<String>) -> bool {
    let targets = job.open_targets();
    targets.iter().any(|it| exist_in(job, it, nodes, excluded))
}

fn exist_in(job: &Job, target: &Target, nodes: &[Node], excluded: &BTreeSet<String>) -> bool {
    let size = u32::try_from(job.min_size()).unwrap_or(u32::MAX);
    let claim = demand::checked(demand::unrestricted_claim(job, target, size));
    let Ok(mut claim) = claim else { return false };
    let constraints = &claim.terms.constraints;
    if excluded.iter().map(|it| it.len() + 1).sum::<usize>() > MAX_NAME_BYTES
        || constraints.len() + ADDED_CONSTRAINTS > MOST_CONSTRAINTS
    {
        return false;
    }
    if job.is_planned() {
        return plan(job, target, nodes, excluded, &[Basis::Ready]).is_ok();
    }
    // Only the masters know the topology.
    claim.shape.layout = Default::default();
    let spread = constraints
        .spread
        .as_ref()
        .filter(|it| it.label == NODE && it.most > 0);
    let per_node = spread.map_or(size, |it| it.most);
    let mut missing = size;
    nodes
        .iter()
        .filter(|node| !excluded.contains(&node.name) && constraints.admit(&node.labels))
        .any(|node| {
            let usable = constraints.suitable(&claim.shape, &node.total, &node.devices);
            missing = missing.saturating_sub(carve(&claim.shape, &usable, per_node).1);
            missing == 0
        })
}

/// A Slurm job's layout in a partition, without the excluded nodes, on the first basis that has one.
pub(crate) fn plan(
    job: &Job,
    target: &Target,
    nodes: &[Node],
    excluded: &BTreeSet<String>,
    bases: &[Basis],
) -> Result<Layout, NoLayout> {
    let first = |plan: &dyn Fn(Basis) -> Result<Layout, NoLayout>| {
        let mut found = Err(None);
        for basis in bases {
            found = found.or_else(|_| plan(*basis));
        }
        found
    };
    if !job.is_heterogeneous() {
        let rules = job.claim_rules(target);
        let request = request(job, rules.as_ref(), excluded).ok_or(None)?;
        return first(&|basis| request.plan(rules.as_ref(), nodes, basis));
    }
    let parts = job.components();
    let targets = parts.iter().map(|it| it.open_targets().pop());
    let targets: Vec<Target> = targets.collect::<Option<_>>().ok_or(None)?;
    let mut components = Components::new(job.rules(ANY_PARTITION).filter(|_| job.admitted.policy));
    for (part, target) in parts.iter().zip(&targets) {
        let rules = part.claim_rules(target);
        components.push(request(part, rules.as_ref(), excluded).ok_or(None)?, rules);
    }
    first(&|basis| components.plan(nodes, basis))
}

fn request(
    job: &Job,
    rules: Option<&JobRules<'_>>,
    excluded: &BTreeSet<String>,
) -> Option<Request> {
    let spec = spec_in(&job.spec, rules.map_or("", |it| it.partition));
    let mut request = Request::of(&spec).ok()??;
    request.constraints.nodes.push(Predicate {
        label: NODE.to_owned(),
        test: Test::NotIn(excluded.iter().cloned().collect()),
    });
    if let Some(rules) = rules {
        request.restrict(rules);
    }
    Some(request)
}
