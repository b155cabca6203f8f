//! Claims: what a framework wants, built up in words.
//!
//! A claim is plain data until it is declared with [`crate::Session::want`]; only then are texts
//! checked and is a role filled in. Integers only: thousandths of a CPU, bytes, counts.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mete_model::device::WHOLE;
use mete_model::quota::{Band, CountedName};
use mete_model::{
    Align, Bytes, ClaimId, ClaimTerms, ClassPath, DeviceWant, Layout, Level, MilliCpu, RolePath,
    Sets, Shape, Span, Terms,
};

use crate::error::{Error, Result};

/// What one task needs, and how many of it.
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
    /// Constraints as they were written; read when the claim is declared.
    written: Vec<(Kind, String)>,
}

/// What a constraint is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Where,
    Tolerates,
    Together,
    Spread,
    Set,
}

impl Default for Claim {
    fn default() -> Self {
        Self::new()
    }
}

impl Claim {
    /// One task that needs nothing yet.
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
            written: Vec::new(),
        }
    }

    /// A task that needs so many CPUs, shared with others.
    #[must_use]
    pub fn cpus(count: u32) -> Self {
        Self::cpu_milli(u64::from(count).saturating_mul(1000))
    }

    /// A task that needs so many thousandths of a CPU.
    #[must_use]
    pub fn cpu_milli(milli: u64) -> Self {
        let mut claim = Self::new();
        claim.shape.cpu = MilliCpu(milli);
        claim
    }

    /// A task of this shape.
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

    /// Exclusive logical CPUs for each task, by name in the offer; shared CPU is left out.
    #[must_use]
    pub fn cores(mut self, count: u32) -> Self {
        self.shape.cores = count;
        self.shape.cpu = MilliCpu::ZERO;
        self
    }

    /// Makes the CPUs asked for exclusive; a part of a CPU counts as a whole one.
    #[must_use]
    pub fn pinned(self) -> Self {
        let cores = u32::try_from(self.shape.cpu.0.div_ceil(1000)).unwrap_or(u32::MAX);
        self.cores(cores)
    }

    /// How cores, memory, pages and devices of one task shall lie on its machine.
    #[must_use]
    pub fn layout(mut self, layout: Layout) -> Self {
        self.shape.layout = layout;
        self
    }

    /// All that a task gets in one place of its machine, or it waits: `Level::Numa` for cores,
    /// memory and devices of one NUMA node.
    #[must_use]
    pub fn aligned(mut self, level: Level) -> Self {
        let required = true;
        self.shape.layout.align = Some(Align { level, required });
        self
    }

    /// Huge pages of a size for each task, beside its memory.
    #[must_use]
    pub fn huge_pages(mut self, size: Bytes, count: u64) -> Self {
        self.shape.pages.add(&[(size, count)].into_iter().collect());
        self
    }

    /// So many whole devices of a class, or of any class below it.
    #[must_use]
    pub fn device(mut self, class: &str, count: u32) -> Self {
        self.devices.push((class.to_owned(), count, WHOLE));
        self
    }

    /// Thousandths of one device of a class.
    #[must_use]
    pub fn device_milli(mut self, class: &str, milli: u32) -> Self {
        self.devices.push((class.to_owned(), 1, milli));
        self
    }

    /// So many whole GPUs of any model.
    #[must_use]
    pub fn gpus(self, count: u32) -> Self {
        self.device("gpu", count)
    }

    /// Narrows the class named last: `gpus(1).model("a100")` asks for `gpu/a100`.
    #[must_use]
    pub fn model(mut self, model: &str) -> Self {
        if let Some((class, ..)) = self.devices.last_mut() {
            *class = format!("{class}/{model}");
        }
        self
    }

    /// So many floating licences for each task, or pieces of whatever else is counted at the root
    /// of the role tree. They are on no node: they come with each offer.
    #[must_use]
    pub fn licences(mut self, name: &str, count: u32) -> Self {
        self.licences.push((name.to_owned(), count));
        self
    }

    /// How many tasks in all. Launches count against it for ever: raise it to ask for more.
    #[must_use]
    pub fn count(mut self, count: u32) -> Self {
        self.count = count;
        self
    }

    /// The role that is charged; needed only where the framework holds several.
    #[must_use]
    pub fn role(mut self, role: &str) -> Self {
        self.role = Some(role.to_owned());
        self
    }

    /// Order inside the role, higher first.
    #[must_use]
    pub fn priority(mut self, priority: i32) -> Self {
        self.priority = priority;
        self
    }

    /// A label that is shown and searched, never interpreted.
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

    /// So many tasks start together or not at all: their offers come as one bundle, and go out in
    /// one accept. What [`Claim::count`] has above that starts when there is room.
    #[must_use]
    pub fn together(mut self, min: u32) -> Self {
        self.terms.min = min.max(1);
        self.count = self.count.max(min);
        self
    }

    /// It is one set of a super-gang, such as a driver and its workers: `needed` of these claims
    /// reach what starts [together](Claim::together) in one bundle, or none starts. Each of them
    /// says the same, and names itself too. Launch in the slots of all in one turn.
    #[must_use]
    pub fn set_of(mut self, claims: &[&str], needed: u32) -> Self {
        self.terms.sets = Some(Sets {
            claims: BTreeSet::new(),
            needed,
        });
        self.written
            .extend(claims.iter().map(|id| (Kind::Set, (*id).to_owned())));
        self
    }

    /// Its tasks make do with so little of their [expected runtime](Claim::expected_runtime) where
    /// they start earlier by that. [`Slot::longest`](crate::Slot::longest) then says how much they
    /// get.
    #[must_use]
    pub fn shortest(mut self, time: Duration) -> Self {
        self.terms.shortest = Some(crate::wire::span(time));
        self
    }

    /// The tasks are made ready and wait until so many are as start together: then all begin at
    /// once. For tasks that talk to each other from their first moment on.
    #[must_use]
    pub fn at_once(mut self) -> Self {
        self.terms.barrier = true;
        self
    }

    /// Only on nodes and devices that pass: `gpu=a100`, `zone!=b`, `dev/gpu:memory_gib>=40`,
    /// several joined by commas.
    #[must_use]
    pub fn only_where(mut self, tests: &str) -> Self {
        self.written.push((Kind::Where, tests.to_owned()));
        self
    }

    /// Also on nodes with this taint: `NAME`, `NAME=VALUE`, or `*` for every one.
    #[must_use]
    pub fn tolerate(mut self, taint: &str) -> Self {
        self.written.push((Kind::Tolerates, taint.to_owned()));
        self
    }

    /// All tasks where this label of the nodes has one value: `rack`; `rack?` if they rather run
    /// apart than wait.
    #[must_use]
    pub fn in_one(mut self, label: &str) -> Self {
        self.written.push((Kind::Together, label.to_owned()));
        self
    }

    /// Tasks spread over the values of a label: `zone` evenly, `node:2` two on each at the most.
    #[must_use]
    pub fn spread(mut self, over: &str) -> Self {
        self.written.push((Kind::Spread, over.to_owned()));
        self
    }

    /// How urgent it is in the whole cluster; at most what its role may use.
    #[must_use]
    pub fn band(mut self, band: Band) -> Self {
        self.terms.band = band;
        self
    }

    /// How long a task needs to stop or to write a checkpoint.
    #[must_use]
    pub fn stop_time(mut self, time: Duration) -> Self {
        self.terms.stop_time = Some(crate::wire::span(time));
        self
    }

    /// Waiting time after which capacity is kept for it, instead of the role's. Later claims of the
    /// role may then have to wait until it has started, if they would still run at that time.
    #[must_use]
    pub fn reserve_after(mut self, time: Duration) -> Self {
        self.terms.reserve_after = Some(crate::wire::span(time));
        self
    }

    /// What is kept for it before the `starve_after` of its role is kept from that role alone.
    #[must_use]
    pub fn reserve_in_role(mut self) -> Self {
        self.terms.reserve_in_role = true;
        self
    }

    /// Its tasks start only on what the role owns, and are not taken back by quota.
    #[must_use]
    pub fn no_reclaim(mut self) -> Self {
        self.terms.no_reclaim = true;
        self
    }

    fn terms(&self) -> Result<Terms> {
        let mut terms = self.terms.clone();
        let constraints = &mut terms.constraints;
        for (kind, text) in &self.written {
            match kind {
                Kind::Where => constraints.add(text)?,
                Kind::Tolerates => constraints.tolerates.push(text.parse()?),
                Kind::Together => constraints.together.push(text.parse()?),
                Kind::Spread => constraints.spread = Some(text.parse()?),
                Kind::Set => {
                    if let Some(sets) = &mut terms.sets {
                        sets.claims.insert(ClaimId::new(text)?);
                    }
                }
            }
        }
        Ok(Terms::from(terms))
    }

    /// The shape of one task.
    ///
    /// # Errors
    /// [`Error::Invalid`] with every device class or share that is not permitted.
    pub fn shape(&self) -> Result<Shape> {
        let mut shape = self.shape.clone();
        for (class, count, milli) in &self.devices {
            let permitted = *count >= 1 && (1..=WHOLE).contains(milli);
            if !permitted || (*milli < WHOLE && *count != 1) {
                return Err(Error::field(
                    format!("devices[{class}]"),
                    format!(
                        "{count} × {milli} thousandths; permitted: 1 or more whole devices, or 1 \
                         to 999 thousandths of one"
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
            return Err(Error::field(field, "is asked for twice; each class once"));
        }
        Ok(shape)
    }

    /// The claim as the broker knows it.
    ///
    /// # Errors
    /// [`Error::Invalid`] for texts that are not permitted, or when the role is neither said nor
    /// clear.
    pub(crate) fn build(&self, id: &str, roles: &[RolePath]) -> Result<mete_model::Claim> {
        let role = match (&self.role, roles) {
            (Some(role), _) => RolePath::new(role)?,
            (None, [only]) => only.clone(),
            (None, _) => {
                let fault = format!(
                    "must be said: the framework holds {} roles, not one",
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
            expected_runtime: self.expected_runtime.map(crate::wire::span),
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
            written: Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_claim_reads_as_it_is_spoken() {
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
    fn terms_are_read_when_the_claim_is_declared() {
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
    fn what_cannot_be_meant_is_refused_before_it_is_sent() {
        let refused = |claim: Claim| claim.shape().expect_err("must be refused").to_string();
        assert!(refused(Claim::new().device("g p u", 1)).contains("device class"));
        assert!(refused(Claim::new().device("gpu", 0)).contains("permitted"));
        assert!(refused(Claim::new().device_milli("gpu", 1001)).contains("permitted"));
        assert!(refused(Claim::new().gpus(1).gpus(2)).contains("twice"));
        let error = Claim::cpus(1).build("a", &[]).expect_err("no role");
        assert!(error.to_string().contains("role"), "{error}");
    }
}
