//! Heterogeneous jobs: one element whose allocation has several components.
//!
//! Each component is admitted, planned and reported as if it were a job of its own. Their layouts
//! are then joined into one, so the rest of the framework sees an ordinary multi-node allocation.

use std::collections::BTreeSet;

use mete_proto::batch::v1::{JobComponent, JobSpec};
use mete_sdk::model::policy::{JobRules, Violation};

use super::bounds::{NoLayout, size_of};
use super::inventory::Node;
use super::layout::{Basis, Layout};
use super::request::Request;
use crate::job::{Job, check_full_name};
use crate::refused::Refused;

const FIELD: &str = "spec.components";

/// Each is reviewed by the submit hook, and planned every second while the job waits.
const MAX_COMPONENTS: usize = 64;

/// How many orders of the components are tried before there is no layout.
const MAX_ORDERS: usize = 8;

/// No table has this name, so it selects the rules that hold in every partition.
pub(crate) const ANY_PARTITION: &str = ",";

/// Checks a submitted job's components, and makes the first one the job's own request.
pub(crate) fn unpack(spec: &mut JobSpec) -> Result<(), Refused> {
    let Some(first) = spec.components.first() else {
        return Ok(());
    };
    if !(2..=MAX_COMPONENTS).contains(&spec.components.len())
        || spec.components.iter().any(|it| it.request.is_none())
    {
        let detail = format!(
            "a heterogeneous job has 2 to {MAX_COMPONENTS} components, each with a request"
        );
        return Err(Refused::field(FIELD, detail));
    }
    (spec.slurm, spec.constraints) = (first.request.clone(), first.constraints.clone());
    Ok(())
}

pub(crate) fn check(spec: &JobSpec) -> Result<(), Refused> {
    if !spec.components.is_empty() && !spec.array.is_empty() {
        let detail = "Invalid job array specification: a heterogeneous job cannot be an array";
        return Err(Refused::field(FIELD, detail));
    }
    let mut names = spec.components.iter().map(|it| &it.name);
    names.try_for_each(|it| check_full_name(it))
}

/// Each component as a job of its own. Any other job is its only component.
pub(crate) fn split(mut spec: JobSpec) -> Vec<JobSpec> {
    let others = std::mem::take(&mut spec.components).into_iter().skip(1);
    let others = others.map(|it| {
        let request = it.request.unwrap_or_default();
        JobSpec {
            partition: request.partition.clone(),
            qos: request.qos.clone(),
            slurm: Some(request),
            constraints: it.constraints,
            shape: it.shape,
            full_name: if it.name.is_empty() {
                spec.full_name.clone()
            } else {
                it.name
            },
            ..spec.clone()
        }
    });
    let mut all: Vec<JobSpec> = others.collect();
    all.insert(0, spec);
    all
}

/// The inverse of [`split`]. Where the hook or the policy has made them differ, the strictest
/// setting applies to all.
pub(crate) fn join(mut parts: Vec<JobSpec>) -> Result<JobSpec, Refused> {
    if parts.len() < 2 {
        return Ok(parts.pop().unwrap_or_default());
    }
    let mut spec = parts.first().cloned().unwrap_or_default();
    for (offset, part) in parts.into_iter().enumerate() {
        for (what, own, first, advice) in [
            ("role", &part.role, &spec.role, "account or partition"),
            ("QOS", &part.qos, &spec.qos, "QOS"),
        ] {
            if own != first {
                let detail = format!(
                    "a heterogeneous job has one {what}, but component 0 has '{first:.128}' and \
                     component {offset} has '{own:.128}'; give all the same {advice}"
                );
                return Err(Refused::field(FIELD, detail));
            }
        }
        let limits = [spec.time_limit_ms, part.time_limit_ms].into_iter();
        spec.time_limit_ms = limits.filter(|it| *it > 0).min().unwrap_or(0);
        spec.priority = spec.priority.min(part.priority);
        if part.ends.is_some_and(|it| it.no_requeue) {
            spec.ends.get_or_insert_default().no_requeue = true;
        }
        if part.conditions.is_some_and(|it| it.held) {
            spec.conditions.get_or_insert_default().held = true;
        }
        if let Some(own) = part.decisions {
            let all = spec.decisions.get_or_insert_default();
            all.held |= own.held;
            all.priority |= own.priority;
        }
        let name = Some(part.full_name).filter(|it| *it != spec.full_name);
        spec.components.push(JobComponent {
            request: part.slurm,
            constraints: part.constraints,
            shape: part.shape,
            name: name.unwrap_or_default(),
        });
    }
    Ok(spec)
}

