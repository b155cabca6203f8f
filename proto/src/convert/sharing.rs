//! Converts the settings for defaults, owned nodes and usage. Unused ones add no bytes to a message.

use mete_model::constraints::Predicate;
use mete_model::quota::settings::optional;
use mete_model::quota::sharing::{Inheritable, Sharing, SharingPatch};

use super::faults::{At, Faults};
use super::quota::{
    read_amounts, read_band, read_reclaim, read_time, set, write_amounts, write_band, write_reclaim,
};
use crate::types::v1 as wire;

/// Reads stored settings.
pub fn read_sharing(
    sharing: Option<&wire::SharingSettings>,
    at: At<'_>,
    faults: &mut Faults,
) -> Option<Sharing> {
    let Some(it) = sharing else {
        return Some(Sharing::default());
    };
    let at = at.field("sharing");
    let mut amounts = |list: &[wire::Amount], field| {
        let read = read_amounts(list.to_vec(), at.field(field), faults)?.into_iter();
        Some(
            read.map(|(kind, amount)| (kind, amount.unwrap_or(0)))
                .collect(),
        )
    };
    let usage_weights = amounts(&it.usage_weights, "usage_weights")?;
    let keep_per_gpu = amounts(&it.keep_per_gpu, "keep_per_gpu")?;
    let predicate = |text: &str| text.parse::<Predicate>().ok();
    Some(Sharing {
        default_reclaim: read_reclaim(it.default_reclaim, at.field("default_reclaim"), faults)?,
        default_grace: read_time(it.default_grace_ms, at.field("default_grace_ms"), faults)?,
        default_max_band: read_band(it.default_max_band, at.field("default_max_band"), faults)?,
        nodes: it.nodes.iter().cloned().collect(),
        pool_nodes: it.pool_nodes,
        pool: read_list(&it.pool, predicate, at.field("pool"), faults)?,
        protect_for: read_time(it.protect_for_ms, at.field("protect_for_ms"), faults)?,
        usage_half_life: read_time(
            it.usage_half_life_ms,
            at.field("usage_half_life_ms"),
            faults,
        )?,
        usage_weights,
        topology: it.topology.clone(),
        keep_per_gpu,
        idle_gpu_warn: read_time(it.idle_gpu_warn_ms, at.field("idle_gpu_warn_ms"), faults)?,
        idle_gpu_preempt: read_time(
            it.idle_gpu_preempt_ms,
            at.field("idle_gpu_preempt_ms"),
            faults,
        )?,
        export_all: it.export_all,
        explicit: read_list(
            &it.explicit,
            Inheritable::named,
            at.field("explicit"),
            faults,
        )?,
        inherited: read_list(&it.inherit, Inheritable::named, at.field("inherit"), faults)?,
    })
}

pub(super) fn read_sharing_patch(
    sharing: Option<&wire::SharingSettings>,
    at: At<'_>,
    faults: &mut Faults,
) -> Option<Box<SharingPatch>> {
    let mut patch = Box::<SharingPatch>::default();
    if let Some(it) = sharing {
        patch.set = read_sharing(sharing, at, faults)?;
        patch.set.explicit.clear();
        patch.unset = read_list(
            &it.unset,
            |text| optional().map(|it| it.key).find(|key| *key == text),
            at.field("sharing.unset"),
            faults,
        )?;
    }
    Some(patch)
}

fn read_list<T, List: FromIterator<T>>(
    texts: &[String],
    parse: impl Fn(&str) -> Option<T>,
    at: At<'_>,
    faults: &mut Faults,
) -> Option<List> {
    let items = texts.iter().map(|text| {
        let item = parse(text.as_str());
        if item.is_none() {
            faults.add(at, format_args!("'{text:.80}' is not a valid entry"));
        }
        item
    });
    items.collect()
}

/// Writes a change; `None` if it is empty.
pub(super) fn write_sharing_patch(patch: &SharingPatch) -> Option<Box<wire::SharingSettings>> {
    (!patch.is_empty()).then(|| {
        Box::new(wire::SharingSettings {
            unset: patch.unset.iter().map(|it| (*it).to_owned()).collect(),
            ..message(&patch.set)
        })
    })
}

fn message(sharing: &Sharing) -> wire::SharingSettings {
    let name = |setting: &Inheritable| setting.name().to_owned();
    wire::SharingSettings {
        default_reclaim: sharing
            .default_reclaim
            .map_or(0, |it| write_reclaim(it).into()),
        default_grace_ms: sharing.default_grace.map(|span| span.0),
        default_max_band: sharing
            .default_max_band
            .map_or(0, |it| write_band(it).into()),
        nodes: sharing.nodes.iter().cloned().collect(),
        pool_nodes: sharing.pool_nodes,
        pool: sharing.pool.iter().map(ToString::to_string).collect(),
        protect_for_ms: sharing.protect_for.map(|span| span.0),
        usage_half_life_ms: sharing.usage_half_life.map(|span| span.0),
        usage_weights: write_amounts(&set(&sharing.usage_weights)),
        topology: sharing.topology.clone(),
        keep_per_gpu: write_amounts(&set(&sharing.keep_per_gpu)),
        idle_gpu_warn_ms: sharing.idle_gpu_warn.map(|span| span.0),
        idle_gpu_preempt_ms: sharing.idle_gpu_preempt.map(|span| span.0),
        export_all: sharing.export_all,
        explicit: sharing.explicit.iter().map(name).collect(),
        inherit: sharing.inherited.iter().map(name).collect(),
        unset: Vec::new(),
    }
}
