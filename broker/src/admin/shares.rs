//! Reports fair share over time: the usage of roles and users, and the order of the waiting jobs.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use mete_model::policy::{Cap, CapExcess, Key, Measure, ScopeKind, Submission};
use mete_model::quota::{Charge, Kind};
use mete_model::{Claim, ClaimId, FrameworkId, RolePath, Terms, Timestamp};
use mete_proto::admin::v1 as wire;
use mete_proto::convert::policy::{write_cap_usage, write_scope};
use mete_proto::convert::write_band;
use mete_proto::types::v1 as types;
use mete_state::recent_usage::MeanUsage;
use mete_state::{ClaimRecord, State};

use super::role_history::is_at_or_below;
use super::rows::framework_name;
use crate::leader::offers::users::UserRanks;

/// One in the fixed-point form of [`State::measure_usage`].
const ONE: f64 = (1_u64 << 48) as f64;

fn amounts(charge: &Charge) -> Vec<types::Amount> {
    let amounts = charge.iter().map(|(kind, amount)| types::Amount {
        kind: kind.to_string(),
        amount: Some(amount),
    });
    amounts.collect()
}

fn share(state: &State, role: &str, (recent, held): (&MeanUsage, &Charge)) -> wire::Share {
    let usage = state.measure_usage(recent) as f64;
    let relative_to = |unit: Charge| match state.measure_usage(&MeanUsage::of(&unit)) {
        0 => usage / ONE,
        unit => usage / unit as f64,
    };
    let weighted = state.usage_weights().keys();
    let cluster = weighted.map(|kind| (kind.clone(), state.capacity_of(kind)));
    wire::Share {
        role: role.to_owned(),
        recent: amounts(&recent.rounded()),
        usage: relative_to(cluster.collect()),
        cpu_equivalents: relative_to([(Kind::Cpu, 1000)].into_iter().collect()),
        held: amounts(held),
        ..wire::Share::default()
    }
}

/// Fills in the fractions and ranks of siblings.
fn compare(siblings: &mut [wire::Share]) {
    let fraction = |part: f64, all: f64| if all > 0.0 { part / all } else { 0.0 };
    let weights: f64 = siblings.iter().map(|it| f64::from(it.weight_milli)).sum();
    let usage: f64 = siblings.iter().map(|it| it.usage).sum();
    let score = |it: &wire::Share| match it.weight_milli {
        0 => f64::INFINITY,
        milli => it.usage / f64::from(milli),
    };
    let mut scores: Vec<f64> = siblings.iter().map(score).collect();
    scores.sort_by(f64::total_cmp);
    for it in siblings {
        it.weight_fraction = fraction(it.weight_milli.into(), weights);
        it.usage_fraction = fraction(it.usage, usage);
        if !it.user.is_empty() {
            it.rank = count(scores.partition_point(|other| *other < score(it)) + 1);
        }
    }
}

fn count(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}

/// The claims of jobs that wait, with their effective terms.
fn waiting(state: &State) -> impl Iterator<Item = (&ClaimRecord, Terms)> {
    let records = state.frameworks().flat_map(|it| state.claims(it.id));
    let records = records.filter(|it| it.remaining() > 0);
    let claims = records.map(|it| (it, state.terms_of(it.framework, &it.claim)));
    claims.filter(|(_, terms)| terms.job().is_some())
}

/// The users of each role: those with usage or waiting jobs, and those whom the policy names there.
fn users(state: &State, now: Timestamp) -> BTreeMap<(RolePath, String), wire::Share> {
    let mut names = BTreeSet::new();
    for (record, terms) in waiting(state) {
        names.extend(
            terms
                .job()
                .map(|it| (record.claim.role.clone(), it.user.clone())),
        );
    }
    for (scope, rules) in &state.policy().tables {
        let (role, users) = match scope.kind {
            ScopeKind::RoleUser => (Some(scope.name.as_str()), vec![&scope.user]),
            ScopeKind::User => (rules.name(Key::DefaultRole), vec![&scope.name]),
            ScopeKind::Role => {
                let users = rules.names(Key::AllowUsers).into_iter().flatten();
                (Some(scope.name.as_str()), users.collect())
            }
            ScopeKind::Cluster | ScopeKind::Partition | ScopeKind::Qos => continue,
        };
        if let Some(role) = role.and_then(|it| RolePath::new(it).ok()) {
            names.extend(users.into_iter().map(|it| (role.clone(), it.clone())));
        }
    }
    let mut users: BTreeMap<_, _> = names
        .into_iter()
        .map(|it| (it, wire::Share::default()))
        .collect();
    for (account, recent, meter) in state.user_usage(now) {
        let held = meter
            .held
            .iter()
            .map(|(kind, it)| (kind.clone(), *it))
            .collect();
        let key = (account.role.clone(), account.user.to_string());
        users.insert(key, share(state, "", (&recent, &held)));
    }
    users.retain(|(_, user), _| !user.is_empty());
    for ((role, user), share) in &mut users {
        let rules = state.policy().rules_for(Submission {
            user,
            role,
            partition: "",
            qos: "",
        });
        share.weight_milli = u32::try_from(rules.weight()).unwrap_or(u32::MAX);
        (share.role, share.user) = (role.to_string(), user.clone());
    }
    users
}

