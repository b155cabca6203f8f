//! Offer handling for layer 2: take a claim's slots, pack plain offers, launch, decline the rest.
//!
//! [`Offers`] is a batch of current offers. It records launches and sends them when the handler
//! returns or on [`Offers::submit`], as concurrent accepts, one per agent or bundle. Unused offers
//! are declined, by default for a short time. Fitting uses `mete_model::fit`, as the master does.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use mete_model::{AgentId, ClaimId, Code, Constraints, OfferId, Resources, RolePath, RunId, Shape};
use serde::Serialize;
use tokio::time::Instant;

use crate::accept::{Accept, Accepting, LaunchVerdict, Mode, Place, Placed, Refuse, not_sent};
use crate::claims::Claim;
use crate::error::Result;
use crate::offer::{CalendarWindow, Offer};
use crate::session::Session;
use crate::task::{Launch, TaskSpec};

/// The master's limit on launches per accept.
const MAX_LAUNCHES: usize = 10_000;

/// The default decline filter. Plain offers cover every idle node, so they are repeated less often.
const MIN_DECLINE: Duration = Duration::from_secs(1);
const MIN_PLAIN_DECLINE: Duration = Duration::from_secs(5);
const MAX_DECLINE: Duration = Duration::from_secs(60);

/// The time between the ends of consecutive filters. Each hides only its nodes, so with a fixed
/// length an unused claim would cycle through a large cluster without pause.
const DECLINE_SPACING: Duration = Duration::from_millis(50);

impl Offer {
    fn place(&self) -> Place {
        Place {
            agent: Some(self.agent),
            node: self.node.clone(),
            node_address: self.node_address.clone(),
            role: Some(self.role.clone()),
        }
    }
}

/// The resources for one task, taken from an offer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Slot {
    at: usize,
    /// The claim that the slot is for; `None` for a plain offer.
    pub claim: Option<ClaimId>,
    /// The role to charge.
    pub role: RolePath,
    /// The agent that has the resources.
    pub agent: AgentId,
    /// The node's name.
    pub node: String,
    /// The address of the agent's node API; empty if it has none.
    pub node_address: String,
    /// Labels of the node.
    pub labels: BTreeMap<String, String>,
    /// The exact resources that the task gets.
    pub resources: Resources,
    /// The time limit to give the task, if less than its expected runtime. See [`Claim::shortest`].
    pub longest: Option<Duration>,
    /// See [`Offer::windows`].
    pub windows: Vec<CalendarWindow>,
}

/// Why a claim does not fit an offer: the first insufficient resource.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Miss {
    /// The node.
    pub node: String,
    /// The stable code.
    pub reason: Code,
    /// The insufficient resource, for example `cpu_milli` or `dev/gpu`.
    pub kind: String,
    /// The amount requested.
    pub want: u64,
    /// The amount available.
    pub have: u64,
    /// The shortfall.
    pub short_by: u64,
}

/// How to choose among the plain offers that fit a task.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Strategy {
    /// First fit.
    #[default]
    First,
    /// Best fit: the offer with the least left over, which preserves large free blocks.
    Best,
    /// The offer whose value of this node label has received the fewest tasks in this batch.
    Spread(String),
}

#[derive(Debug)]
struct Open {
    offer: Offer,
    left: Resources,
    slots_left: u32,
    launches: Vec<Placed>,
}

/// A batch of current offers. Dropping it without submitting declines all of them.
#[derive(Debug)]
pub struct Offers {
    session: Session,
    open: Vec<Open>,
    by_claim: HashMap<ClaimId, VecDeque<usize>>,
    /// Each claim's shapes. While a claim changes, the new shape precedes the old one.
    shapes: HashMap<ClaimId, Vec<Shape>>,
    spread: HashMap<String, u32>,
    specs: Vec<(TaskSpec, Arc<mete_model::TaskSpec>)>,
    reason: String,
    /// `None` for the default.
    refuse: Option<Refuse>,
    unsent: Vec<LaunchVerdict>,
    submitted: bool,
}

