//! Terms of a claim: together or alone, where, how urgently.

use std::str::FromStr;

use mete_model::constraints::MOST_CONSTRAINTS;
use mete_model::text::BadText;
use mete_model::{ClaimTerms, Constraints, Span, Terms};

use super::faults::{At, Faults};
use super::quota::{read_band, write_band};
use crate::types::v1 as wire;

/// Tasks that start together, at the most: one accept has to carry them.
pub const MOST_TOGETHER: u32 = 10_000;

/// Reads terms; none are the usual ones.
pub fn read_terms(
    terms: Option<wire::ClaimTerms>,
    at: At<'_>,
    faults: &mut Faults,
) -> Option<Terms> {
    let Some(terms) = terms else {
        return Some(Terms::default());
    };
    let usual = ClaimTerms::default();
    if terms.min > MOST_TOGETHER {
        let fault = format_args!(
            "{} tasks together, at most {MOST_TOGETHER} are permitted",
            terms.min
        );
        faults.add(at.field("min"), fault);
        return None;
    }
    let band = read_band(terms.band, at.field("band"), faults);
    let constraints = terms.constraints.unwrap_or_default();
    let constraints = read_constraints(constraints, at.field("constraints"), faults);
    Some(Terms::from(ClaimTerms {
        min: terms.min.max(1),
        band: band?.unwrap_or(usual.band),
        reserve_after: terms.reserve_after_ms.map(Span),
        reserve_in_role: terms.reserve_in_role,
        stop_time: terms.stop_time_ms.map(Span),
        no_reclaim: terms.no_reclaim,
        constraints: constraints?,
        barrier: terms.barrier,
    }))
}

/// Writes terms; nothing for the usual ones.
#[must_use]
pub fn write_terms(terms: &Terms) -> Option<wire::ClaimTerms> {
    (!terms.are_usual()).then(|| wire::ClaimTerms {
        min: terms.min,
        band: write_band(terms.band).into(),
        reserve_after_ms: terms.reserve_after.map(|span| span.0),
        reserve_in_role: terms.reserve_in_role,
        stop_time_ms: terms.stop_time.map(|span| span.0),
        no_reclaim: terms.no_reclaim,
        constraints: (!terms.constraints.is_empty()).then(|| write_constraints(&terms.constraints)),
        barrier: terms.barrier,
    })
}

fn read_constraints(
    constraints: wire::Constraints,
    at: At<'_>,
    faults: &mut Faults,
) -> Option<Constraints> {
    let nodes = read_each(&constraints.nodes, at.field("nodes"), faults);
    let devices = read_each(&constraints.devices, at.field("devices"), faults);
    let tolerates = read_each(&constraints.tolerates, at.field("tolerates"), faults);
    let together = read_each(&constraints.together, at.field("together"), faults);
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
            "{} constraints, at most {MOST_CONSTRAINTS} are permitted",
            read.len()
        );
        faults.add(at, fault);
        return None;
    }
    Some(read)
}

fn read_each<T: FromStr<Err = BadText>>(
    texts: &[String],
    at: At<'_>,
    faults: &mut Faults,
) -> Option<Vec<T>> {
    // More than are permitted are not all read: the caller refuses them by their number.
    let read = texts.iter().take(MOST_CONSTRAINTS.saturating_add(1));
    let read = read.enumerate();
    let read: Vec<Option<T>> = read
        .map(|(index, text)| read_one(text, at.index(index), faults))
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
