//! Converts the scheduling terms of a claim.

use std::collections::BTreeSet;
use std::str::FromStr;

use mete_model::constraints::{MOST_CONSTRAINTS, Predicate};
use mete_model::text::BadText;
use mete_model::{ClaimTerms, Constraints, JobTerms, Sets, Span, Switches, Terms};

use super::faults::{At, Faults};
use super::ids::read_claim_id;
use super::quota::{read_band, write_band};
use crate::types::v1 as wire;

/// Maximum gang size. One accept must carry the whole gang.
pub const MOST_TOGETHER: u32 = 10_000;

const MAX_NAME_BYTES: usize = 256;
const MAX_IMAGE_BYTES: usize = 1024;

/// Reads terms. An absent message means the defaults.
pub fn read_terms(
    terms: Option<wire::ClaimTerms>,
    at: At<'_>,
    faults: &mut Faults,
) -> Option<Terms> {
    let Some(terms) = terms else {
        return Some(Terms::default());
    };
    let default = ClaimTerms::default();
    if terms.min > MOST_TOGETHER {
        let fault = format_args!(
            "a gang of {} tasks is too large; the maximum is {MOST_TOGETHER}",
            terms.min
        );
        faults.add(at.field("min"), fault);
        return None;
    }
    let band = read_band(terms.band, at.field("band"), faults);
    let constraints = terms.constraints.unwrap_or_default();
    let constraints = read_constraints(constraints, at.field("constraints"), faults);
    let sets = if terms.sets.is_empty() && terms.sets_needed == 0 {
        None
    } else {
        Some(read_sets(&terms.sets, terms.sets_needed, at, faults)?)
    };
    let image = super::read_text(terms.image, MAX_IMAGE_BYTES, at.field("image"), faults)?;
    let job = match terms.job {
        Some(job) => Some(read_job(*job, at.field("job"), faults)?),
        None => None,
    };
    Some(Terms::new(ClaimTerms {
        min: terms.min.max(1),
        band: band?.unwrap_or(default.band),
        reserve_after: terms.reserve_after_ms.map(Span),
        reserve_in_role: terms.reserve_in_role,
        stop_time: terms.stop_time_ms.map(Span),
        no_reclaim: terms.no_reclaim,
        constraints: constraints?,
        sets,
        shortest: terms.shortest_ms.map(Span),
        barrier: terms.barrier,
        job,
        switches: Switches::new(terms.max_switches, Span(terms.switch_wait_ms)),
        image: Some(image).filter(|it| !it.is_empty()),
    }))
}

/// Writes terms, or `None` for the defaults.
#[must_use]
pub fn write_terms(terms: &Terms) -> Option<wire::ClaimTerms> {
    let sets = terms.sets.as_ref();
    (!terms.are_usual()).then(|| wire::ClaimTerms {
        min: terms.min,
        band: write_band(terms.band).into(),
        reserve_after_ms: terms.reserve_after.map(|span| span.0),
        reserve_in_role: terms.reserve_in_role,
        stop_time_ms: terms.stop_time.map(|span| span.0),
        no_reclaim: terms.no_reclaim,
        constraints: (!terms.constraints.is_empty()).then(|| write_constraints(&terms.constraints)),
        sets: sets
            .into_iter()
            .flat_map(|sets| &sets.claims)
            .map(ToString::to_string)
            .collect(),
        sets_needed: sets.map_or(0, |sets| sets.needed),
        shortest_ms: terms.shortest.map(|span| span.0),
        barrier: terms.barrier,
        max_switches: terms.switches().map_or(0, |it| it.max),
        switch_wait_ms: terms.switches().map_or(0, |it| it.wait.0),
        image: terms.image().unwrap_or_default().to_owned(),
        job: terms.job().map(|job| {
            Box::new(wire::JobTerms {
                user: job.user.clone(),
                partition: job.partition.clone(),
                qos: job.qos.clone(),
                alternative: job.alternative,
                waited_ms: job.waited.0,
                waiting_since_ms: job.waiting_since.map_or(0, |it| it.0),
                reservation: job.reservation.clone(),
                reservation_group: job.reservation_group.clone(),
            })
        }),
    })
}

