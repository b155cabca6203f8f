//! Validates an accept against the offer book: its offers must be outstanding, belong to the
//! caller, come from one agent or one bundle, and contain the launches.
//!
//! The functions are pure. The state checks the resources again when the launch applies.

use std::collections::{BTreeMap, BTreeSet};

use mete_model::{AgentId, Code, FrameworkId, Offer, OfferId, Resources, RolePath};
use mete_state::command::{Launch, LaunchTask, LaunchTogether};
use mete_state::{Caller, Command, LaunchVerdict};

use super::book::{OfferBook, OfferOutcome, RescindReason};
use super::slots;
use crate::request::{Accept, AcceptLaunch};

/// The maximum number of offers in one accept.
pub const MAX_OFFERS_PER_ACCEPT: usize = 1_000;

/// The result of validating an accept or a direct grant.
#[derive(Clone, Debug, PartialEq)]
pub enum Validated {
    /// The whole call is refused, with one verdict per launch. The offers stay outstanding until
    /// the RPC layer releases them.
    Refused(Vec<LaunchVerdict>),
    /// The call may be proposed.
    Passed(ValidLaunches),
}

/// The launches of a valid accept or direct grant.
#[derive(Clone, Debug, PartialEq)]
pub struct ValidLaunches {
    /// The role that is charged.
    pub role: RolePath,
    /// The launches in request order. Consecutive launches on one agent form one part.
    pub parts: Vec<AgentLaunches>,
    /// One entry per requested launch: its refusal, or `None` if it is in `parts`.
    pub refused: Vec<Option<LaunchVerdict>>,
    /// The offered resources by agent. For a direct grant, the resources that it takes.
    pub offered: BTreeMap<AgentId, Resources>,
}

impl ValidLaunches {
    /// Each task's agent and resources.
    pub fn requested(&self) -> Vec<(AgentId, Resources)> {
        let tasks = |part: &AgentLaunches| {
            let agent = part.agent;
            let tasks = part.tasks.iter();
            let requested = tasks.map(move |task| (agent, task.resources.clone()));
            requested.collect::<Vec<_>>()
        };
        self.parts.iter().flat_map(tasks).collect()
    }

    /// Takes the parts and builds the command; `None` if there is nothing to launch.
    pub fn command(&mut self, caller: Caller, each_alone: bool) -> Option<Command> {
        let parts = std::mem::take(&mut self.parts).into_iter();
        let mut launches = parts.map(|part| Launch {
            caller,
            role: self.role.clone(),
            agent: part.agent,
            topology_epoch: part.topology_epoch,
            tasks: part.tasks,
            each_alone,
        });
        let first = launches.next()?;
        let others: Vec<Launch> = launches.collect();
        Some(if others.is_empty() {
            Command::Launch(first)
        } else {
            Command::LaunchTogether(LaunchTogether { first, others })
        })
    }
}

/// Tasks that go to one agent.
#[derive(Clone, Debug, PartialEq)]
pub struct AgentLaunches {
    /// The agent.
    pub agent: AgentId,
    /// The lowest topology epoch among the agent's offers.
    pub topology_epoch: u64,
    /// At least one.
    pub tasks: Vec<LaunchTask>,
}

/// Validates an accept by `framework`.
#[must_use]
pub fn validate(
    book: &OfferBook,
    framework: FrameworkId,
    accept: &Accept,
    agent_is_connected: &dyn Fn(AgentId) -> bool,
) -> Validated {
    match validate_offers(book, framework, &accept.offers, agent_is_connected) {
        Err((code, detail)) => {
            let refused = accept
                .launches
                .iter()
                .map(|_| refusal(code, detail.clone()));
            Validated::Refused(refused.collect())
        }
        Ok(offers) => validate_launches(accept, offers),
    }
}

struct NamedOffers {
    role: RolePath,
    /// The bundle that all the offers belong to, if any.
    bundle: Option<OfferId>,
    epochs: BTreeMap<AgentId, u64>,
    by_agent: BTreeMap<AgentId, Resources>,
    claims: BTreeSet<Option<mete_model::ClaimId>>,
}

