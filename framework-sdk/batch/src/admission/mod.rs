//! Admits a job under the site policy: selects its partitions and QOS, fills in defaults, and checks
//! every rule. It is pure, and the same for all clients, for changes and for simulations.
//!
//! Partitions are tried in the order of preference. The first that admits the job supplies most
//! [`defaults`], and each further one must accept the job without making it unfit for the earlier ones.

mod components;
mod defaults;
mod resources;
mod waiver;
mod whole_nodes;

use std::cmp::Reverse;
use std::collections::BTreeMap;

use mete_jobs::amounts;
use mete_jobs::array::Array;
use mete_proto::batch::v1::{JobSpec, RequestedSize};
use mete_proto::convert::{At, read_band, whole};
use mete_sdk::model::policy::{
    JobRules, JobSize, Key, Policy, Rules, Scope, ScopeKind, Submission, Violation,
};
use mete_sdk::model::quota::Charge;
use mete_sdk::model::{RolePath, Span};

pub(crate) use self::waiver::{Waived, Waiver};
use crate::allocation;
use crate::allocation::inventory::Node;
use crate::allocation::layout::Layout;
use crate::allocation::takes_whole_nodes;
use crate::launch::demand;
use crate::refused::Refused;

/// Each partition in a job's list has claims of its own, or takes a request to the masters.
const MAX_PARTITIONS: usize = 64;

/// What a job is admitted against.
#[derive(Clone, Copy)]
pub(crate) struct Admission<'a> {
    pub policy: &'a Policy,
    /// The Unix groups of the job's user.
    pub groups: &'a [String],
    /// Sorted by name; empty if the cluster has none yet.
    pub nodes: &'a [Node],
    pub waived: Waived<'a>,
    /// Checks the `queued` caps for a job with so many elements.
    pub check_queued: &'a dyn Fn(&JobRules<'_>, &JobSpec, u64) -> Result<(), Violation>,
}

/// A job as the partitions so far have admitted it.
#[derive(Clone)]
struct Draft {
    spec: JobSpec,
    partitions: Vec<String>,
    /// For each of them, a Slurm job's layout on the whole partition.
    layouts: Vec<Option<Layout>>,
    /// How many of them give whole nodes.
    whole: usize,
    /// A job without a Slurm request has grown to a whole node.
    is_widened: bool,
    /// Such a job has got more CPUs for its memory.
    is_raised: bool,
    /// The limit in each of them, if the job states none.
    default_times: Option<BTreeMap<String, u64>>,
    notes: Vec<String>,
}

/// The number of a job's elements, and the highest index of an array.
#[derive(Clone, Copy)]
struct Extent {
    elements: u64,
    last_index: u32,
}

impl Extent {
    /// The queue reports an invalid array.
    fn of(spec: &JobSpec) -> Self {
        let indices = spec
            .array
            .parse()
            .map_or(Vec::new(), |it: Array| it.indices);
        let is_array = !spec.gang && spec.session.is_none();
        Self {
            elements: indices.len().max(1) as u64,
            last_index: indices.last().filter(|_| is_array).map_or(0, |it| *it),
        }
    }
}

/// Sets a job's partitions and QOS in both places that hold them.
pub(crate) fn set_names(spec: &mut JobSpec, partition: Option<&str>, qos: Option<&str>) {
    if let Some(partition) = partition {
        partition.clone_into(&mut spec.partition);
    }
    if let Some(qos) = qos {
        qos.clone_into(&mut spec.qos);
    }
    if let Some(slurm) = &mut spec.slurm {
        slurm.partition.clone_from(&spec.partition);
        slurm.qos.clone_from(&spec.qos);
    }
}

/// Takes the partitions and QOS from the Slurm request, unless the job itself names them.
pub(crate) fn merge_names(spec: &mut JobSpec) -> Result<(), Refused> {
    let slurm = spec.slurm.as_ref();
    let partition = slurm.filter(|_| spec.partition.is_empty());
    let partition = partition.map(|it| it.partition.clone());
    let qos = slurm
        .filter(|_| spec.qos.is_empty())
        .map(|it| it.qos.clone());
    set_names(spec, partition.as_deref(), qos.as_deref());
    if spec.partition.split(',').count() > MAX_PARTITIONS {
        let detail = format!("a job may name at most {MAX_PARTITIONS} partitions");
        return Err(Refused::field("spec.partition", detail));
    }
    Ok(())
}

/// The names in a list, by priority and then in the order given, each once.
fn by_preference<'a>(policy: &Policy, list: &'a str) -> Vec<&'a str> {
    let mut names: Vec<&str> = Vec::new();
    for name in list.split(',').filter(|it| !it.is_empty()) {
        if !names.contains(&name) {
            names.push(name);
        }
    }
    names.sort_by_key(|name| {
        let rules = policy.get(ScopeKind::Partition, name);
        Reverse(
            [Key::Tier, Key::Priority].map(|key| rules.and_then(|it| it.number(key)).unwrap_or(0)),
        )
    });
    names
}