/// The shares of the selected roles and users.
pub(crate) fn shares(
    state: &State,
    request: &wire::GetSharesRequest,
    now: Timestamp,
) -> wire::GetSharesResponse {
    let budgets = budgets(state, request, now);
    if request.only_budgets {
        return wire::GetSharesResponse {
            budgets,
            ..wire::GetSharesResponse::default()
        };
    }
    // Roles by their parent, and users by their role.
    let mut groups: BTreeMap<(String, bool), Vec<wire::Share>> = BTreeMap::new();
    let users = users(state, now);
    let paths = state
        .roles()
        .map(|it| &it.path)
        .chain(users.keys().map(|it| &it.0));
    let paths: BTreeSet<&str> = paths.flat_map(RolePath::with_ancestors).collect();
    for path in paths.into_iter().filter_map(|it| RolePath::new(it).ok()) {
        let usage = (&state.recent_usage(&path, now), &state.used_by_role(&path));
        let share = wire::Share {
            weight_milli: state.role(&path).map_or(1000, |it| it.quota.weight_milli),
            ..share(state, path.as_str(), usage)
        };
        let parent = path.as_str().rsplit_once('/').map_or("", |it| it.0);
        groups
            .entry((parent.to_owned(), false))
            .or_default()
            .push(share);
    }
    for share in users.into_values() {
        groups
            .entry((share.role.clone(), true))
            .or_default()
            .push(share);
    }
    groups.values_mut().for_each(|siblings| compare(siblings));
    let is_selected = |user: &String| request.users.is_empty() || request.users.contains(user);
    let mut shares: Vec<_> = groups.into_values().flatten().collect();
    shares.retain(|it| {
        is_at_or_below(&it.role, &request.role) && (it.user.is_empty() || is_selected(&it.user))
    });
    shares.sort_by(|a, b| {
        a.role
            .split('/')
            .cmp(b.role.split('/'))
            .then(a.user.cmp(&b.user))
    });
    let caps = state.used_caps().filter(|cap| {
        let is_role = matches!(cap.scope.kind, ScopeKind::Role | ScopeKind::RoleUser);
        let user = match cap.scope.kind {
            ScopeKind::User => Some(&cap.scope.name),
            ScopeKind::RoleUser => Some(&cap.scope.user),
            ScopeKind::Cluster | ScopeKind::Partition | ScopeKind::Qos | ScopeKind::Role => {
                (cap.key == Key::CapPerUser).then_some(&cap.holder)
            }
        };
        user.is_none_or(is_selected) && (!is_role || is_at_or_below(&cap.scope.name, &request.role))
    });
    wire::GetSharesResponse {
        shares,
        caps: caps.flat_map(|cap| cap_usage(state, cap)).collect(),
        budgets,
        half_life_ms: state.usage_half_life().map_or(0, |it| it.0),
    }
}

