//! Builds the claim with which a job requests resources from the broker.

use mete_proto::batch::v1 as wire;
use mete_proto::convert::{
    At, Faults, read_band, read_claim, read_shape, read_terms, whole, write_band,
};
use mete_proto::types::v1 as types;
use mete_sdk::model::container::RUNTIME;
use mete_sdk::model::policy::JobRules;
use mete_sdk::{Shape, model};

use crate::job::Job;
use crate::job::partitions::{Target, time_limit_in};
use crate::refused::Refused;

/// Validates the shape of a job's elements.
pub(crate) fn read(shape: Option<types::Shape>) -> Result<Shape, Refused> {
    whole(|faults| read_shape(shape, At::root("spec").field("shape"), faults))
        .map_err(|faults| Refused::field("spec.shape", faults.to_string()))
}

/// The shape of a job's elements.
pub(crate) fn shape(spec: &wire::JobSpec) -> Result<Shape, Refused> {
    read(spec.shape.clone())
}

/// The constraints that a job itself states.
pub(crate) fn constraints(spec: &wire::JobSpec) -> Result<model::Constraints, Refused> {
    let terms = types::ClaimTerms {
        constraints: spec.constraints.clone(),
        ..Default::default()
    };
    let terms = whole(|faults| read_terms(Some(terms), At::root("spec"), faults));
    let terms = terms.map_err(|faults| Refused::field("spec", faults.to_string()))?;
    Ok(terms.constraints.clone())
}

/// The claim of a job for `count` tasks in total, in the partition that it prefers.
pub(crate) fn claim(job: &Job, count: u32) -> Result<model::Claim, Faults> {
    checked(wire_claim(job, count))
}

/// The constraint that limits a claim to these nodes, if any are named.
pub(crate) fn among(nodes: &[String]) -> Option<String> {
    (!nodes.is_empty()).then(|| format!("node={}", nodes.join("|")))
}

/// Validates one of a job's claims.
pub(crate) fn checked(claim: types::Claim) -> Result<model::Claim, Faults> {
    whole(|faults| read_claim(claim, At::root("claim"), faults))
}

/// Like [`claim`], in protobuf form.
pub(crate) fn wire_claim(job: &Job, count: u32) -> types::Claim {
    let preferred = job.open_targets().into_iter().next();
    claim_in(job, &preferred.unwrap_or_default(), count)
}

/// The claim for one of the job's partitions.
pub(crate) fn claim_in(job: &Job, target: &Target, count: u32) -> types::Claim {
    let mut claim = unrestricted_claim(job, target, count);
    if !job.attempts.avoided.is_empty() {
        let names: Vec<&str> = job.attempts.avoided.iter().map(String::as_str).collect();
        let terms = claim.terms.get_or_insert_default();
        let constraints = terms.constraints.get_or_insert_default();
        constraints.nodes.push(format!("node!={}", names.join("|")));
    }
    claim
}

/// The claim as if no node were avoided.
pub(crate) fn unrestricted_claim(job: &Job, target: &Target, count: u32) -> types::Claim {
    types::Claim {
        id: target.claim_id(&job.name),
        role: job.spec.role.clone(),
        shape: job.spec.shape.clone(),
        count,
        priority: job.spec.priority,
        labels: std::iter::once(("job".to_owned(), job.name.clone())).collect(),
        expected_runtime_ms: time_limit_in(&job.spec, &target.partition),
        terms: Some(terms(job, target)),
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

fn terms(job: &Job, target: &Target) -> types::ClaimTerms {
    let mut terms = types::ClaimTerms {
        band: job.spec.band,
        no_reclaim: job.spec.no_reclaim,
        max_switches: job.spec.max_switches,
        switch_wait_ms: job.spec.switch_wait_ms,
        job: Some(Box::new(job.terms(target))),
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
    let limit = time_limit_in(&job.spec, &target.partition);
    terms.shortest_ms = shortest.filter(|it| (1..limit).contains(it));
    terms.constraints.clone_from(&job.spec.constraints);
    let request = job.spec.slurm.as_ref().filter(|_| !job.is_planned());
    if let Some(required) = request.and_then(|it| among(&it.required_nodes)) {
        terms
            .constraints
            .get_or_insert_default()
            .nodes
            .push(required);
    }
    if let Some(group) = &job.spec.containers {
        let main = group.containers.first();
        terms.image = main.map(|it| it.image.clone()).unwrap_or_default();
        let constraints = terms.constraints.get_or_insert_default();
        constraints.nodes.push(RUNTIME.to_owned());
    }
    if let Some(rules) = job.claim_rules(target) {
        add_rules(&mut terms, &rules);
    }
    terms
}

/// Adds the partition's nodes, the tolerations and the band that the site policy gives a job.
fn add_rules(terms: &mut types::ClaimTerms, rules: &JobRules<'_>) {
    // The policy may have changed since it admitted the job.
    terms.no_reclaim &= rules.check_no_reclaim().is_ok();
    let (nodes, tolerations) = (rules.node_constraints(), rules.tolerations());
    if !nodes.is_empty() || !tolerations.is_empty() {
        let constraints = terms.constraints.get_or_insert_default();
        constraints
            .nodes
            .extend(nodes.iter().map(ToString::to_string));
        constraints
            .tolerates
            .extend(tolerations.iter().map(ToString::to_string));
    }
    if let Ok(wanted) = whole(|faults| read_band(terms.band, At::root("band"), faults))
        && let Some(band) = rules.band(wanted)
    {
        terms.band = write_band(band).into();
    }
}

/// The claim from which clients forecast a job's start. An allocation of several nodes counts as a
/// gang of its smallest possible nodes, so that a job that fits is never reported as infeasible.
/// Licences belong to the first node, which then stands for the job.
pub(crate) fn forecast_claim(job: &Job, grants: u32) -> types::Claim {
    let (mut claim, totals) = (wire_claim(job, grants), job.requested());
    let has_licences = claim
        .shape
        .iter()
        .flat_map(|it| &it.counted)
        .any(|it| it.kind.starts_with("count/"));
    if totals.nodes > 1 && !has_licences {
        claim.shape = job.min_node_shape();
        let terms = claim.terms.get_or_insert_default();
        (claim.count, terms.min) = (totals.nodes, totals.nodes);
        "node:1".clone_into(&mut terms.constraints.get_or_insert_default().spread);
    }
    if let Some(slurm) = job.spec.slurm.as_ref().filter(|_| job.is_planned())
        && slurm.required_nodes.len() as u64 == u64::from(totals.nodes)
    {
        let constraints = claim
            .terms
            .get_or_insert_default()
            .constraints
            .get_or_insert_default();
        constraints.nodes.extend(among(&slurm.required_nodes));
    }
    claim
}