/// The partition that a job prefers, as far as that is known without its role.
pub(crate) fn preferred_partition<'a>(policy: &'a Policy, spec: &'a JobSpec) -> &'a str {
    let default = || {
        let tables = [(ScopeKind::User, &*spec.user), (ScopeKind::Cluster, "")];
        let mut tables = tables.iter().filter_map(|it| policy.get(it.0, it.1));
        tables.find_map(|it| it.name(Key::DefaultPartition))
    };
    let named = by_preference(policy, &spec.partition).first().copied();
    named.or_else(default).unwrap_or_default()
}

/// The policy's role for a job that names neither a role nor an account.
pub(crate) fn default_role(policy: &Policy, spec: &JobSpec) -> Option<RolePath> {
    policy.default_role(&spec.user, preferred_partition(policy, spec))
}

/// Refuses a partition or QOS that is unknown, or missing if `name` is empty.
fn unknown(policy: &Policy, kind: ScopeKind, name: &str) -> Refused {
    const SHOWN: usize = 20;
    let (rule, noun) = if kind == ScopeKind::Qos {
        ("qos", "QOS")
    } else {
        ("partition", "partition")
    };
    let mut known: Vec<&str> = policy.of_kind(kind).map(|it| &*it.0.name).collect();
    if known.len() > SHOWN {
        known.splice(SHOWN.., ["…"]);
    }
    let fault = match name {
        "" => format!("the job names no {noun}, and there is no default"),
        name => format!("{noun} '{name:.128}' does not exist"),
    };
    let detail = format!("{fault}; choose one of {}", known.join(", "));
    Refused::policy(&Scope::new(kind, name), rule, detail)
}

impl<'a> Admission<'a> {
    /// Completes and checks a job that has its user and role, and returns notes for the user. A
    /// refusal leaves the job incomplete.
    pub(crate) fn admit(&self, spec: &mut JobSpec) -> Result<Vec<String>, Refused> {
        if !spec.components.is_empty() {
            return self.admit_components(spec);
        }
        merge_names(spec)?;
        amounts::remove_defaults(spec);
        allocation::check_request(spec, self.nodes)?;
        let role = RolePath::new(&spec.role)
            .map_err(|fault| Refused::field("spec.role", fault.to_string()))?;
        if !spec.in_session.is_empty() {
            return self.admit_tasks(spec, &role).map(|()| Vec::new());
        }
        let extent = Extent::of(spec);
        let (mut admitted, mut refusals) = (None, Vec::new());
        let partitions = self.partitions(spec, &role)?;
        let cluster = self.policy.tables.get(&Scope::CLUSTER);
        let needs_all = cluster.and_then(|it| it.flag(Key::RequireAllPartitions)) == Some(true);
        for name in &partitions {
            let mut draft = admitted.clone().unwrap_or_else(|| Draft::new(spec.clone()));
            match self.add_partition(&mut draft, spec, name, &role, extent) {
                Ok(()) => admitted = Some(draft),
                Err(refused) if needs_all => {
                    return Err(refused);
                }
                Err(refused) => refusals.push((name, refused)),
            }
        }
        let Some(mut draft) = admitted else {
            let first = refusals.into_iter().next().map(|it| it.1);
            return Err(first.unwrap_or_else(|| unknown(self.policy, ScopeKind::Partition, "")));
        };
        let left_out = refusals.iter();
        let left_out =
            left_out.map(|(name, why)| format!("partition '{name}' is left out: {}", why.detail));
        draft.notes.extend(left_out);
        if draft.partitions.len() > 1 {
            let rules = draft
                .partitions
                .iter()
                .map(|it| self.rules(&draft.spec, &role, it));
            draft
                .notes
                .extend(defaults::notes(spec, &Vec::from_iter(rules)));
        }
        self.finish(&mut draft)?;
        draft.spec.requested_size = (draft.is_widened || draft.is_raised).then(|| {
            Box::new(RequestedSize {
                shape: spec.shape.take(),
                constraints: spec.constraints.take(),
                default_cpus: spec.default_cpus,
            })
        });
        *spec = draft.spec;
        Ok(draft.notes)
    }

    /// A session's tasks run in its executors, whose time and size are checked.
    fn admit_tasks(&self, spec: &JobSpec, role: &RolePath) -> Result<(), Refused> {
        if self.policy.is_empty() {
            return Ok(());
        }
        let extent = Extent::of(spec);
        for partition in spec.partition.split(',') {
            let rules = self.rules(spec, role, partition);
            self.waived
                .access
                .check(&rules, |it| it.check_access(self.groups))?;
            self.check_extent(&rules, spec, extent)?;
        }
        Ok(())
    }

