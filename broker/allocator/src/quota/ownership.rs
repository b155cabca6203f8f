//! What a guarantee covers.
//!
//! A task is owned or borrowed as a whole, by its *leading kinds*. A device draws on the guarantee
//! of its model first, and then on the part of its class that names no model.

use mete_model::quota::{Charge, Kind};

/// What counts against a guarantee, by kind.
pub type Usage<'a> = &'a dyn Fn(&Kind) -> u64;

pub(crate) fn is_gpu(kind: &Kind) -> bool {
    matches!(kind, Kind::Device(class) if class.as_str() == "gpu")
}

/// Whether two kinds are equal, or the first is a model of the second.
pub(crate) fn is_within(kind: &Kind, other: &Kind) -> bool {
    match (kind, other) {
        (Kind::Device(model), Kind::Device(class)) => model.is_within(class),
        _ => kind == other,
    }
}

/// The name of the class directly above a model.
pub(crate) fn parent_class(kind: &Kind) -> Option<&str> {
    let Kind::Device(class) = kind else {
        return None;
    };
    Some(class.as_str().rsplit_once('/')?.0)
}

/// The kinds by which a guarantee can own a task: GPUs if it has any, otherwise its guaranteed
/// kinds. Memory and disk lead only if nothing else does.
#[must_use]
pub fn leading_kinds<'a>(guarantee: &'a Charge, task: &Charge) -> Vec<&'a Kind> {
    if guarantee.is_zero() {
        return Vec::new();
    }
    let has_gpu = task.iter().any(|(kind, _)| is_gpu(kind));
    let mut kinds: Vec<&Kind> = guarantee
        .iter()
        .map(|(kind, _)| kind)
        .filter(|kind| {
            is_gpu(kind) == has_gpu && parent_class(kind).is_none() && task.get(kind) > 0
        })
        .collect();
    let is_space = |kind: &&Kind| matches!(kind, Kind::Memory | Kind::Disk);
    if !kinds.iter().all(is_space) {
        kinds.retain(|kind| !is_space(kind));
    }
    kinds
}

/// The part of the usage of a kind that the guarantee covers.
#[must_use]
pub fn owned(guarantee: &Charge, kind: &Kind, usage: Usage<'_>) -> u64 {
    let total = guarantee.get(kind);
    let (mut unnamed, mut by_model) = (total, 0_u64);
    if let Kind::Device(class) = kind {
        for (model, amount) in guarantee.iter() {
            if parent_class(model) == Some(class.as_str()) {
                unnamed = unnamed.saturating_sub(amount);
                by_model = by_model.saturating_add(owned(guarantee, model, usage));
            }
        }
    }
    usage(kind).min(total).min(unnamed.saturating_add(by_model))
}

/// How much more of `lead` the guarantee would cover, if the kinds that `grows` selects were used.
pub(crate) fn unused(
    guarantee: &Charge,
    lead: &Kind,
    grows: impl Fn(&Kind) -> bool,
    usage: Usage<'_>,
) -> u64 {
    let full = |kind: &Kind| if grows(kind) { u64::MAX } else { usage(kind) };
    owned(guarantee, lead, &full).saturating_sub(owned(guarantee, lead, usage))
}

/// How many more such tasks the guarantee covers, if they get the models that it names.
#[must_use]
pub fn owned_tasks(guarantee: &Charge, task: &Charge, usage: Usage<'_>) -> u32 {
    let tasks = leading_kinds(guarantee, task)
        .into_iter()
        .filter_map(|lead| {
            let (narrowest, _) = task
                .iter()
                .filter(|(kind, _)| is_within(kind, lead))
                .last()?;
            let grows = |kind: &Kind| task.get(kind) > 0 || is_within(kind, narrowest);
            unused(guarantee, lead, grows, usage).checked_div(task.get(lead))
        });
    u32::try_from(tasks.max().unwrap_or(0)).unwrap_or(u32::MAX)
}