impl Offers {
    /// Creates a batch from the offers of a [`crate::Event::Offers`].
    #[must_use]
    pub fn new(session: &Session, offers: Vec<Offer>) -> Self {
        let mut by_claim: HashMap<ClaimId, VecDeque<usize>> = HashMap::new();
        for (at, offer) in offers.iter().enumerate() {
            if let Some(claim) = &offer.claim {
                by_claim.entry(claim.clone()).or_default().push_back(at);
            }
        }
        Self {
            session: session.clone(),
            open: offers.into_iter().map(Open::new).collect(),
            by_claim,
            shapes: HashMap::new(),
            spread: HashMap::new(),
            specs: Vec::new(),
            reason: String::new(),
            refuse: None,
            unsent: Vec::new(),
            submitted: false,
        }
    }

    /// Iterates over the offers as they were received.
    pub fn iter(&self) -> impl Iterator<Item = &Offer> {
        self.open.iter().map(|open| &open.offer)
    }

    /// Claims that have a slot left.
    #[must_use]
    pub fn claims(&self) -> Vec<ClaimId> {
        let mut claims: Vec<ClaimId> = self
            .by_claim
            .iter()
            .filter(|(_, offers)| offers.iter().any(|at| self.has_slots(*at)))
            .map(|(claim, _)| claim.clone())
            .collect();
        claims.sort();
        claims
    }

    fn has_slots(&self, at: usize) -> bool {
        self.open.get(at).is_some_and(|open| open.slots_left > 0)
    }

    /// Takes the next slot offered for this claim. Its node, cores and devices are already chosen.
    pub fn take(&mut self, claim: &str) -> Option<Slot> {
        let claim = ClaimId::new(claim).ok()?;
        let session = &self.session;
        let shapes = self
            .shapes
            .entry(claim.clone())
            .or_insert_with(|| session.core.view().shapes(&claim));
        let now = Instant::now();
        loop {
            let at = *self.by_claim.get(&claim)?.front()?;
            let slot = self
                .open
                .get_mut(at)
                .filter(|open| open.slots_left > 0 && open.offer.deadline > now)
                .and_then(|open| {
                    shapes
                        .iter()
                        .find_map(|shape| open.take(at, shape, &Constraints::default()))
                });
            match slot {
                Some(slot) => return Some(slot),
                None => {
                    self.by_claim.get_mut(&claim)?.pop_front();
                }
            }
        }
    }

    /// Takes all slots offered for a gang's claim, with neighbouring slots adjacent. Launch in all
    /// of them, or at least in the gang's minimum; the launches are sent in one accept.
    pub fn take_gang(&mut self, claim: &str) -> Vec<Slot> {
        std::iter::from_fn(|| self.take(claim)).collect()
    }

    /// Packs a task of this claim's shape into the first plain offer that has room. Its devices
    /// match the claim's device constraints, unless the master is too old to describe them.
    ///
    /// # Errors
    /// [`crate::Error::Invalid`] if the claim is invalid.
    pub fn fit(&mut self, claim: &Claim) -> Result<Option<Slot>> {
        self.fit_by(claim, &Strategy::First)
    }

