//! The builder for claims, which declare a framework's demand.
//!
//! A claim is plain data. Its strings are validated and its default role is set only when it is
//! declared with [`crate::Session::want`]. All amounts are integers: milli-CPUs, bytes or counts.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mete_model::ClaimTerms;
use mete_model::constraints::DevicePredicate;
use mete_model::device::WHOLE;
use mete_model::quota::{Band, CountedName};
use mete_model::{
    Align, Bytes, ClaimId, ClassPath, DeviceWant, Layout, Level, MilliCpu, RolePath, Sets, Shape,
    Span, Terms,
};

use crate::error::{Error, Result};

/// A resource request: the shape of one task, the number of tasks and their placement constraints.
///
/// ```
/// use mete_sdk::Claim;
/// let claim = Claim::cpus(8).memory_gib(32).gpus(1).model("a100").count(10);
/// assert!(claim.shape().is_ok());
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claim {
    role: Option<String>,
    shape: Shape,
    devices: Vec<(String, u32, u32)>,
    licences: Vec<(String, u32)>,
    count: u32,
    priority: i32,
    labels: BTreeMap<String, String>,
    expected_runtime: Option<Duration>,
    terms: ClaimTerms,
    /// Unparsed constraints. They are parsed when the claim is declared.
    raw_constraints: Vec<(Kind, String)>,
}

/// The kind of an unparsed constraint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Where,
    Tolerates,
    Together,
    Spread,
    Set,
    GpuModels,
    GpuMemory(Bytes),
}

impl Default for Claim {
    fn default() -> Self {
        Self::new()
    }
}

impl Claim {
    /// Creates a claim for one task with no resources.
    #[must_use]
    pub fn new() -> Self {
        Self {
            role: None,
            shape: Shape::default(),
            devices: Vec::new(),
            licences: Vec::new(),
            count: 1,
            priority: 0,
            labels: BTreeMap::new(),
            expected_runtime: None,
            terms: ClaimTerms::default(),
            raw_constraints: Vec::new(),
        }
    }

    /// Creates a claim for one task with `count` shared CPUs.
    #[must_use]
    pub fn cpus(count: u32) -> Self {
        Self::cpu_milli(u64::from(count).saturating_mul(1000))
    }

    /// Creates a claim for one task with `milli` thousandths of a CPU.
    #[must_use]
    pub fn cpu_milli(milli: u64) -> Self {
        let mut claim = Self::new();
        claim.shape.cpu = MilliCpu(milli);
        claim
    }

    /// Creates a claim for one task of this shape.
    #[must_use]
    pub fn from_shape(shape: Shape) -> Self {
        Self {
            shape,
            ..Self::new()
        }
    }

    /// Bytes of memory for each task.
    #[must_use]
    pub fn memory(mut self, bytes: Bytes) -> Self {
        self.shape.memory = bytes;
        self
    }

    /// MiB of memory for each task.
    #[must_use]
    pub fn memory_mib(self, mib: u64) -> Self {
        self.memory(Bytes(mib.saturating_mul(1 << 20)))
    }

    /// GiB of memory for each task.
    #[must_use]
    pub fn memory_gib(self, gib: u64) -> Self {
        self.memory(Bytes(gib.saturating_mul(1 << 30)))
    }

    /// Bytes of disk for each task.
    #[must_use]
    pub fn disk(mut self, bytes: Bytes) -> Self {
        self.shape.disk = bytes;
        self
    }

    /// Requests exclusive logical CPUs per task instead of shared CPU. The offer names them.
    #[must_use]
    pub fn cores(mut self, count: u32) -> Self {
        self.shape.cores = count;
        self.shape.cpu = MilliCpu::ZERO;
        self
    }

    /// Converts the requested shared CPU to exclusive cores, rounding up.
    #[must_use]
    pub fn pinned(self) -> Self {
        let cores = u32::try_from(self.shape.cpu.0.div_ceil(1000)).unwrap_or(u32::MAX);
        self.cores(cores)
    }

    /// Sets the topology layout of a task's cores, memory, huge pages and devices on its node.
    #[must_use]
    pub fn layout(mut self, layout: Layout) -> Self {
        self.shape.layout = layout;
        self
    }

    /// Requires a task's resources to share one topology domain; the task waits until they can.
    /// `Level::Numa` takes cores, memory and devices from one NUMA node.
    #[must_use]
    pub fn aligned(mut self, level: Level) -> Self {
        let required = true;
        self.shape.layout.align = Some(Align { level, required });
        self
    }

    /// Requests `count` huge pages of this size per task, in addition to its memory.
    #[must_use]
    pub fn huge_pages(mut self, size: Bytes, count: u64) -> Self {
        self.shape.pages.add(&[(size, count)].into_iter().collect());
        self
    }

