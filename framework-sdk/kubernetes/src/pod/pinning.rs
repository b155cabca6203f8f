//! Decides which containers get exclusive cores, and their NUMA and SMT layout. The default is the
//! kubelet's static CPU manager policy; pod annotations override it.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::str::FromStr;

use k8s_openapi::api::core::v1::{Container, Pod, PodSpec};
use mete_sdk::model::Layout;

use super::Obstacle;
use super::resources::{CPU, Of, Qos, lasting, of_container, qos_of};

/// Containers that have cores of their own, joined by commas; empty = none has.
pub(super) const EXCLUSIVE: &str = "mete/exclusive-cores";
const ALIGN: &str = "mete/align";
const SPREAD: &str = "mete/spread";
const SMT: &str = "mete/smt";

/// How many cores containers have for themselves, by their names; those without are left out.
pub(super) type OwnCores = BTreeMap<String, u32>;

/// An annotation of a pod.
pub(crate) fn note<'a>(pod: &'a Pod, key: &str) -> Option<&'a str> {
    Some(pod.metadata.annotations.as_ref()?.get(key)?.as_str())
}

fn wrong(key: &str, why: impl Display) -> Obstacle {
    Obstacle::new(format!("metadata.annotations[{key}]"), why.to_string())
}

/// The CPUs that a container asks for, if they are whole ones.
pub(super) fn whole_cpus(container: &Container) -> Option<u32> {
    let milli = of_container(container, Of::Requests).remove(CPU)?;
    (milli > 0 && milli % 1000 == 0).then(|| u32::try_from(milli / 1000).unwrap_or(u32::MAX))
}

/// The containers that the annotation names, or else those of a Guaranteed pod that request whole
/// CPUs.
pub(super) fn own_cores(pod: &Pod, spec: &PodSpec) -> Result<OwnCores, Obstacle> {
    let whole = |container: &Container| Some((container.name.clone(), whole_cpus(container)?));
    let Some(named) = note(pod, EXCLUSIVE) else {
        let is_promised = qos_of(pod) == Qos::Guaranteed;
        return Ok(lasting(spec)
            .filter(|_| is_promised)
            .filter_map(whole)
            .collect());
    };
    let one = |name: &str| {
        let found = lasting(spec).find(|container| container.name == name);
        let found =
            found.ok_or_else(|| wrong(EXCLUSIVE, format!("the pod has no container {name}")))?;
        whole(found).ok_or_else(|| wrong(EXCLUSIVE, format!("{name} must request whole CPUs")))
    };
    named
        .split(',')
        .map(str::trim)
        .filter(|name| !name.is_empty())
        .map(one)
        .collect()
}

/// The layout that the pod's annotations ask for.
pub(super) fn layout(pod: &Pod, has_cores: bool) -> Result<Layout, Obstacle> {
    let layout = Layout {
        whole_cores: match note(pod, SMT) {
            Some("whole") => true,
            Some("allow-sibling") | None => false,
            Some(_) => return Err(wrong(SMT, "must be whole or allow-sibling")),
        },
        align: parsed(pod, ALIGN)?,
        spread: parsed(pod, SPREAD)?,
    };
    if !has_cores && (layout.whole_cores || layout.spread.is_some()) {
        let key = if layout.whole_cores { SMT } else { SPREAD };
        return Err(wrong(
            key,
            format!("no container has exclusive cores; see the annotation {EXCLUSIVE}"),
        ));
    }
    Ok(layout)
}

fn parsed<T: FromStr<Err: Display>>(pod: &Pod, key: &str) -> Result<Option<T>, Obstacle> {
    let text = note(pod, key).filter(|text| *text != "none");
    text.map(str::parse)
        .transpose()
        .map_err(|why| wrong(key, why))
}