/// The budgets that the selected users and roles draw on.
fn budgets(state: &State, request: &wire::GetSharesRequest, now: Timestamp) -> Vec<wire::Budget> {
    let has_user = |user: &String| request.users.is_empty() || request.users.contains(user);
    let is_by_user = state.has_budgets() && request.role.is_empty() && !request.users.is_empty();
    let own = is_by_user.then(|| {
        let known = users(state, now)
            .into_keys()
            .filter(|it| has_user(&it.1))
            .map(|it| it.0);
        Vec::from_iter(
            known.chain(
                request
                    .users
                    .iter()
                    .filter_map(|it| state.policy().default_role(it, "")),
            ),
        )
    });
    let has_role = |role: &str| match &own {
        Some(own) => own.iter().any(|it| is_at_or_below(it.as_str(), role)),
        None => is_at_or_below(role, &request.role) || is_at_or_below(&request.role, role),
    };
    let selected = state.balances(now).filter(|(scope, _)| match scope.kind {
        ScopeKind::Role => has_role(&scope.name),
        ScopeKind::User => has_user(&scope.name),
        ScopeKind::RoleUser => has_user(&scope.user) && is_at_or_below(&scope.name, &request.role),
        ScopeKind::Cluster | ScopeKind::Partition | ScopeKind::Qos => true,
    });
    let rows = selected.map(|(scope, it)| wire::Budget {
        scope: Some(write_scope(scope)),
        limit_ms: it.limit,
        spent_ms: it.spent,
        set_aside_ms: it.set_aside,
        left_ms: it.left(),
        since_ms: Some(it.since.0).filter(|it| *it > 0),
        renews_ms: it.renews.map(|it| it.0),
        spills: state.policy().spills(scope),
    });
    rows.collect()
}

fn cap_usage(state: &State, cap: &Cap) -> Vec<types::CapUsage> {
    let limits = if cap.key == Key::Preemptible {
        Some(state.non_preemptible_limits(&cap.scope.name, &|_, _| 0))
    } else {
        let rules = state.policy().tables.get(&cap.scope);
        rules.and_then(|it| it.limits(cap.key)).cloned()
    };
    let limits = limits
        .into_iter()
        .flatten()
        .filter(|it| it.0 != Measure::Queued);
    let usage = limits.map(|(measure, limit)| CapExcess {
        cap: cap.clone(),
        used: state.cap_usage(cap, &measure),
        measure,
        limit,
        wanted: 0,
    });
    usage.map(|it| write_cap_usage(&it)).collect()
}

fn job_of(claim: &Claim) -> &str {
    claim
        .labels
        .get("job")
        .map_or(claim.id.as_str(), String::as_str)
}

/// All waiting jobs by role and in order, each with its first claim.
pub(crate) fn queue_order(
    state: &State,
    now: Timestamp,
) -> Vec<((FrameworkId, ClaimId), wire::QueueEntry)> {
    let claims = waiting(state).filter(|(_, terms)| terms.job().is_some_and(|it| !it.alternative));
    let claims =
        claims.map(|(record, terms)| ((record.framework, record.claim.id.clone()), record, terms));
    let mut claims: Vec<_> = claims.collect();
    let mut ranks = UserRanks::default();
    for (key, record, terms) in &claims {
        ranks.set(key, Some((&record.claim, terms)), state, now);
    }
    claims.sort_by_cached_key(|(key, record, terms)| {
        let urgency = ranks
            .get(key.0, &key.1)
            .urgency(record.submitted.0, record.claim.priority);
        (
            record.claim.role.clone(),
            Reverse(terms.band),
            urgency,
            record.declared,
        )
    });
    let mut seen = BTreeSet::new();
    claims.retain(|(key, record, _)| seen.insert((key.0, job_of(&record.claim))));
    let mut entries = Vec::new();
    for queue in claims.chunk_by(|a, b| a.1.claim.role == b.1.claim.role) {
        let levels: BTreeSet<i64> = queue
            .iter()
            .map(|it| ranks.get(it.0.0, &it.0.1).usage)
            .collect();
        let levels: Vec<i64> = levels.into_iter().collect();
        for (position, (key, record, terms)) in (1..).zip(queue) {
            let (job, rank) = (
                terms.job().cloned().unwrap_or_default(),
                ranks.get(key.0, &key.1),
            );
            let entry = wire::QueueEntry {
                job: job_of(&record.claim).to_owned(),
                framework: framework_name(state, key.0),
                role: record.claim.role.to_string(),
                user: job.user,
                partition: job.partition,
                qos: job.qos,
                position,
                queue_length: count(queue.len()),
                band: write_band(terms.band).into(),
                tier: rank.tier,
                policy_priority: rank.priority,
                usage_rank: count(levels.partition_point(|it| *it < rank.usage) + 1),
                priority: record.claim.priority,
                waited_ms: now.since(record.submitted).0.saturating_add(rank.waited.0),
                cap: None,
                disconnected: false,
            };
            entries.push((key.clone(), entry));
        }
    }
    entries
}
