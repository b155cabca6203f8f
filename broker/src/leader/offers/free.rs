//! Paginated listing of free resources per agent, complete or as changes since a version.
//!
//! Frameworks read it to place tasks themselves with direct grants.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::ops::Bound;
use std::str::FromStr;

use mete_model::{AgentId, Code, Resources};
use mete_state::{AgentCondition, State};

use super::Offers;
use crate::leader::agents::Agents;
use crate::request::Refusal;

/// How many removed agents are remembered for change listings.
const MAX_REMOVED: usize = 10_000;

/// A version of the listing, from which changes can be requested.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ViewVersion {
    /// The leader's term.
    pub term: u64,
    /// The change counter within that term.
    pub change: u64,
}

/// The last change of each agent within one term.
#[derive(Debug, Default)]
pub(crate) struct AgentChanges {
    count: u64,
    last: BTreeMap<AgentId, u64>,
    /// Removed agents, oldest first.
    removed: VecDeque<(u64, AgentId)>,
    /// Changes up to this one may be forgotten.
    forgotten: u64,
}

impl AgentChanges {
    /// Records one change of these agents, and which of them were removed.
    pub(crate) fn note(
        &mut self,
        agents: &BTreeSet<AgentId>,
        is_removed: impl Fn(AgentId) -> bool,
    ) {
        if agents.is_empty() {
            return;
        }
        self.count = self.count.saturating_add(1);
        for agent in agents {
            self.last.insert(*agent, self.count);
            if is_removed(*agent) {
                self.removed.push_back((self.count, *agent));
            }
        }
        while self.removed.len() > MAX_REMOVED
            && let Some((change, agent)) = self.removed.pop_front()
        {
            if self.last.get(&agent) == Some(&change) {
                self.last.remove(&agent);
            }
            self.forgotten = change;
        }
    }

    /// Agents with ids above `after` that have changed since `change`.
    fn since(&self, change: u64, after: Bound<AgentId>) -> impl Iterator<Item = AgentId> {
        let later = self.last.range((after, Bound::Unbounded));
        let later = later.filter(move |(_, last)| **last > change);
        later.map(|(agent, _)| *agent)
    }
}

/// A request for one page.
#[derive(Clone, Copy, Debug)]
pub struct PageRequest {
    /// List only agents that have changed since this version.
    pub since: Option<ViewVersion>,
    /// The cursor from the previous page.
    pub next: Option<PageCursor>,
    /// The maximum number of agents.
    pub size: usize,
}

/// The cursor for the next page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PageCursor {
    pub(crate) basis: ViewVersion,
    /// For a change listing, the change that it starts after.
    pub(crate) since: Option<u64>,
    pub(crate) after: AgentId,
}

/// One page of free resources.
#[derive(Debug)]
pub struct Page {
    /// The state's revision.
    pub revision: u64,
    /// The version to pass as `since` in the next listing.
    pub basis: ViewVersion,
    /// The listing covers all agents, not only the changed ones.
    pub whole: bool,
    /// The change after which agents are listed, unless the view is whole.
    pub(crate) since: Option<u64>,
    /// Free resources by agent; `None` if the agent cannot start tasks.
    pub agents: Vec<(AgentId, Option<Resources>)>,
    /// The cursor for the next page, if there is one.
    pub next: Option<PageCursor>,
}

impl Offers {
    /// Lists one page; fails if the earlier pages came from another leader.
    pub(crate) fn free_page(
        &self,
        agents: &Agents,
        state: &State,
        request: PageRequest,
    ) -> Result<Page, Refusal> {
        let changes = self.cache.changes();
        let now = ViewVersion {
            term: self.book.term(),
            change: changes.count,
        };
        let (basis, since, after) = match request.next {
            Some(next) if next.since.is_some() && next.basis.term != self.book.term() => {
                let detail =
                    "the leader changed between two pages; read the view again from the start";
                return Err(Refusal::new(Code::Compacted, detail));
            }
            Some(next) => (next.basis, next.since, Bound::Excluded(next.after)),
            None => {
                let valid_since = request.since.filter(|since| {
                    let range = changes.forgotten..=changes.count;
                    since.term == self.book.term() && range.contains(&since.change)
                });
                (now, valid_since.map(|since| since.change), Bound::Unbounded)
            }
        };
        let mut ids: Vec<AgentId> = match since {
            None => {
                let all = state.agents_from(after).map(|agent| agent.id);
                all.take(request.size.saturating_add(1)).collect()
            }
            Some(change) => {
                // Include changes that the view has not counted yet.
                let fresh = self.stale.agents().iter();
                let fresh = fresh.chain(self.book.touched_agents()).copied();
                let fresh = fresh.filter(|agent| match after {
                    Bound::Excluded(after) => *agent > after,
                    Bound::Included(_) | Bound::Unbounded => true,
                });
                let all: BTreeSet<AgentId> = changes.since(change, after).chain(fresh).collect();
                all.into_iter()
                    .take(request.size.saturating_add(1))
                    .collect()
            }
        };
        let is_last = ids.len() <= request.size;
        ids.truncate(request.size);
        let next = ids.last().filter(|_| !is_last);
        let next = next.map(|after| PageCursor {
            basis,
            since,
            after: *after,
        });
        let is_full = since.is_none();
        let free = ids
            .into_iter()
            .map(|agent| (agent, self.startable(agent, agents, state)));
        let free = free.filter(|(_, free)| !is_full || free.is_some());
        Ok(Page {
            revision: state.revision(),
            basis,
            whole: is_full,
            since,
            agents: free.collect(),
            next,
        })
    }