    /// Requests `count` network ports per task, which the master picks. They are in the slot's
    /// `resources.ports()`, and in the task's `METE_PORT` and `METE_PORTS`.
    #[must_use]
    pub fn ports(mut self, count: u16) -> Self {
        let fixed = self.shape.ports().fixed.clone();
        self.shape = self.shape.with_ports(count, fixed);
        self
    }

    /// Also requests this port, so each task runs on a different node that offers it.
    #[must_use]
    pub fn fixed_port(mut self, port: u16) -> Self {
        let want = self.shape.ports().clone();
        self.shape = self
            .shape
            .with_ports(want.count, want.fixed.iter().chain([port]).collect());
        self
    }

    /// Requests `count` whole devices of a class or any of its subclasses.
    #[must_use]
    pub fn device(mut self, class: &str, count: u32) -> Self {
        self.devices.push((class.to_owned(), count, WHOLE));
        self
    }

    /// Requests a share of one device of a class, in thousandths.
    #[must_use]
    pub fn device_milli(mut self, class: &str, milli: u32) -> Self {
        self.devices.push((class.to_owned(), 1, milli));
        self
    }

    /// Requests `count` whole GPUs of any model.
    #[must_use]
    pub fn gpus(self, count: u32) -> Self {
        self.device("gpu", count)
    }

    /// Narrows the last device class added: `gpus(1).model("a100")` requests `gpu/a100`.
    #[must_use]
    pub fn model(mut self, model: &str) -> Self {
        if let Some((class, ..)) = self.devices.last_mut() {
            *class = format!("{class}/{model}");
        }
        self
    }

    /// Accepts only GPUs of these models: `gpus(2).gpu_models(["v100", "t4"])`. To draw on a
    /// guarantee for one model, use [`Claim::model`] instead.
    #[must_use]
    pub fn gpu_models(mut self, models: impl IntoIterator<Item = impl Into<String>>) -> Self {
        let models: Vec<String> = models.into_iter().map(Into::into).collect();
        self.raw_constraints
            .push((Kind::GpuModels, models.join(",")));
        self
    }

    /// Accepts only GPUs that have at least this much memory each.
    #[must_use]
    pub fn gpu_memory(mut self, min: Bytes) -> Self {
        self.raw_constraints
            .push((Kind::GpuMemory(min), String::new()));
        self
    }

    /// Requests `count` floating licences per task, or units of any other resource counted at the
    /// root of the role tree. They belong to no node and are included in each offer.
    #[must_use]
    pub fn licences(mut self, name: &str, count: u32) -> Self {
        self.licences.push((name.to_owned(), count));
        self
    }

    /// Sets the total number of tasks. Launches count against it permanently; raise it for more.
    #[must_use]
    pub fn count(mut self, count: u32) -> Self {
        self.count = count;
        self
    }

    /// Sets the role to charge. Required only if the framework has several roles.
    #[must_use]
    pub fn role(mut self, role: &str) -> Self {
        self.role = Some(role.to_owned());
        self
    }

    /// Sets the priority within the role. Higher values go first.
    #[must_use]
    pub fn priority(mut self, priority: i32) -> Self {
        self.priority = priority;
        self
    }

    /// Adds a label for display and search. The master does not interpret it.
    #[must_use]
    pub fn label(mut self, name: &str, value: &str) -> Self {
        self.labels.insert(name.to_owned(), value.to_owned());
        self
    }

    /// How long one task is expected to run.
    #[must_use]
    pub fn expected_runtime(mut self, expected: Duration) -> Self {
        self.expected_runtime = Some(expected);
        self
    }

    /// Makes the claim a gang: `min` tasks start together or not at all, offered as one bundle and
    /// launched in one accept. Further tasks up to [`Claim::count`] start as resources allow.
    #[must_use]
    pub fn together(mut self, min: u32) -> Self {
        self.terms.min = min.max(1);
        self.count = self.count.max(min);
        self
    }

    /// Joins a gang of several claims, such as a driver and its workers. Either `needed` of
    /// `claims` get their [together](Claim::together) minimum in one bundle, or none starts. Every
    /// member passes the same arguments and lists itself. Launch all members from the same offer
    /// batch.
    #[must_use]
    pub fn set_of(mut self, claims: &[&str], needed: u32) -> Self {
        self.terms.sets = Some(Sets {
            claims: BTreeSet::new(),
            needed,
        });
        self.raw_constraints
            .extend(claims.iter().map(|id| (Kind::Set, (*id).to_owned())));
        self
    }

    /// Sets the minimum run time for backfill. Tasks accept as little as this instead of their
    /// [expected runtime](Claim::expected_runtime) if they can then start earlier.
    /// [`Slot::longest`](crate::Slot::longest) reports the time they get.
    #[must_use]
    pub fn shortest(mut self, time: Duration) -> Self {
        self.terms.shortest = Some(crate::util::span(time));
        self
    }