/// A component to plan.
pub(crate) struct Component<'a> {
    request: Request,
    rules: Option<JobRules<'a>>,
    /// The first component that may use the same nodes. They can share claims.
    class: usize,
}

/// The components of a job, each confined to its partition.
pub(crate) struct Components<'a> {
    all: Vec<Component<'a>>,
    /// The rules for the job's total, whatever the partitions.
    common: Option<JobRules<'a>>,
}

impl<'a> Components<'a> {
    pub(crate) fn new(common: Option<JobRules<'a>>) -> Self {
        let all = Vec::new();
        Self { all, common }
    }

    /// Adds a request that is restricted to `rules`.
    pub(crate) fn push(&mut self, mut request: Request, rules: Option<JobRules<'a>>) {
        request.is_component = true;
        let is_alike = |it: &Component<'_>| it.request.is_interchangeable_with(&request);
        let class = self.all.iter().position(is_alike);
        self.all.push(Component {
            class: class.unwrap_or(self.all.len()),
            request,
            rules,
        });
    }

    /// Plans the components on distinct nodes. One that finds none chooses first in the next try.
    pub(crate) fn plan(&self, nodes: &[Node], basis: Basis) -> Result<Layout, NoLayout> {
        let mut order: Vec<(usize, &Component<'_>)> = self.all.iter().enumerate().collect();
        for _ in 0..MAX_ORDERS {
            let (mut parts, mut taken) = (Vec::new(), BTreeSet::new());
            for (at, (offset, component)) in order.iter().enumerate() {
                let mut request = component.request.clone();
                request.taken.clone_from(&taken);
                match request.plan(component.rules.as_ref(), nodes, basis) {
                    Ok(layout) => {
                        taken.extend(layout.groups.iter().flat_map(|it| it.nodes.clone()));
                        parts.push((*offset, layout));
                    }
                    Err(why) if at == 0 => return Err(why),
                    Err(_) => break,
                }
            }
            if parts.len() < order.len() {
                let failed = order.remove(parts.len());
                order.insert(0, failed);
                continue;
            }
            parts.sort_by_key(|it| it.0);
            let parts: Vec<Layout> = parts.into_iter().map(|it| it.1).collect();
            self.check_sizes(&parts)?;
            let requests = self.all.iter().map(|it| (&it.request, it.class));
            let spare = nodes.iter().filter(|it| !taken.contains(&it.name));
            return Layout::join(parts, &requests.collect::<Vec<_>>(), spare).ok_or(None);
        }
        Err(None)
    }

    /// Checks the total in each partition, and that of the whole job.
    fn check_sizes(&self, parts: &[Layout]) -> Result<(), Violation> {
        for rules in self.all.iter().filter_map(|it| it.rules.as_ref()) {
            let is_there = |it: &Component<'_>| {
                (it.rules.as_ref()).is_some_and(|it| it.partition == rules.partition)
            };
            let there = self.all.iter().zip(parts).filter(|it| is_there(it.0));
            rules.check_size(&size_of(there.flat_map(|it| &it.1.groups)))?;
        }
        let total = size_of(parts.iter().flat_map(|it| &it.groups));
        (self.common.iter()).try_for_each(|it| it.check_size(&total))
    }
}

impl Job {
    pub(crate) fn is_heterogeneous(&self) -> bool {
        !self.spec.components.is_empty()
    }

    /// Each component as a job, for reading only. Empty unless the job is heterogeneous.
    pub(crate) fn components(&self) -> Vec<Self> {
        if !self.is_heterogeneous() {
            return Vec::new();
        }
        let mut template = self.clone();
        let specs = split(std::mem::take(&mut template.spec));
        let components = (0..).zip(specs).map(|(offset, spec)| {
            let mut job = template.clone();
            (job.spec, job.component) = (spec, Some(offset));
            job
        });
        components.collect()
    }
}
