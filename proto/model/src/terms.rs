//! The scheduling terms of a claim: gang size, band, constraints, backfill and preemption.
//!
//! Most claims use the defaults, which [`Terms`] stores without allocating.

use std::collections::BTreeSet;
use std::ops::Deref;
use std::sync::{Arc, LazyLock};

use serde::{Deserialize, Serialize};

use crate::constraints::Constraints;
use crate::ids::ClaimId;
use crate::time::Span;

/// A cluster-wide priority class. A role's `max_band` caps the bands that its claims may use.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum Band {
    /// Runs only on otherwise idle capacity.
    Spill,
    /// Ordinary work.
    #[default]
    Batch,
    /// Takes precedence over batch work.
    Production,
    /// The cluster's own infrastructure.
    System,
}

impl Band {
    /// All of them, lowest first.
    pub const ALL: [Self; 4] = [Self::Spill, Self::Batch, Self::Production, Self::System];

    /// The name on the command line and in JSON.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Spill => "spill",
            Self::Batch => "batch",
            Self::Production => "production",
            Self::System => "system",
        }
    }
}

/// The terms of a claim.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ClaimTerms {
    /// The minimum number of tasks that start together; 1 = no gang. Tasks beyond it are elastic.
    pub min: u32,
    /// The priority class, at most the role's `max_band`.
    pub band: Band,
    /// How long the claim waits for a backfill reservation; `None` = the role's `starve_after`.
    pub reserve_after: Option<Span>,
    /// Until the role's `starve_after` has passed, the reservation holds back only that role's
    /// claims.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reserve_in_role: bool,
    /// Time a task needs to stop or to checkpoint; `None` = unknown.
    pub stop_time: Option<Span>,
    /// Its tasks start only within the role's guarantee, and are never preempted for quota.
    pub no_reclaim: bool,
    /// Where its tasks may run.
    #[serde(default)]
    pub constraints: Constraints,
    /// Tasks wait at a start barrier until `min` of them are ready, then start together.
    #[serde(default)]
    pub barrier: bool,
    /// The super-gang that the claim belongs to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sets: Option<Sets>,
    /// The shortest time limit that its tasks accept in order to fit a backfill window, like
    /// Slurm's `--time-min`. The offer states the actual limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shortest: Option<Span>,
    /// The job behind the claim. Without it, only the caps of the claim's role apply.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub job: Option<JobTerms>,
    /// The bound on the network domains of a gang.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub switches: Option<Switches>,
    /// The tasks' container image. Between equal nodes, they go to one that has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<String>,
}

/// A super-gang: claims of one framework and role, each with its own shape and `min`, which start
/// in one bundle. All of them carry the same value.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Sets {
    /// All its claims, 2 to [`Sets::MOST`].
    pub claims: BTreeSet<ClaimId>,
    /// How many of the claims must reach their `min` together for any to start.
    pub needed: u32,
}

impl Sets {
    /// Maximum claims in one super-gang.
    pub const MOST: usize = 8;

    /// How many more sets are needed, given those for which `is_present` holds.
    #[must_use]
    pub fn missing(&self, is_present: impl Fn(&ClaimId) -> bool) -> usize {
        let present = self.claims.iter().filter(|id| is_present(id)).count();
        usize::try_from(self.needed)
            .unwrap_or(usize::MAX)
            .saturating_sub(present)
    }
}

impl Default for ClaimTerms {
    fn default() -> Self {
        Self {
            min: 1,
            band: Band::Batch,
            reserve_after: None,
            reserve_in_role: false,
            stop_time: None,
            no_reclaim: false,
            constraints: Constraints::default(),
            barrier: false,
            sets: None,
            shortest: None,
            job: None,
            switches: None,
            image: None,
        }
    }
}

impl ClaimTerms {
    /// Several tasks have to start together.
    #[must_use]
    pub fn is_gang(&self) -> bool {
        self.min > 1 || self.sets.is_some()
    }

    /// Whether a task's placement depends on the claim's other tasks.
    #[must_use]
    pub fn mind_others(&self) -> bool {
        self.is_gang() || self.constraints.mind_others()
    }

