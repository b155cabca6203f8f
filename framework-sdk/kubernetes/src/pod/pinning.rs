//! Decides which containers get exclusive cores, and their NUMA and SMT layout. The default is the
//! kubelet's static CPU manager policy; pod annotations override it.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::str::FromStr;

use k8s_openapi::api::core::v1::{Container, Pod, PodSpec};
use mete_sdk::model::Layout;

use super::Obstacle;
use super::resources::{AmountKind, CPU, Qos, long_running, of_container, qos_of};

/// Pod annotation: the containers with exclusive cores, separated by commas; empty for none.
pub(super) const EXCLUSIVE: &str = "mete/exclusive-cores";
const ALIGN: &str = "mete/align";
const SPREAD: &str = "mete/spread";
const SMT: &str = "mete/smt";

/// The number of exclusive cores by container name. Containers without any are omitted.
pub(super) type ExclusiveCores = BTreeMap<String, u32>;

/// An annotation of a pod.
pub(crate) fn annotation<'a>(pod: &'a Pod, key: &str) -> Option<&'a str> {
    Some(pod.metadata.annotations.as_ref()?.get(key)?.as_str())
}

fn invalid(key: &str, why: impl Display) -> Obstacle {
    Obstacle::new(format!("metadata.annotations[{key}]"), why.to_string())
}

/// A container's CPU request, if it is a whole number.
pub(super) fn whole_cpus(container: &Container) -> Option<u32> {
    let milli = of_container(container, AmountKind::Requests).remove(CPU)?;
    (milli > 0 && milli % 1000 == 0).then(|| u32::try_from(milli / 1000).unwrap_or(u32::MAX))
}

/// The containers that the annotation names, or else those of a Guaranteed pod that request whole
/// CPUs.
pub(super) fn exclusive_cores(pod: &Pod, spec: &PodSpec) -> Result<ExclusiveCores, Obstacle> {
    let whole = |container: &Container| Some((container.name.clone(), whole_cpus(container)?));
    let Some(named) = annotation(pod, EXCLUSIVE) else {
        let is_guaranteed = qos_of(pod) == Qos::Guaranteed;
        return Ok(long_running(spec)
            .filter(|_| is_guaranteed)
            .filter_map(whole)
            .collect());
    };
    let one = |name: &str| {
        let found = long_running(spec).find(|container| container.name == name);
        let found =
            found.ok_or_else(|| invalid(EXCLUSIVE, format!("the pod has no container {name}")))?;
        whole(found).ok_or_else(|| invalid(EXCLUSIVE, format!("{name} must request whole CPUs")))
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
        whole_cores: match annotation(pod, SMT) {
            Some("whole") => true,
            Some("allow-sibling") | None => false,
            Some(_) => return Err(invalid(SMT, "must be whole or allow-sibling")),
        },
        align: parsed(pod, ALIGN)?,
        spread: parsed(pod, SPREAD)?,
    };
    if !has_cores && (layout.whole_cores || layout.spread.is_some()) {
        let key = if layout.whole_cores { SMT } else { SPREAD };
        return Err(invalid(
            key,
            format!("no container has exclusive cores; see the annotation {EXCLUSIVE}"),
        ));
    }
    Ok(layout)
}

fn parsed<T: FromStr<Err: Display>>(pod: &Pod, key: &str) -> Result<Option<T>, Obstacle> {
    let text = annotation(pod, key).filter(|text| *text != "none");
    text.map(str::parse)
        .transpose()
        .map_err(|why| invalid(key, why))
}