    fn rules<'b>(&self, spec: &'b JobSpec, role: &'b RolePath, partition: &'b str) -> JobRules<'b>
    where
        'a: 'b,
    {
        self.policy.rules_for(Submission {
            user: &spec.user,
            role,
            partition,
            qos: &spec.qos,
        })
    }

    /// The partitions to try, or one empty name if the policy has none.
    fn partitions(&self, spec: &JobSpec, role: &RolePath) -> Result<Vec<String>, Refused> {
        let kind = ScopeKind::Partition;
        if !self.policy.has(kind) {
            return Ok(vec![String::new()]);
        }
        let mut names = by_preference(self.policy, &spec.partition);
        if names.is_empty() {
            names.extend(
                self.rules(spec, role, "")
                    .first(Rules::name, Key::DefaultPartition),
            );
        }
        match names.iter().find(|it| self.policy.get(kind, it).is_none()) {
            Some(name) => Err(unknown(self.policy, kind, name)),
            None => Ok(names.into_iter().map(str::to_owned).collect()),
        }
    }

    /// Adapts the job to one more partition, and checks it there.
    fn add_partition(
        &self,
        draft: &mut Draft,
        submitted: &JobSpec,
        partition: &str,
        role: &RolePath,
        extent: Extent,
    ) -> Result<(), Refused> {
        let is_first = draft.partitions.is_empty();
        if is_first {
            self.select_qos(&mut draft.spec, role, partition)?;
        }
        let (user, qos) = (draft.spec.user.clone(), draft.spec.qos.clone());
        let rules = self.policy.rules_for(Submission {
            user: &user,
            role,
            partition,
            qos: &qos,
        });
        self.waived
            .access
            .check(&rules, |it| it.check_access(self.groups))?;
        if draft.spec.no_reclaim {
            rules.check_no_reclaim()?;
        }
        check_tolerations(&rules, &draft.spec)?;
        let booking = &draft.spec.reservation;
        self.waived
            .access
            .check(&rules, |it| it.check_booking(booking))?;
        defaults::set_switches(&mut draft.spec, &rules, is_first);
        self.limit_time(draft, &rules)?;
        let has_own_amounts = |first: &String| {
            let first = self.rules(&draft.spec, role, first);
            !draft.spec.partition_amounts.is_empty()
                || !resources::differing_defaults(submitted, [&first, &rules]).is_empty()
        };
        if let Some(stated) = &submitted.slurm
            && draft.partitions.first().is_some_and(has_own_amounts)
        {
            resources::adapt_separately(draft, stated, &rules, self.nodes)?;
        } else {
            let before = (draft.spec.shape.clone(), draft.spec.slurm.clone());
            resources::adapt(draft, &rules, self.nodes, is_first)?;
            if (&before.0, &before.1) != (&draft.spec.shape, &draft.spec.slurm) {
                draft.layouts.clear();
            }
        }
        draft.partitions.push(partition.to_owned());
        draft.whole += usize::from(takes_whole_nodes(&rules));
        for name in draft.partitions.iter().skip(draft.layouts.len()) {
            let rules = self.rules(&draft.spec, role, name);
            draft.layouts.push(self.fit(&draft.spec, &rules, extent)?);
        }
        draft.notes.extend(band_note(&rules, &draft.spec));
        Ok(self.check_extent(&rules, &draft.spec, extent)?)
    }

    fn select_qos(
        &self,
        spec: &mut JobSpec,
        role: &RolePath,
        partition: &str,
    ) -> Result<(), Refused> {
        let kind = ScopeKind::Qos;
        if spec.qos.is_empty() {
            let rules = self.rules(spec, role, partition);
            let default = rules.first(Rules::name, Key::DefaultQos);
            spec.qos = default.unwrap_or_default().to_owned();
        } else if self.policy.has(kind) && self.policy.get(kind, &spec.qos).is_none() {
            return Err(unknown(self.policy, kind, &spec.qos));
        }
        Ok(())
    }

    /// Fills in the default limit, and lowers one that the job's minimum lets shrink to the maximum.
    fn limit_time(&self, draft: &mut Draft, rules: &JobRules<'_>) -> Result<(), Violation> {
        let spec = &mut draft.spec;
        let min = spec.time_min_ms;
        if let Some(times) = &mut draft.default_times {
            spec.time_limit_ms = rules.default_time().map_or(0, |it| it.0.max(min));
            times.insert(rules.partition.to_owned(), spec.time_limit_ms);
        }
        if let Some(Span(max)) = rules.max_time()
            && !(1..=max).contains(&spec.time_limit_ms)
            && (1..=max).contains(&min)
        {
            spec.time_limit_ms = max;
        }
        let limit = (spec.time_limit_ms > 0).then_some(Span(spec.time_limit_ms));
        self.waived.max_time.check(rules, |it| it.check_time(limit))
    }

    /// Checks the job's size. A Slurm job also gets its layout, unless it waits for nodes.
    fn fit(
        &self,
        spec: &JobSpec,
        rules: &JobRules<'_>,
        extent: Extent,
    ) -> Result<Option<Layout>, Refused> {
        if spec.slurm.is_some() {
            return allocation::fit(
                &allocation::spec_in(spec, rules.partition),
                rules,
                self.nodes,
            );
        }
        check_shape(spec, rules, extent.elements)?;
        whole_nodes::check(spec, rules, self.nodes)?;
        Ok(None)
    }

    fn check_extent(
        &self,
        rules: &JobRules<'_>,
        spec: &JobSpec,
        extent: Extent,
    ) -> Result<(), Violation> {
        let (key, last) = (Key::MaxArrayIndex, extent.last_index);
        if let Some((max, scope)) = rules.lowest(Rules::number, key)
            && i64::from(last) > i64::from(max)
        {
            let fault = format!("allows array indices up to {max}, but the job has index {last}");
            return Err(Violation::new(scope, key, &fault));
        }
        (self.check_queued)(rules, spec, extent.elements)
    }

    /// Writes the admitted partitions into the job, and a Slurm job's shape.
    fn finish(&self, draft: &mut Draft) -> Result<(), Refused> {
        let Draft { spec, notes, .. } = draft;
        let has_partitions = self.policy.has(ScopeKind::Partition);
        let names = has_partitions.then(|| draft.partitions.join(","));
        set_names(spec, names.as_deref(), None);
        spec.default_cpus = false;
        if let Some(times) = draft.default_times.take() {
            defaults::set_times(spec, times);
        }
        if !has_partitions && !spec.partition.is_empty() && spec.slurm.is_none() {
            let name = &spec.partition;
            notes.push(format!(
                "the site has no partitions, so '{name:.128}' is only recorded"
            ));
        }
        if let Some(slurm) = &mut spec.slurm {
            slurm.exclusive |= draft.whole == draft.partitions.len();
        }
        allocation::set_shape(spec, &draft.layouts, draft.whole > 0)
    }
}