    /// Adds a start barrier: prepared tasks wait until the gang's minimum is ready, then all start
    /// at once. Use it for tasks that communicate as soon as they start.
    #[must_use]
    pub fn at_once(mut self) -> Self {
        self.terms.barrier = true;
        self
    }

    /// Restricts placement to nodes and devices that match comma-separated constraints, such as
    /// `gpu=a100`, `zone!=b` or `dev/gpu:memory_gib>=40`.
    #[must_use]
    pub fn only_where(mut self, tests: &str) -> Self {
        self.raw_constraints.push((Kind::Where, tests.to_owned()));
        self
    }

    /// Tolerates a node taint: `NAME`, `NAME=VALUE`, or `*` for all taints.
    #[must_use]
    pub fn tolerate(mut self, taint: &str) -> Self {
        self.raw_constraints
            .push((Kind::Tolerates, taint.to_owned()));
        self
    }

    /// Places all tasks on nodes with the same value of a label, such as `rack`. With `rack?` this
    /// is a preference: the tasks run apart instead of waiting.
    #[must_use]
    pub fn in_one(mut self, label: &str) -> Self {
        self.raw_constraints
            .push((Kind::Together, label.to_owned()));
        self
    }

    /// Lets a gang wait this long for a placement within `max` domains of the cluster's narrowest
    /// topology level.
    #[must_use]
    pub fn switches(mut self, max: u32, wait: Duration) -> Self {
        self.terms.switches = mete_model::Switches::new(max, crate::util::span(wait));
        self
    }

    /// Names the tasks' container image. Between equal nodes, they go to one that has it.
    #[must_use]
    pub fn image(mut self, image: impl Into<String>) -> Self {
        self.terms.image = Some(image.into()).filter(|it| !it.is_empty());
        self
    }

    /// Spreads tasks over a label's values: `zone` spreads evenly, `node:2` allows two per node.
    #[must_use]
    pub fn spread(mut self, over: &str) -> Self {
        self.raw_constraints.push((Kind::Spread, over.to_owned()));
        self
    }

    /// Sets the cluster-wide priority class. It must not exceed the role's `max_band`.
    #[must_use]
    pub fn band(mut self, band: Band) -> Self {
        self.terms.band = band;
        self
    }

    /// How long a task needs to stop or to write a checkpoint.
    #[must_use]
    pub fn stop_time(mut self, time: Duration) -> Self {
        self.terms.stop_time = Some(crate::util::span(time));
        self
    }

    /// Sets how long the claim waits before it gets a backfill reservation, overriding the role's
    /// `starve_after`. Later claims of the role may then wait if they would overlap its start.
    #[must_use]
    pub fn reserve_after(mut self, time: Duration) -> Self {
        self.terms.reserve_after = Some(crate::util::span(time));
        self
    }

    /// Makes the reservation bind other roles only after the `starve_after` of the claim's role.
    #[must_use]
    pub fn reserve_in_role(mut self) -> Self {
        self.terms.reserve_in_role = true;
        self
    }

    /// Starts tasks only within the role's guarantee and exempts them from preemption by quota.
    #[must_use]
    pub fn no_reclaim(mut self) -> Self {
        self.terms.no_reclaim = true;
        self
    }

    /// Runs the tasks in this partition of the site policy instead of the default one. The masters
    /// apply a partition to a person's own framework in a secure cluster.
    #[must_use]
    pub fn partition(mut self, name: impl Into<String>) -> Self {
        self.terms.job.get_or_insert_default().partition = name.into();
        self
    }

    /// The same for a QOS.
    #[must_use]
    pub fn qos(mut self, name: impl Into<String>) -> Self {
        self.terms.job.get_or_insert_default().qos = name.into();
        self
    }

    pub(crate) fn terms(&self) -> Result<Terms> {
        let mut terms = self.terms.clone();
        let constraints = &mut terms.constraints;
        for (kind, text) in &self.raw_constraints {
            match kind {
                Kind::Where => constraints.add(text)?,
                Kind::Tolerates => constraints.tolerates.push(text.parse()?),
                Kind::Together => constraints.together.push(text.parse()?),
                Kind::Spread => constraints.spread = Some(text.parse()?),
                Kind::GpuModels => constraints.devices.push(DevicePredicate::gpu_models(text)?),
                Kind::GpuMemory(min) => {
                    constraints.devices.push(DevicePredicate::gpu_memory(*min)?)
                }
                Kind::Set => {
                    if let Some(sets) = &mut terms.sets {
                        sets.claims.insert(ClaimId::new(text)?);
                    }
                }
            }
        }
        Ok(Terms::new(terms))
    }

