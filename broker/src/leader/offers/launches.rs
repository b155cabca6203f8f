//! Tracks accepts and direct grants in flight, and releases their offers when the result arrives.

use std::collections::BTreeMap;

use mete_model::{AgentId, Code, OfferId, Resources, RolePath};
use mete_state::{Caller, LaunchVerdict, State};

use crate::leader::offers::accept::{self, ValidLaunches};
use crate::leader::offers::declines::CallPosition;
use crate::leader::offers::grants::{self, LaunchCall};
use crate::leader::{LeaderTerm, Now};
use crate::request::Refuse;

/// What the leader needs to finish a launch call once it has applied.
#[derive(Debug)]
pub(crate) struct PendingLaunch {
    /// A direct grant: `offers` are placeholders in the book.
    pub(crate) direct: bool,
    pub(crate) offers: Vec<OfferId>,
    pub(crate) role: RolePath,
    /// The offered resources by agent.
    pub(crate) offered: BTreeMap<AgentId, Resources>,
    /// Each proposed task's agent and resources.
    pub(crate) asked: Vec<(AgentId, Resources)>,
    pub(crate) refused: Vec<Option<LaunchVerdict>>,
    pub(crate) unused_reason: String,
    pub(crate) unused_refuse: Option<Refuse>,
}

impl PendingLaunch {
    pub(crate) fn new(
        basis: &LaunchCall,
        passed: ValidLaunches,
        asked: Vec<(AgentId, Resources)>,
    ) -> Self {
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
            asked,
            refused: passed.refused,
            unused_reason,
            unused_refuse,
        }
    }
}

impl LeaderTerm {
    /// Finishes a launch call: releases its offers, records a decline for the unused part if the
    /// call asked for one, and returns all verdicts.
    pub(crate) fn settle(
        &mut self,
        caller: Caller,
        accept: PendingLaunch,
        verdicts: Vec<LaunchVerdict>,
        state: &State,
        now: Now,
    ) -> Vec<LaunchVerdict> {
        let mut unused = accept.offered;
        let mut granted: u64 = 0;
        for (verdict, (agent, asked)) in verdicts.iter().zip(&accept.asked) {
            if verdict.code == Code::Ok {
                granted = granted.saturating_add(1);
                if let Some(unused) = unused.get_mut(agent) {
                    unused.saturating_subtract(asked);
                }
            }
        }
        if granted > 0 {
            self.reclaim.accepted(caller.framework);
        }
        let made = self.book.last_made(&accept.offers);
        for offer in &accept.offers {
            if granted == 0 && verdicts.is_empty() && self.book.decline_accepted(*offer) {
                self.book.decline(*offer, &accept.unused_reason, now.at);
            } else {
                self.book.settle(*offer, granted > 0, now.at);
            }
        }
        unused.retain(|_, unused| !unused.is_zero());
        if let Some(refuse) = accept.unused_refuse
            && state.framework(caller.framework).is_some()
        {
            for (agent, unused) in unused {
                let key = (caller.framework, accept.role.clone(), agent);
                let reason = &accept.unused_reason;
                let made = (made, Some(CallPosition::of(caller)));
                let declined_resources = self.declined_resources(state, agent, unused, made);
                self.declines
                    .note(key, declined_resources, refuse, reason, now.monotonic);
            }
        }
        let all = accept::merge(accept.refused, verdicts);
        self.count_launches(caller.framework, accept.direct, &all, state);
        if accept.direct {
            grants::with_direct_advice(all)
        } else {
            all
        }
    }
}
