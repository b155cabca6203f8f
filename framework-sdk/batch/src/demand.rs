//! Builds the claim with which a job requests resources from the broker.

use mete_proto::batch::v1 as wire;
use mete_proto::convert::{At, Faults, read_claim, read_shape, whole};
use mete_proto::types::v1 as types;
use mete_sdk::model::container::RUNTIME;
use mete_sdk::{Shape, model};

use crate::argv::needs_exec;
use crate::job::Job;

/// The shape of a job's elements.
pub(crate) fn shape(spec: &wire::JobSpec) -> Result<Shape, Faults> {
    whole(|faults| read_shape(spec.shape.clone(), At::root("spec").field("shape"), faults))
}

/// The claim of a job for `count` tasks in total.
///
/// Constraints have a cost (such tasks are never moved), so agents of older releases are excluded
/// only once one has been seen.
pub(crate) fn claim(
    job: &Job,
    count: u32,
    priority: i32,
    has_old_agents: bool,
) -> Result<model::Claim, Faults> {
    let claim = types::Claim {
        priority,
        ..wire_claim(job, count)
    };
    checked(job, claim, has_old_agents)
}

/// The constraint that limits a claim to these nodes, if any are named.
pub(crate) fn among(nodes: &[String]) -> Option<String> {
    (!nodes.is_empty()).then(|| format!("node={}", nodes.join("|")))
}

/// Validates one of a job's claims, and keeps it away from agents that cannot run the job.
pub(crate) fn checked(
    job: &Job,
    mut claim: types::Claim,
    has_old_agents: bool,
) -> Result<model::Claim, Faults> {
    if has_old_agents && needs_exec(&job.spec) {
        let terms = claim.terms.get_or_insert_default();
        let constraints = terms.constraints.get_or_insert_default();
        constraints.nodes.push(mete_proto::exec::LABEL.to_owned());
    }
    whole(|faults| read_claim(claim, At::root("claim"), faults))
}

/// The claim in protobuf form.
pub(crate) fn wire_claim(job: &Job, count: u32) -> types::Claim {
    let mut claim = unrestricted_claim(job, count);
    if !job.avoided.is_empty() {
        let names: Vec<&str> = job.avoided.iter().map(String::as_str).collect();
        let terms = claim.terms.get_or_insert_default();
        let constraints = terms.constraints.get_or_insert_default();
        constraints.nodes.push(format!("node!={}", names.join("|")));
    }
    claim
}

/// The claim as if no node were avoided.
pub(crate) fn unrestricted_claim(job: &Job, count: u32) -> types::Claim {
    types::Claim {
        id: job.name.clone(),
        role: job.spec.role.clone(),
        shape: job.spec.shape.clone(),
        count,
        priority: job.spec.priority,
        labels: std::iter::once(("job".to_owned(), job.name.clone())).collect(),
        expected_runtime_ms: job.spec.time_limit_ms,
        terms: terms(job),
    }
}

/// Whether the job requests a backfill reservation as soon as it is first in its role. Other jobs
/// wait for the role's `starve_after`. An array that has started needs none, because it reuses the
/// resources that its own elements free.
pub(crate) fn reserves(job: &Job) -> bool {
    let is_under_way = if job.spec.gang {
        job.counts().running > 0
    } else {
        job.started.is_some()
    };
    let has_begun = is_under_way && job.min_size() < job.elements.len();
    (job.spec.gang || job.is_planned() || job.spec.time_limit_ms > 0) && !has_begun
}

fn terms(job: &Job) -> Option<types::ClaimTerms> {
    let mut terms = types::ClaimTerms {
        band: job.spec.band,
        no_reclaim: job.spec.no_reclaim,
        ..types::ClaimTerms::default()
    };
    if job.spec.gang {
        terms.min = u32::try_from(job.min_size()).unwrap_or(u32::MAX);
        terms.barrier = true;
    }
    // The reservation applies only within the role; between roles, weights decide.
    terms.reserve_in_role = reserves(job);
    terms.reserve_after_ms = terms.reserve_in_role.then_some(0);
    // The limit may have been lowered since submission.
    let shortest = Some(job.spec.time_min_ms);
    terms.shortest_ms = shortest.filter(|it| (1..job.spec.time_limit_ms).contains(it));
    terms.constraints.clone_from(&job.spec.constraints);
    let request = job.spec.slurm.as_ref().filter(|_| !job.is_planned());
    if let Some(required) = request.and_then(|it| among(&it.required_nodes)) {
        terms
            .constraints
            .get_or_insert_default()
            .nodes
            .push(required);
    }
    if job.spec.containers.is_some() {
        let constraints = terms.constraints.get_or_insert_default();
        constraints.nodes.push(RUNTIME.to_owned());
    }
    (terms != types::ClaimTerms::default()).then_some(terms)
}