    /// The agent's free resources, if it can start tasks.
    fn startable(&self, agent: AgentId, agents: &Agents, state: &State) -> Option<Resources> {
        let record = state.agent(agent)?;
        let is_ready = record.condition == AgentCondition::Ready && record.takes_new_work();
        if !is_ready || !agents.is_available(agent) {
            return None;
        }
        let mut free = self.free_on(agent, state);
        // Unpinned tasks use CPU without naming cores, so list no more cores than CPU is left.
        let max_cores = free.cpu.0.checked_div(1000).unwrap_or(0);
        let max_cores = u32::try_from(max_cores).unwrap_or(u32::MAX);
        if free.cores.len() > max_cores {
            free.cores = free.cores.lowest(max_cores).unwrap_or_default();
        }
        Some(free)
    }
}

impl fmt::Display for ViewVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.term, self.change)
    }
}

/// The text is not a version or cursor that a leader issued.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InvalidToken;

impl FromStr for ViewVersion {
    type Err = InvalidToken;

    fn from_str(text: &str) -> Result<Self, InvalidToken> {
        let (term, change) = text.split_once('-').ok_or(InvalidToken)?;
        Ok(Self {
            term: term.parse().map_err(|_| InvalidToken)?,
            change: change.parse().map_err(|_| InvalidToken)?,
        })
    }
}

impl fmt::Display for PageCursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let since = self
            .since
            .map_or_else(String::new, |since| since.to_string());
        write!(f, "{}/{since}/{}", self.basis, self.after)
    }
}

impl FromStr for PageCursor {
    type Err = InvalidToken;

    fn from_str(text: &str) -> Result<Self, InvalidToken> {
        let mut parts = text.splitn(3, '/');
        let mut part = || parts.next().ok_or(InvalidToken);
        let (basis, since, after) = (part()?, part()?, part()?);
        Ok(Self {
            basis: basis.parse()?,
            since: match since {
                "" => None,
                since => Some(since.parse().map_err(|_| InvalidToken)?),
            },
            after: after.parse().map_err(|_| InvalidToken)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn agent(number: u128) -> AgentId {
        AgentId(uuid::Uuid::from_u128(number))
    }

    #[test]
    fn tokens_round_trip() {
        let basis = ViewVersion { term: 3, change: 7 };
        assert_eq!(basis.to_string().parse(), Ok(basis));
        for since in [None, Some(5)] {
            let after = agent(9);
            let next = PageCursor {
                basis,
                since,
                after,
            };
            assert_eq!(next.to_string().parse(), Ok(next));
        }
        for odd in ["", "3", "3-", "-7", "3-7/x", "3-7//x", "3-7/5"] {
            assert_eq!(odd.parse::<PageCursor>(), Err(InvalidToken), "{odd}");
        }
    }

    #[test]
    fn removed_agent_history_is_bounded() {
        let mut changes = AgentChanges::default();
        changes.note(&BTreeSet::from([agent(0)]), |_| false);
        for number in 1..=10_001 {
            changes.note(&BTreeSet::from([agent(number)]), |_| true);
        }
        assert_eq!(
            (changes.last.len(), changes.removed.len()),
            (10_001, MAX_REMOVED)
        );
        assert_eq!(changes.forgotten, 2);
        assert_eq!(changes.since(10_000, Bound::Unbounded).count(), 2);
    }
}