impl NamedOffers {
    fn add(&mut self, offer: &Offer) {
        let epoch = self.epochs.entry(offer.agent);
        let epoch = epoch.or_insert(offer.topology_epoch);
        *epoch = offer.topology_epoch.min(*epoch);
        let by_agent = self.by_agent.entry(offer.agent).or_default();
        by_agent.add(&offer.resources);
        self.claims.insert(offer.claim.clone());
    }
}

type Denial = (Code, String);

fn validate_offers(
    book: &OfferBook,
    framework: FrameworkId,
    ids: &[OfferId],
    agent_is_connected: &dyn Fn(AgentId) -> bool,
) -> Result<NamedOffers, Denial> {
    let mut seen = BTreeSet::new();
    let mut offers: Option<NamedOffers> = None;
    for id in ids {
        if !seen.insert(*id) {
            return Err((
                Code::Invalid,
                format!("offer {id} appears twice in the accept"),
            ));
        }
        let booked = match book.get(*id) {
            Some(booked) if booked.offer.framework != framework => {
                return Err((
                    Code::NotFound,
                    format!("offer {id} was made to another framework"),
                ));
            }
            Some(booked) if booked.accepted => {
                let detail = format!("offer {id} is already used by an earlier accept");
                return Err((Code::OfferRescinded, detail));
            }
            Some(booked) => &booked.offer,
            None => {
                return Err(why_not_outstanding(
                    book,
                    *id,
                    framework,
                    agent_is_connected,
                ));
            }
        };
        let offers = offers.get_or_insert_with(|| NamedOffers {
            role: booked.role.clone(),
            bundle: booked.bundle,
            epochs: BTreeMap::from([(booked.agent, booked.topology_epoch)]),
            by_agent: BTreeMap::new(),
            claims: BTreeSet::new(),
        });
        if offers.bundle != booked.bundle {
            let detail =
                "the accept mixes a bundle with other offers; accept each bundle separately";
            return Err((Code::BundleSplit, detail.to_owned()));
        }
        if let Some((other, _)) = offers.epochs.first_key_value()
            && offers.bundle.is_none()
            && *other != booked.agent
        {
            let detail = format!(
                "the accept mixes offers of agents {other} and {}; send one accept per agent",
                booked.agent
            );
            return Err((Code::BundleSplit, detail));
        }
        if offers.role != booked.role {
            let detail = format!(
                "the accept mixes offers for roles {} and {}; send one accept per role",
                offers.role, booked.role
            );
            return Err((Code::BundleSplit, detail));
        }
        offers.add(booked);
    }
    offers.ok_or_else(|| (Code::Invalid, "the accept names no offers".to_owned()))
}

/// Explains why an offer is not outstanding.
#[must_use]
pub fn why_not_outstanding(
    book: &OfferBook,
    id: OfferId,
    framework: FrameworkId,
    agent_is_connected: &dyn Fn(AgentId) -> bool,
) -> Denial {
    if id.term != book.term() {
        let detail = format!(
            "offer {id} is from term {}, but the current term is {}; offers do not survive a \
             leader change",
            id.term,
            book.term()
        );
        return (Code::OfferRescinded, detail);
    }
    let Some(ended) = book.ended(id) else {
        return if book.was_made(id) {
            (
                Code::OfferExpired,
                format!("offer {id} is no longer outstanding"),
            )
        } else {
            (Code::NotFound, format!("offer {id} was never made"))
        };
    };
    if ended.offer.framework != framework {
        return (
            Code::NotFound,
            format!("offer {id} was made to another framework"),
        );
    }
    let agent = ended.offer.agent;
    match &ended.outcome {
        OfferOutcome::Expired => {
            let detail = format!("offer {id} expired at {} ms", ended.at.0);
            (Code::OfferExpired, detail)
        }
        OfferOutcome::Rescinded(RescindReason::Agent) if !agent_is_connected(agent) => {
            let detail = format!("agent {agent} of offer {id} is not connected");
            (Code::AgentUnavailable, detail)
        }
        OfferOutcome::Rescinded(why) => {
            let detail = format!("offer {id} was rescinded: {}", why.as_str());
            (Code::OfferRescinded, detail)
        }
        OfferOutcome::Accepted => (
            Code::OfferRescinded,
            format!("offer {id} was used by another accept"),
        ),
        OfferOutcome::Declined(reason) if !reason.is_empty() => (
            Code::OfferRescinded,
            format!("offer {id} was declined: {reason}"),
        ),
        OfferOutcome::Declined(_) => (Code::OfferRescinded, format!("offer {id} was declined")),
    }
}