    /// The terms for the demand hash, except the constraints. The job, the switches and the image do
    /// not count, since the masters may rewrite them.
    pub fn numbers(&self) -> impl Iterator<Item = u64> {
        let span = |span: Option<Span>| span.map_or(u64::MAX, |span| span.0);
        let band = Band::ALL.iter().position(|band| *band == self.band);
        [
            u64::from(self.min),
            band.and_then(|band| u64::try_from(band).ok())
                .unwrap_or(u64::MAX),
            span(self.reserve_after),
            span(self.stop_time),
            u64::from(self.no_reclaim) | u64::from(self.reserve_in_role) << 1,
        ]
        .into_iter()
        .chain(self.barrier.then_some(1))
        .chain(
            self.sets
                .iter()
                .flat_map(|sets| [2, u64::from(sets.needed)]),
        )
        .chain(self.shortest.iter().flat_map(|span| [3, span.0]))
    }
}

/// Lets a gang wait for a placement in few domains of the narrowest topology level.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Switches {
    /// The maximum number of domains.
    pub max: u32,
    /// This long after the claim's declaration, any placement will do.
    pub wait: Span,
}

impl Switches {
    /// Slurm's default for [`max_switch_wait`](https://slurm.schedmd.com/slurm.conf.html#OPT_max_switch_wait=#).
    pub const DEFAULT_WAIT: Span = Span::minutes(5);

    /// `None` if `max` is 0, which means no bound.
    #[must_use]
    pub fn new(max: u32, wait: Span) -> Option<Self> {
        (max > 0).then_some(Self { max, wait })
    }
}

/// Whose job a claim is for, which decides its caps and its place in the role's queue.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct JobTerms {
    /// The user. For a person's own framework in a secure cluster, it is always that person.
    pub user: String,
    /// Empty = none or, for a person's own framework, the default.
    pub partition: String,
    /// The same for the QOS.
    pub qos: String,
    /// The job has another claim that it prefers, so this one neither preempts nor reserves.
    pub alternative: bool,
    /// How long the job had waited when the claim was declared.
    pub waited: Span,
    /// The booking that the job waits for and runs in; empty = none.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub reservation: String,
    /// A Unix group of the user that this booking names; empty = none.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub reservation_group: String,
    /// When the job began to wait. The masters turn it into `waited` when the claim is first declared.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub waiting_since: Option<crate::Timestamp>,
}

static DEFAULT_TERMS: LazyLock<ClaimTerms> = LazyLock::new(ClaimTerms::default);

/// Terms that are shared by a claim and all that runs for it.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Terms(Option<Arc<ClaimTerms>>);

impl Deref for Terms {
    type Target = ClaimTerms;

    fn deref(&self) -> &ClaimTerms {
        self.0.as_deref().unwrap_or(&DEFAULT_TERMS)
    }
}

impl From<ClaimTerms> for Terms {
    fn from(terms: ClaimTerms) -> Self {
        Self::new(terms)
    }
}

impl Terms {
    /// Shares these terms.
    #[must_use]
    pub fn new(terms: ClaimTerms) -> Self {
        Self((terms != *DEFAULT_TERMS).then(|| Arc::new(terms)))
    }

    /// The job behind the claim.
    #[must_use]
    pub fn job(&self) -> Option<&JobTerms> {
        self.0.as_ref()?.job.as_ref()
    }

    /// The same terms for another job, or for none.
    #[must_use]
    pub fn with_job(&self, job: Option<JobTerms>) -> Self {
        if self.job() == job.as_ref() {
            return self.clone();
        }
        let mut terms = (**self).clone();
        terms.job = job;
        Self::new(terms)
    }

    /// The bound on the network domains of a gang.
    #[must_use]
    pub fn switches(&self) -> Option<Switches> {
        self.0.as_ref()?.switches
    }

    /// The same terms with another bound, or with none.
    #[must_use]
    pub fn with_switches(&self, switches: Option<Switches>) -> Self {
        if self.switches() == switches {
            return self.clone();
        }
        let mut terms = (**self).clone();
        terms.switches = switches;
        Self::new(terms)
    }

    /// The tasks' container image.
    #[must_use]
    pub fn image(&self) -> Option<&str> {
        self.0.as_ref()?.image.as_deref()
    }

    /// The same terms with another image, or with none.
    #[must_use]
    pub fn with_image(&self, image: Option<&str>) -> Self {
        if self.image() == image {
            return self.clone();
        }
        let mut terms = (**self).clone();
        terms.image = image.map(str::to_owned);
        Self::new(terms)
    }

    /// Whether all terms have their defaults.
    #[must_use]
    pub fn are_usual(&self) -> bool {
        self.0.is_none()
    }
}