    /// Packs a task of this claim's shape into a plain offer, chosen by `strategy`.
    ///
    /// # Errors
    /// [`crate::Error::Invalid`] if the claim is invalid.
    pub fn fit_by(&mut self, claim: &Claim, strategy: &Strategy) -> Result<Option<Slot>> {
        let (shape, terms) = (claim.shape()?, claim.terms()?);
        if !shape.ports().is_empty() {
            let fault = "plain offers have no ports; declare the claim with `Session::want`";
            return Err(crate::Error::field("ports", fault));
        }
        let now = Instant::now();
        let candidates = self.open.iter().enumerate().filter(|(_, open)| {
            open.offer.claim.is_none()
                && open.offer.deadline > now
                && open.fit(&shape, &terms.constraints).is_ok()
        });
        let chosen = match strategy {
            Strategy::First => candidates.map(|(at, _)| at).next(),
            Strategy::Best => candidates
                .min_by_key(|(_, open)| (open.left.cpu, open.left.memory, open.left.disk))
                .map(|(at, _)| at),
            Strategy::Spread(label) => candidates
                .min_by_key(|(_, open)| self.spread.get(&spread_key(label, open)).copied())
                .map(|(at, _)| at),
        };
        let Some(at) = chosen else { return Ok(None) };
        let Some(open) = self.open.get_mut(at) else {
            return Ok(None);
        };
        if let Strategy::Spread(label) = strategy {
            *self.spread.entry(spread_key(label, open)).or_default() += 1;
        }
        Ok(open.take(at, &shape, &terms.constraints))
    }

    /// Explains why a task of this claim's shape does not fit, with one entry per such offer.
    ///
    /// # Errors
    /// [`crate::Error::Invalid`] if the claim is invalid.
    pub fn explain(&self, claim: &Claim) -> Result<Vec<Miss>> {
        let (shape, terms) = (claim.shape()?, claim.terms()?);
        let misses = self.open.iter().filter_map(|open| {
            let miss = open.fit(&shape, &terms.constraints).err()?;
            let (kind, want, have) = miss.amounts();
            Some(Miss {
                node: open.offer.node.clone(),
                reason: miss.code(),
                kind,
                want,
                have,
                short_by: want.saturating_sub(have),
            })
        });
        Ok(misses.collect())
    }

    /// Returns a slot to its offer so that it can be taken again.
    pub fn put_back(&mut self, slot: Slot) {
        if let Some(open) = self.open.get_mut(slot.at) {
            open.left.add(&slot.resources);
            open.slots_left = open.slots_left.saturating_add(1);
            if let Some(claim) = slot.claim {
                self.by_claim.entry(claim).or_default().push_front(slot.at);
            }
        }
    }

    /// Launches a task with the generated id `name-incarnation-number`. The outcome arrives as
    /// status updates or in `refused`.
    ///
    /// An invalid name returns `None`, and the runner ends with the error after this handler.
    pub fn launch(&mut self, slot: Slot, spec: TaskSpec) -> Option<RunId> {
        let launched = self.launch_named(slot, spec);
        let report = |error| {
            let core = &self.session.core;
            core.warnings
                .warn("name", &format!("cannot launch a task: {error}"));
            core.fatal.lock().get_or_insert(error);
        };
        launched.map_err(report).ok()
    }

    /// Like [`Offers::launch`], but validates the spec first and leaves errors to the caller.
    ///
    /// # Errors
    /// [`crate::Error::Invalid`] if the name or the spec is invalid. The slot is then declined.
    pub fn try_launch(&mut self, slot: Slot, spec: TaskSpec) -> Result<RunId> {
        crate::config::check_spec(&spec.run)?;
        self.launch_named(slot, spec)
    }

    /// An error does not put the slot back, or a loop over [`Offers::take`] would never end.
    fn launch_named(&mut self, slot: Slot, spec: TaskSpec) -> Result<RunId> {
        let run = self.session.new_run(&spec.name)?;
        let spec = self.shared(spec);
        self.launch_as(slot, Launch::new(run.clone(), spec));
        Ok(run)
    }

    /// One copy of equal specs: hundreds of slots usually get the same one.
    fn shared(&mut self, spec: TaskSpec) -> Arc<mete_model::TaskSpec> {
        if let Some((_, shared)) = self
            .specs
            .iter()
            .rev()
            .take(8)
            .find(|(known, _)| *known == spec)
        {
            return Arc::clone(shared);
        }
        let shared = Arc::new(spec.run.clone());
        self.specs.push((spec, Arc::clone(&shared)));
        shared
    }