    /// The shape of one task.
    ///
    /// # Errors
    /// [`Error::Invalid`] for the first invalid device class, device share or licence name.
    pub fn shape(&self) -> Result<Shape> {
        let mut shape = self.shape.clone();
        for (class, count, milli) in &self.devices {
            let permitted = *count >= 1 && (1..=WHOLE).contains(milli);
            if !permitted || (*milli < WHOLE && *count != 1) {
                return Err(Error::field(
                    format!("devices[{class}]"),
                    format!(
                        "invalid amount {count} × {milli}/1000; request 1 or more whole devices, \
                         or 1 to 999 thousandths of one"
                    ),
                ));
            }
            shape.devices.push(DeviceWant {
                class: ClassPath::new(class)?,
                count: *count,
                milli: *milli,
            });
        }
        for (name, count) in &self.licences {
            let each = [(CountedName::new(name)?, u64::from(*count))];
            shape.counted.add(&each.into_iter().collect());
        }
        shape.devices.sort();
        if let Some(pair) = shape
            .devices
            .windows(2)
            .find(|pair| pair[0].class == pair[1].class)
        {
            let field = format!("devices[{}]", pair[0].class);
            return Err(Error::field(
                field,
                "is requested twice; list each class once",
            ));
        }
        Ok(shape)
    }

    /// Validates the claim and converts it to the model's type.
    ///
    /// # Errors
    /// [`Error::Invalid`] for an invalid string, or if the role is unset and ambiguous.
    pub(crate) fn build(&self, id: &str, roles: &[RolePath]) -> Result<mete_model::Claim> {
        let role = match (&self.role, roles) {
            (Some(role), _) => RolePath::new(role)?,
            (None, [only]) => only.clone(),
            (None, _) => {
                let fault = format!(
                    "must be given, because the framework has {} roles",
                    roles.len()
                );
                return Err(Error::field(format!("claim {id}: role"), fault));
            }
        };
        Ok(mete_model::Claim {
            id: ClaimId::new(id)?,
            role,
            shape: self.shape()?,
            count: self.count,
            priority: self.priority,
            labels: self.labels.clone(),
            expected_runtime: self.expected_runtime.map(crate::util::span),
            terms: self.terms()?,
        })
    }
}

impl From<&mete_model::Claim> for Claim {
    fn from(claim: &mete_model::Claim) -> Self {
        Self {
            role: Some(claim.role.to_string()),
            shape: claim.shape.clone(),
            devices: Vec::new(),
            licences: Vec::new(),
            count: claim.count,
            priority: claim.priority,
            labels: claim.labels.clone(),
            expected_runtime: claim
                .expected_runtime
                .map(|Span(ms)| Duration::from_millis(ms)),
            terms: (*claim.terms).clone(),
            raw_constraints: Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn builder_sets_the_shape() {
        let claim = Claim::cpus(8).pinned().gpus(1).model("a100").memory_gib(32);
        let roles = [RolePath::new("dev").expect("a role")];
        let built = claim.build("train", &roles).expect("a good claim");
        assert_eq!(built.shape.cores, 8);
        assert_eq!(built.shape.cpu, MilliCpu::ZERO);
        assert_eq!(built.shape.devices[0].class.as_str(), "gpu/a100");
        assert_eq!(built.shape.memory, Bytes(32 << 30));
        assert_eq!(
            Claim::from(&built).build("train", &[]).expect("same"),
            built
        );
    }

    #[test]
    fn terms_are_parsed_on_build() {
        let roles = [RolePath::new("dev").expect("a role")];
        let claim = Claim::cpus(1).together(4).count(6).in_one("rack");
        let built = claim.only_where("gpu=a100,zone!=b").build("train", &roles);
        let built = built.expect("a good claim");
        assert_eq!((built.terms.min, built.count), (4, 6));
        assert_eq!(built.terms.constraints.len(), 3);
        let again = Claim::from(&built).build("train", &[]);
        assert_eq!(again.expect("same"), built);
        let bad = Claim::cpus(1).spread("zone:0").build("train", &roles);
        assert!(bad.expect_err("none at all").to_string().contains("zone:0"));
    }

    #[test]
    fn invalid_claims_fail_locally() {
        let refused = |claim: Claim| claim.shape().expect_err("must be refused").to_string();
        assert!(refused(Claim::new().device("g p u", 1)).contains("device class"));
        assert!(refused(Claim::new().device("gpu", 0)).contains("invalid amount"));
        assert!(refused(Claim::new().device_milli("gpu", 1001)).contains("invalid amount"));
        assert!(refused(Claim::new().gpus(1).gpus(2)).contains("twice"));
        let error = Claim::cpus(1).build("a", &[]).expect_err("no role");
        assert!(error.to_string().contains("role"), "{error}");
    }
}