impl Draft {
    fn new(spec: JobSpec) -> Self {
        let is_decided = spec.decisions.is_some_and(|it| it.time_limit);
        // `sbatch --time=UNLIMITED` records the option.
        let is_stated = spec.slurm.iter().any(|it| it.recorded.contains_key("time"));
        let is_open = spec.time_limit_ms == 0 || !spec.partition_time_limits_ms.is_empty();
        Self {
            default_times: (is_open && !is_decided && !is_stated).then(BTreeMap::new),
            spec,
            partitions: Vec::new(),
            layouts: Vec::new(),
            whole: 0,
            is_widened: false,
            is_raised: false,
            notes: Vec::new(),
        }
    }
}

/// The queue reports an invalid toleration.
fn check_tolerations(rules: &JobRules<'_>, spec: &JobSpec) -> Result<(), Violation> {
    let wanted = spec.constraints.iter().flat_map(|it| &it.tolerates);
    let wanted: Vec<_> = wanted.filter_map(|it| it.parse().ok()).collect();
    rules.check_tolerations(&wanted)
}

/// Checks the size of a job without a Slurm request. An elastic gang may stay below a cap, but its
/// maximum must be allowed.
fn check_shape(spec: &JobSpec, rules: &JobRules<'_>, elements: u64) -> Result<(), Refused> {
    let task = Charge::of_shape(&demand::shape(spec)?);
    let max = if spec.gang { elements } else { 1 };
    let min = Some(u64::from(spec.gang_min)).filter(|it| (1..max).contains(it));
    rules.check_size(&JobSize::of_tasks(&task, min.unwrap_or(max)))?;
    match min.map(|_| rules.check_size(&JobSize::of_tasks(&task, max))) {
        Some(Err(violation)) if violation.key == Key::MaxJob => Err(violation.into()),
        Some(_) | None => Ok(()),
    }
}

fn band_note(rules: &JobRules<'_>, spec: &JobSpec) -> Option<String> {
    let wanted = whole(|faults| read_band(spec.band, At::root("band"), faults)).ok()??;
    let band = rules.band(Some(wanted)).filter(|it| *it < wanted)?;
    let (band, wanted) = (band.as_str(), wanted.as_str());
    Some(match rules.partition {
        "" => format!("the site policy lowers the job's band from {wanted} to {band}"),
        name => format!("in partition '{name}', the job's band is {band} instead of {wanted}"),
    })
}