    /// Launches a task with a run id that the framework chose and must never reuse.
    pub fn launch_as(&mut self, slot: Slot, launch: Launch) {
        if let Some(open) = self.open.get_mut(slot.at) {
            let place = open.offer.bundle.map(|_| open.offer.place());
            open.launches.push(Placed {
                launch,
                claim: slot.claim,
                place,
                resources: slot.resources,
            });
        }
    }

    /// Sets the reason for declining the unused offers, which `mete why` shows, and how long their
    /// resources are withheld from this framework. The default is 1 s, or 5 s with plain offers. It
    /// grows to at most a minute while more than 20 batches a second go unused.
    pub fn decline(&mut self, reason: &str, refuse: Refuse) {
        reason.clone_into(&mut self.reason);
        self.refuse = Some(refuse);
    }

    /// Like [`Offers::decline`], for the default time.
    pub(crate) fn decline_briefly(&mut self, reason: &str) {
        reason.clone_into(&mut self.reason);
        self.refuse = None;
    }

    fn default_refuse(&self) -> Refuse {
        let has_plain = self.iter().any(|offer| offer.claim.is_none());
        let min = if has_plain {
            MIN_PLAIN_DECLINE
        } else {
            MIN_DECLINE
        };
        let mut last = self.session.core.declined_until.lock();
        if self.open.iter().any(|open| !open.launches.is_empty()) {
            *last = None;
        }
        let now = Instant::now();
        let spaced = last.map_or(now, |last| last + DECLINE_SPACING);
        let duration = spaced
            .saturating_duration_since(now)
            .clamp(min, MAX_DECLINE);
        *last = Some(now + duration);
        Refuse::For(duration)
    }

    /// Discards the recorded launches, so that every offer is declined.
    pub(crate) fn forget_launches(&mut self) {
        for open in &mut self.open {
            open.launches.clear();
        }
    }

    /// The earliest expiry time among these offers.
    pub(crate) fn first_deadline(&self) -> Option<Instant> {
        self.open.iter().map(|open| open.offer.deadline).min()
    }

    /// Sends the accepts and declines the rest. The verdicts arrive later, one set per accept.
    ///
    /// # Errors
    /// The error that closed the session.
    pub async fn submit(mut self) -> Result<Submitted> {
        let session = self.session.clone();
        let plan = self.plan();
        let mut accepting = Vec::with_capacity(plan.accepts.len());
        for accept in plan.accepts {
            accepting.push(session.begin_accept(accept).await?);
        }
        session
            .begin_decline(&plan.declined, &plan.reason, plan.refuse)
            .await?;
        Ok(Submitted {
            accepting,
            unsent: plan.unsent,
        })
    }

    fn plan(&mut self) -> Plan {
        self.submitted = true;
        let refuse = self.refuse.unwrap_or_else(|| self.default_refuse());
        let now = Instant::now();
        let mut unsent = std::mem::take(&mut self.unsent);
        let mut declined = Vec::new();
        // Group by agent, because an accept spans several agents only for a bundle, and by role,
        // because the view records the role that each run is charged to.
        let mut groups: BTreeMap<(Option<OfferId>, Option<AgentId>, RolePath), Accept> =
            BTreeMap::new();
        let used = self.open.iter().filter(|open| !open.launches.is_empty());
        let used: HashSet<OfferId> = used.filter_map(|open| open.offer.bundle).collect();
        for mut open in std::mem::take(&mut self.open) {
            let bundle = open.offer.bundle;
            if open.launches.is_empty() {
                if !bundle.is_some_and(|bundle| used.contains(&bundle)) {
                    declined.push(open.offer.id);
                }
                continue;
            }
            if open.offer.deadline <= now {
                let late = std::mem::take(&mut open.launches).into_iter();
                unsent.extend(late.map(|placed| {
                    let why = "the offer expired before the handler returned";
                    not_sent(placed.launch.run, Code::OfferExpired, why)
                }));
                continue;
            }
            let is_partly_used = open.offer.claim.is_some() && open.slots_left > 0;
            let agent = bundle.is_none().then_some(open.offer.agent);
            let key = (bundle, agent, open.offer.role.clone());
            let accept = groups.entry(key).or_insert_with(|| open.accept());
            accept.offers.push(open.offer.id);
            if is_partly_used {
                accept.unused_refuse = Some(refuse);
                self.reason.clone_into(&mut accept.unused_reason);
            }
            let capacity = MAX_LAUNCHES.saturating_sub(accept.launches.len());
            let excess = open.launches.split_off(capacity.min(open.launches.len()));
            accept.launches.append(&mut open.launches);
            unsent.extend(excess.into_iter().map(|placed| {
                let why = "one Accept call can launch at most 10000 tasks";
                not_sent(placed.launch.run, Code::Busy, why)
            }));
        }
        Plan {
            accepts: groups.into_values().collect(),
            declined,
            reason: std::mem::take(&mut self.reason),
            refuse,
            unsent,
        }
    }
}