fn validate_launches(accept: &Accept, offers: NamedOffers) -> Validated {
    if offers.bundle.is_some() && accept.each_alone {
        let detail = "a bundle must be accepted as a whole; omit the accept's mode";
        let refused = accept.launches.iter();
        let refused = refused.map(|_| refusal(Code::BundleSplit, detail.to_owned()));
        return Validated::Refused(refused.collect());
    }
    let mut left = offers.by_agent.clone();
    let refused = accept.launches.iter().map(|launch| {
        let no = validate_launch(launch, &offers, &mut left);
        no.map(|detail| refusal(Code::NotOffered, detail))
    });
    let refused: Vec<Option<LaunchVerdict>> = refused.collect();
    if let Some(verdicts) = refuse_all_if_any(&accept.launches, &refused, accept.each_alone) {
        return Validated::Refused(verdicts);
    }
    let passed = accept.launches.iter().zip(&refused);
    let passed = passed.filter(|(_, no)| no.is_none());
    let passed = passed.filter_map(|(launch, _)| Some((agent_of(launch, &offers)?, launch)));
    Validated::Passed(ValidLaunches {
        role: offers.role.clone(),
        parts: parts(passed, &offers.epochs),
        refused,
        offered: offers.by_agent,
    })
}

/// For an all-or-nothing call with a refused launch, the verdicts that refuse every launch.
pub(super) fn refuse_all_if_any(
    launches: &[AcceptLaunch],
    refused: &[Option<LaunchVerdict>],
    each_alone: bool,
) -> Option<Vec<LaunchVerdict>> {
    let first = refused.iter().position(Option::is_some);
    let run = &launches.get(first.filter(|_| !each_alone)?)?.run;
    let others = || {
        refusal(
            Code::NotAlone,
            format!("launch {run} of the same call was refused"),
        )
    };
    let verdicts = refused.iter();
    let verdicts = verdicts.map(|no| no.clone().unwrap_or_else(others));
    Some(verdicts.collect())
}

/// Groups consecutive launches on the same agent.
pub(super) fn parts<'a>(
    passed: impl Iterator<Item = (AgentId, &'a AcceptLaunch)>,
    epochs: &BTreeMap<AgentId, u64>,
) -> Vec<AgentLaunches> {
    let mut parts: Vec<AgentLaunches> = Vec::new();
    for (agent, launch) in passed {
        let task = task_of(launch);
        match parts.last_mut() {
            Some(part) if part.agent == agent => part.tasks.push(task),
            _ => parts.push(AgentLaunches {
                agent,
                topology_epoch: epochs.get(&agent).copied().unwrap_or_default(),
                tasks: vec![task],
            }),
        }
    }
    parts
}

/// The launch's agent. A launch may omit it if all offers are from one agent.
fn agent_of(launch: &AcceptLaunch, offers: &NamedOffers) -> Option<AgentId> {
    let mut agents = offers.by_agent.keys().copied();
    let only = agents.next().filter(|_| agents.next().is_none());
    launch.agent.or(only)
}

