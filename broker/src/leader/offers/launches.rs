//! Tracks accepts and direct grants in flight, and releases their offers when the result arrives.

use std::collections::BTreeMap;

use mete_model::{AgentId, Code, FrameworkId, OfferId, Resources, RolePath};
use mete_state::{Caller, LaunchVerdict, State};

use super::accept::{self, ValidLaunches, Validated};
use super::declines::CallPosition;
use super::grants::{self, LaunchCall};
use super::{Context, Offers, slots};
use crate::leader::agents::Agents;
use crate::leader::clock::Now;
use crate::leader::counters::Counters;
use crate::request::{Accept, Refuse};

/// What the leader needs to finish a launch call once it has applied.
#[derive(Debug)]
pub(crate) struct PendingLaunch {
    /// A direct grant: `offers` are placeholders in the book.
    direct: bool,
    offers: Vec<OfferId>,
    role: RolePath,
    /// The offered resources by agent.
    offered: BTreeMap<AgentId, Resources>,
    /// Each proposed task's agent and resources.
    requested: Vec<(AgentId, Resources)>,
    refused: Vec<Option<LaunchVerdict>>,
    /// One entry per requested launch.
    warnings: Vec<Option<String>>,
    unused_reason: String,
    unused_refuse: Option<Refuse>,
}

impl PendingLaunch {
    /// The accepted offers, or the placeholders of a direct grant.
    pub(crate) fn offers(&self) -> &[OfferId] {
        &self.offers
    }

    pub(crate) fn new(
        basis: &LaunchCall,
        passed: ValidLaunches,
        requested: Vec<(AgentId, Resources)>,
        (framework, state): (FrameworkId, &State),
    ) -> Self {
        let launches = match basis {
            LaunchCall::Offers(accept) => &accept.launches,
            LaunchCall::Grant(grant) => &grant.launches,
        };
        let warnings = launches
            .iter()
            .map(|it| slots::warning(framework, it, state));
        let (offers, unused_reason, unused_refuse) = match basis {
            LaunchCall::Offers(accept) => (
                accept.offers.clone(),
                accept.unused_reason.clone(),
                accept.unused_refuse,
            ),
            LaunchCall::Grant(_) => (Vec::new(), String::new(), None),
        };
        Self {
            direct: basis.is_direct(),
            offers,
            role: passed.role,
            offered: passed.offered,
            requested,
            refused: passed.refused,
            warnings: warnings.collect(),
            unused_reason,
            unused_refuse,
        }
    }
}

impl Offers {
    /// Validates an accept, after adding the rest of any bundle that it names and picking the
    /// resources that it leaves open.
    pub(crate) fn validate_accept(
        &self,
        framework: FrameworkId,
        accept: &mut Accept,
        agents: &Agents,
        state: &State,
    ) -> Validated {
        accept.offers = self.book.with_bundles(&accept.offers);
        let offers = accept
            .offers
            .iter()
            .filter_map(|id| Some(&self.book.get(*id)?.offer));
        slots::pick(offers, &mut accept.launches, state);
        accept::validate(&self.book, framework, accept, &|agent| {
            agents.is_available(agent)
        })
    }

    /// Keeps the resources of a launch call booked while its command is in flight.
    pub(crate) fn book_launch(
        &mut self,
        caller: Caller,
        call: &LaunchCall,
        launch: &mut PendingLaunch,
        cx: Context<'_>,
    ) {
        match call {
            LaunchCall::Offers(accept) => {
                for offer in &accept.offers {
                    self.book.accept(*offer);
                }
            }
            LaunchCall::Grant(grant) => {
                launch.offers = self.hold(caller, grant, &launch.refused, cx);
            }
        }
    }

    /// Reopens accepted offers and drops placeholders, because their command was not logged.
    pub(crate) fn reopen(&mut self, ids: &[OfferId]) {
        ids.iter().for_each(|id| self.book.reopen(*id));
    }

    /// Drops the placeholders of a resize that has applied: its growth is granted or free.
    pub(crate) fn settle_growth(&mut self, placeholders: &[OfferId]) {
        self.reopen(placeholders);
        self.grants.invalidate_quota();
    }

    /// Finishes a launch call: releases its offers, records a decline for the unused part if the
    /// call asked for one or would fail again, and returns all verdicts.
    pub(crate) fn settle(
        &mut self,
        caller: Caller,
        accept: PendingLaunch,
        verdicts: Vec<LaunchVerdict>,
        state: &State,
        now: Now,
        counters: &mut Counters,
    ) -> Vec<LaunchVerdict> {
        let mut unused = accept.offered;
        let mut granted: u64 = 0;
        for (verdict, (agent, requested)) in verdicts.iter().zip(&accept.requested) {
            if verdict.code == Code::Ok {
                granted = granted.saturating_add(1);
                if let Some(unused) = unused.get_mut(agent) {
                    unused.saturating_subtract(requested);
                }
            }
        }
        if granted > 0 {
            self.penalties.accepted(caller.framework);
        }
        let is_empty = verdicts.is_empty();
        let mut all = accept::merge(accept.refused, verdicts);
        accept::warn(&mut all, accept.warnings);
        let (mut reason, mut refuse) = (accept.unused_reason, accept.unused_refuse);
        let fault = all.iter().find(|verdict| is_callers_fault(verdict.code));
        let fault = fault.filter(|_| granted == 0 && !accept.direct);
        if let Some(fault) = fault {
            reason = format!("the accept was refused: {}", fault.detail);
            refuse = Some(Refuse::Backoff);
        }
        let offered_at = self.book.last_made(&accept.offers);
        for offer in &accept.offers {
            if fault.is_some() && self.earmarks.is_earmarked(*offer) {
                // Declining it would cancel its ticket, and a new one would be offered at once.
                self.book.reopen(*offer);
            } else if (is_empty || fault.is_some()) && self.book.decline_accepted(*offer) {
                self.book.decline(*offer, &reason, now.at);
            } else {
                self.book.settle(*offer, granted > 0, now.at);
            }
        }
        unused.retain(|_, unused| !unused.is_zero());
        if let Some(refuse) = refuse
            && state.framework(caller.framework).is_some()
        {
            let refuse = self.pacing.resolve(caller.framework, refuse, now.monotonic);
            for (agent, unused) in unused {
                let key = (caller.framework, accept.role.clone(), agent);
                let offered_at = (offered_at, Some(CallPosition::of(caller)));
                let returned = self.declined_resources(state, agent, unused, offered_at);
                self.declines
                    .note(key, returned, refuse, &reason, now.monotonic);
            }
        }
        self.count_launches(caller.framework, accept.direct, &all, state, counters);
        if accept.direct {
            grants::with_direct_advice(all)
        } else {
            all
        }
    }
}

/// Whether the same launch would be refused on a new offer too.
fn is_callers_fault(code: Code) -> bool {
    matches!(
        code,
        Code::NotOffered | Code::AlreadyExists | Code::GangBelowMinimum
    )
}