fn read_job(job: wire::JobTerms, at: At<'_>, faults: &mut Faults) -> Option<JobTerms> {
    if [&job.user, &job.partition, &job.qos]
        .iter()
        .any(|it| it.len() > MAX_NAME_BYTES)
    {
        faults.add(
            at,
            format_args!("a name has at most {MAX_NAME_BYTES} bytes"),
        );
        return None;
    }
    let mut read = JobTerms::default();
    read.reservation = super::read_text(job.reservation, 63, at.field("reservation"), faults)?;
    read.reservation_group = super::read_text(
        job.reservation_group,
        256,
        at.field("reservation_group"),
        faults,
    )?;
    (read.user, read.partition, read.qos) = (job.user, job.partition, job.qos);
    (read.alternative, read.waited) = (job.alternative, Span(job.waited_ms));
    read.waiting_since =
        (job.waiting_since_ms > 0).then_some(mete_model::Timestamp(job.waiting_since_ms));
    Some(read)
}

fn read_sets(ids: &[String], needed: u32, at: At<'_>, faults: &mut Faults) -> Option<Sets> {
    let at = at.field("sets");
    if ids.len() > Sets::MOST {
        faults.add(
            at,
            format_args!("has {} claims; the maximum is {}", ids.len(), Sets::MOST),
        );
        return None;
    }
    let claims = ids.iter().map(|id| read_claim_id(id, at, faults));
    let claims: BTreeSet<_> = claims.collect::<Option<_>>()?;
    let needed = match needed {
        0 => u32::try_from(claims.len()).ok()?,
        count => count,
    };
    Some(Sets { claims, needed })
}

fn read_constraints(
    constraints: wire::Constraints,
    at: At<'_>,
    faults: &mut Faults,
) -> Option<Constraints> {
    let nodes = read_each(
        &constraints.nodes,
        Predicate::of_claim,
        at.field("nodes"),
        faults,
    );
    let devices = read_each(
        &constraints.devices,
        str::parse,
        at.field("devices"),
        faults,
    );
    let tolerates = read_each(
        &constraints.tolerates,
        str::parse,
        at.field("tolerates"),
        faults,
    );
    let together = read_each(
        &constraints.together,
        str::parse,
        at.field("together"),
        faults,
    );
    let spread = match constraints.spread.as_str() {
        "" => Some(None),
        text => read_one(text, at.field("spread"), faults).map(Some),
    };
    let read = Constraints {
        nodes: nodes?,
        devices: devices?,
        tolerates: tolerates?,
        together: together?,
        spread: spread?,
    };
    if read.len() > MOST_CONSTRAINTS {
        let fault = format_args!(
            "has {} constraints; the maximum is {MOST_CONSTRAINTS}",
            read.len()
        );
        faults.add(at, fault);
        return None;
    }
    Some(read)
}

fn read_each<T>(
    texts: &[String],
    parse: fn(&str) -> Result<T, BadText>,
    at: At<'_>,
    faults: &mut Faults,
) -> Option<Vec<T>> {
    // One entry beyond the limit is enough for the caller to refuse the list.
    let read = texts.iter().take(MOST_CONSTRAINTS.saturating_add(1));
    let read = read.enumerate();
    let read: Vec<Option<T>> = read
        .map(|(index, text)| {
            parse(text)
                .map_err(|it| faults.add(at.index(index), it))
                .ok()
        })
        .collect();
    read.into_iter().collect()
}

fn read_one<T: FromStr<Err = BadText>>(text: &str, at: At<'_>, faults: &mut Faults) -> Option<T> {
    text.parse().map_err(|error| faults.add(at, error)).ok()
}

fn write_constraints(constraints: &Constraints) -> wire::Constraints {
    fn each<T: ToString>(list: &[T]) -> Vec<String> {
        list.iter().map(ToString::to_string).collect()
    }
    wire::Constraints {
        nodes: each(&constraints.nodes),
        devices: each(&constraints.devices),
        tolerates: each(&constraints.tolerates),
        together: each(&constraints.together),
        spread: constraints
            .spread
            .as_ref()
            .map(ToString::to_string)
            .unwrap_or_default(),
    }
}