/// Subtracts the launch from the remaining offers, or explains why it does not fit.
fn validate_launch(
    launch: &AcceptLaunch,
    offers: &NamedOffers,
    left: &mut BTreeMap<AgentId, Resources>,
) -> Option<String> {
    if !offers.claims.contains(&launch.claim) {
        let claim_text = match &launch.claim {
            Some(claim) => format!("claim {claim}"),
            None => "no claim".to_owned(),
        };
        return Some(format!(
            "the launch names {claim_text}, which matches none of the offers"
        ));
    }
    if let Some(claim) = slots::to_pick(launch) {
        return Some(format!("the offers have no slot left for claim {claim}"));
    }
    let Some(agent) = agent_of(launch, offers) else {
        return Some(
            "the launch must name its agent, because the offers span several agents".to_owned(),
        );
    };
    let Some(left) = left.get_mut(&agent) else {
        return Some(format!("none of the offers is for agent {agent}"));
    };
    if let Some((name, want, have)) = left.counted.shortage(&launch.resources.counted) {
        let name = name.as_str();
        return Some(format!(
            "the launch exceeds the remaining offered resources: wants {want} of count/{name}, \
             {have} left"
        ));
    }
    match left.subtract(&launch.resources) {
        Ok(()) => None,
        Err(shortage) => Some(format!(
            "the launch exceeds the remaining offered resources: {shortage}"
        )),
    }
}

fn task_of(launch: &AcceptLaunch) -> LaunchTask {
    LaunchTask {
        run: launch.run.clone(),
        claim: launch.claim.clone(),
        resources: launch.resources.clone(),
        spec: std::sync::Arc::clone(&launch.spec),
        environment: launch.environment.clone(),
        labels: launch.labels.clone(),
        replaces: launch.replaces.clone(),
    }
}

pub(crate) fn refusal(code: Code, detail: String) -> LaunchVerdict {
    LaunchVerdict {
        code,
        detail,
        grant: None,
    }
}

/// Merges the refusals made before proposing with the verdicts of the applied command, in request
/// order.
#[must_use]
pub fn merge(
    refused: Vec<Option<LaunchVerdict>>,
    committed: Vec<LaunchVerdict>,
) -> Vec<LaunchVerdict> {
    let mut committed = committed.into_iter();
    let merged = refused.into_iter().map(|no| {
        no.or_else(|| committed.next()).unwrap_or_else(|| {
            refusal(
                Code::Internal,
                "the applied command returned no verdict for this launch".to_owned(),
            )
        })
    });
    merged.collect()
}

/// Adds each granted launch's warning, if any, to its verdict.
pub(crate) fn warn(
    verdicts: &mut [LaunchVerdict],
    warnings: impl IntoIterator<Item = Option<String>>,
) {
    for (verdict, warning) in verdicts.iter_mut().zip(warnings) {
        if let Some(warning) = warning.filter(|_| verdict.code == Code::Ok) {
            verdict.detail = warning;
        }
    }
}

/// Reconstructs the verdicts of a repeated accept. The state remembers verdicts only for the
/// launches that were logged: a run that exists was granted, and the others were refused.
#[must_use]
pub fn recall(
    launches: &[AcceptLaunch],
    first: Vec<LaunchVerdict>,
    grant_of: &dyn Fn(&mete_model::RunId) -> Option<mete_model::GrantId>,
) -> Vec<LaunchVerdict> {
    if first.len() == launches.len() {
        return first;
    }
    let mut granted = first
        .iter()
        .filter(|verdict| verdict.code == Code::Ok)
        .filter_map(|verdict| verdict.grant)
        .collect::<BTreeSet<_>>();
    let mut others = first.into_iter().filter(|verdict| verdict.code != Code::Ok);
    let recalled = launches.iter().map(|launch| match grant_of(&launch.run) {
        Some(grant) if granted.remove(&grant) => LaunchVerdict {
            code: Code::Ok,
            detail: String::new(),
            grant: Some(grant),
        },
        Some(_) | None => others.next().unwrap_or_else(|| {
            refusal(
                Code::NotOffered,
                "the launch was refused when this call was first received".to_owned(),
            )
        }),
    });
    recalled.collect()
}

#[cfg(test)]
mod tests;
