//! Fair share between users: ranks each waiting claim by the policy's priority and its user's usage.
//!
//! Usage is expressed as a *level*, its logarithm plus the elapsed half-lives. Decay then changes no
//! level, so only the claims of users with running work are ever sorted again. A role's lowest level
//! counts as zero. That is also the rank of work without a user, and of jobs with a priority above
//! zero, which only operators can give. These compete by age with the jobs of the lightest user.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use mete_allocator::QueueRank;
use mete_model::{Claim, ClaimId, FrameworkId, RolePath, Span, Terms, Timestamp};
use mete_state::State;
use mete_state::accounting::Account;

type ClaimKey = (FrameworkId, ClaimId);

/// A user, and the weight of some of their jobs in thousandths.
type GroupKey = (Arc<str>, u64);

/// Users whose usage differs by less than about 2 % are equal.
const LEVELS_PER_DOUBLING: f64 = 32.0;
/// The level of a user without usage. All others are far above it.
const UNUSED: i64 = 1;
const USED: i64 = 1 << 20;
/// Running work counts as if it went on for this long, so that it counts from its start.
const LOOKAHEAD: Span = Span::minutes(1);
/// Between users of about equal usage it counts for longer. Otherwise one of them would take all
/// the nodes that become free together.
const FAR_LOOKAHEAD: Span = Span::minutes(60);
const MAX_FAR_DOUBLINGS: f64 = 0.125;
/// The time between readings, unless so few claims wait that sorting them again is cheap.
const MIN_INTERVAL: Span = Span::seconds(1);
const FEW_CLAIMS: usize = 32;

#[expect(clippy::cast_possible_truncation, reason = "the conversion saturates")]
fn level_of(state: &State, role: &RolePath, (user, weight): &GroupKey, now: Timestamp) -> i64 {
    let account = Account::new(Arc::clone(user), role.clone());
    let read = |ahead: Span| {
        let (at, half_life) = (now.after(ahead), state.usage_half_life()?);
        let usage = Some(state.decayed_usage(&account, at)).filter(|it| *it > 0)?;
        Some((usage as f64 / *weight as f64).log2() + at.0 as f64 / half_life.0 as f64)
    };
    match read(LOOKAHEAD) {
        _ if *weight == 0 => i64::MAX,
        None => UNUSED,
        Some(soon) => {
            let later = read(FAR_LOOKAHEAD).unwrap_or(soon);
            let doublings = later.min(soon + MAX_FAR_DOUBLINGS).max(soon);
            USED.saturating_add((doublings * LEVELS_PER_DOUBLING).floor() as i64)
        }
    }
}

/// What decides a claim's rank, besides its user's usage.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Waiting {
    role: RolePath,
    /// `None` if the job passes fair share.
    group: Option<GroupKey>,
    rank: QueueRank,
}

impl Waiting {
    /// `terms` are the claim's effective ones. Returns `None` for a claim of no job.
    fn of(state: &State, claim: &Claim, terms: &Terms) -> Option<Self> {
        let (job, rules) = (terms.job()?, state.rules_of(&claim.role, terms));
        Some(Self {
            role: claim.role.clone(),
            group: (claim.priority <= 0).then(|| (job.user.as_str().into(), rules.weight())),
            rank: QueueRank {
                is_booked: state.booking_of(&claim.role, terms).is_some(),
                tier: rules.tier(),
                priority: rules.priority(),
                usage: 0,
                waited: job.waited,
            },
        })
    }
}

#[derive(Clone, Debug)]
struct Group {
    level: i64,
    claims: BTreeSet<ClaimKey>,
}

/// The users with waiting claims in one role.
#[derive(Clone, Debug)]
struct RoleQueue {
    groups: BTreeMap<GroupKey, Group>,
    /// The level that counts as zero. When its users leave, it stays until the next reading.
    lowest: i64,
}

fn rank_of(level: i64, lowest: i64) -> i64 {
    if level == lowest { 0 } else { level }
}

/// The ranks of the waiting claims of jobs.
#[derive(Clone, Debug, Default)]
pub(crate) struct UserRanks {
    claims: HashMap<ClaimKey, Waiting>,
    roles: BTreeMap<RolePath, RoleQueue>,
    read_at: Timestamp,
    /// When a forecast copied the ranks. Its first rounds must not read usage that the leader has not.
    pub(super) copied_at: Option<Timestamp>,
    /// Claims whose rank has changed with another's.
    changed: Vec<ClaimKey>,
}