struct Plan {
    accepts: Vec<Accept>,
    declined: Vec<OfferId>,
    reason: String,
    refuse: Refuse,
    unsent: Vec<LaunchVerdict>,
}

/// The result of [`Offers::submit`].
#[derive(Debug)]
pub struct Submitted {
    /// The pending verdicts, one entry per accept.
    pub accepting: Vec<Accepting>,
    /// Launches that were not sent, with the reason.
    pub unsent: Vec<LaunchVerdict>,
}

impl Drop for Offers {
    fn drop(&mut self) {
        if self.submitted || self.open.is_empty() {
            return;
        }
        self.forget_launches();
        let plan = self.plan();
        let session = self.session.clone();
        // Without a runtime, the offers are left to expire.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(async move {
                let refuse = plan.refuse;
                let result = session.decline(&plan.declined, &plan.reason, refuse).await;
                if let Err(error) = result {
                    tracing::debug!(%error, "could not decline offers; they will expire");
                }
            });
        }
    }
}

impl Open {
    fn new(offer: Offer) -> Self {
        Self {
            left: offer.resources.clone(),
            // A plain offer holds whatever fits.
            slots_left: offer.slots,
            launches: Vec::new(),
            offer,
        }
    }

    /// The resources for one more task, or the shortage.
    fn fit(
        &self,
        shape: &Shape,
        constraints: &Constraints,
    ) -> std::result::Result<Resources, mete_model::Miss> {
        let suitable = match &self.offer.devices[..] {
            // Offers for a claim do not describe their devices.
            [] => Cow::Borrowed(&self.left),
            devices => constraints.suitable(shape, &self.left, devices),
        };
        mete_model::fit_on(shape, &suitable, self.offer.topology.as_deref())
    }

    fn take(&mut self, at: usize, shape: &Shape, constraints: &Constraints) -> Option<Slot> {
        let resources = self.fit(shape, constraints).ok()?;
        self.left.subtract(&resources).ok()?;
        self.slots_left = self.slots_left.saturating_sub(1);
        Some(Slot {
            at,
            claim: self.offer.claim.clone(),
            role: self.offer.role.clone(),
            agent: self.offer.agent,
            node: self.offer.node.clone(),
            node_address: self.offer.node_address.clone(),
            labels: self.offer.labels.clone(),
            longest: self.offer.longest,
            windows: self.offer.windows.clone(),
            resources,
        })
    }

    fn accept(&self) -> Accept {
        Accept {
            offers: Vec::new(),
            launches: Vec::new(),
            mode: match self.offer.bundle {
                Some(_) => Mode::All,
                None => Mode::Each,
            },
            unused_reason: String::new(),
            unused_refuse: None,
            place: self.offer.place(),
        }
    }
}

fn spread_key(label: &str, open: &Open) -> String {
    match open.offer.labels.get(label) {
        Some(value) => value.clone(),
        None => format!("{label} is not set on {}", open.offer.node),
    }
}