impl UserRanks {
    pub(crate) fn get(&self, framework: FrameworkId, claim: &ClaimId) -> QueueRank {
        let Some(waiting) = self.claims.get(&(framework, claim.clone())) else {
            return QueueRank::default();
        };
        let role = self.roles.get(&waiting.role).zip(waiting.group.as_ref());
        let usage = role.and_then(|(it, key)| Some(rank_of(it.groups.get(key)?.level, it.lowest)));
        QueueRank {
            usage: usage.unwrap_or(0),
            ..waiting.rank
        }
    }

    /// Sets or removes a waiting claim, given with its effective terms.
    pub(crate) fn set(
        &mut self,
        key: &ClaimKey,
        claim: Option<(&Claim, &Terms)>,
        state: &State,
        now: Timestamp,
    ) {
        self.note_first_use(key, state, now);
        let new = claim.and_then(|(claim, terms)| Waiting::of(state, claim, terms));
        if self.claims.get(key) == new.as_ref() {
            return;
        }
        self.remove(key);
        let Some(new) = new else { return };
        if let Some(group) = &new.group {
            let role = self.roles.entry(new.role.clone()).or_insert(RoleQueue {
                groups: BTreeMap::new(),
                lowest: i64::MAX,
            });
            let group = role
                .groups
                .entry(group.clone())
                .or_insert_with_key(|it| Group {
                    level: level_of(state, &new.role, it, now),
                    claims: BTreeSet::new(),
                });
            group.claims.insert(key.clone());
            if group.level < role.lowest {
                let before = std::mem::replace(&mut role.lowest, group.level);
                let overtaken = role.groups.values().filter(|it| it.level == before);
                self.changed
                    .extend(overtaken.flat_map(|it| &it.claims).cloned());
            }
        }
        self.claims.insert(key.clone(), new);
    }

    /// A launch changes its claim. A user's first one counts at once, or a newcomer would be their equal.
    fn note_first_use(&mut self, key: &ClaimKey, state: &State, now: Timestamp) -> Option<()> {
        let Waiting { role, group, .. } = self.claims.get(key)?;
        let (queue, key) = self.roles.get_mut(role).zip(group.as_ref())?;
        let group = queue.groups.get_mut(key).filter(|it| it.level == UNUSED)?;
        group.level = level_of(state, role, key, now);
        if group.level != UNUSED {
            self.changed.extend(group.claims.iter().cloned());
        }
        Some(())
    }

    fn remove(&mut self, key: &ClaimKey) -> Option<()> {
        let waiting = self.claims.remove(key)?;
        let (role, group) = (self.roles.get_mut(&waiting.role)?, waiting.group?);
        let claims = &mut role.groups.get_mut(&group)?.claims;
        if claims.remove(key) && claims.is_empty() {
            role.groups.remove(&group);
        }
        if role.groups.is_empty() {
            self.roles.remove(&waiting.role);
        }
        Some(())
    }

    /// Reads the users' usage, at a limited rate.
    pub(crate) fn refresh(&mut self, state: &State, now: Timestamp) {
        let is_recent = (self.read_at..self.read_at.after(MIN_INTERVAL)).contains(&now);
        if is_recent && self.claims.len() > FEW_CLAIMS || self.copied_at == Some(now) {
            return;
        }
        self.read_at = now;
        for (path, role) in &mut self.roles {
            let levels = role.groups.keys().map(|it| level_of(state, path, it, now));
            let levels: Vec<i64> = levels.collect();
            let lowest = levels.iter().copied().min().unwrap_or(UNUSED);
            for (group, level) in role.groups.values_mut().zip(levels) {
                if rank_of(group.level, role.lowest) != rank_of(level, lowest) {
                    self.changed.extend(group.claims.iter().cloned());
                }
                group.level = level;
            }
            role.lowest = lowest;
        }
    }

    /// The claims whose rank has changed since the last call, besides those that were set.
    pub(super) fn take_changed(&mut self) -> Vec<ClaimKey> {
        std::mem::take(&mut self.changed)
    }
}
