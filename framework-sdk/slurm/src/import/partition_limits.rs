//! The limits of users who have an association for each partition.
//!
//! The policy has no table for one user in one partition. So the user's table gets what holds over
//! all partitions, and the partition's what holds for all its users. Neither is tighter than Slurm's,
//! and together they are exact where everybody has one account and the same limits.

use std::collections::{BTreeMap, BTreeSet};

use mete_model::Span;
use mete_model::policy::Key;

use super::accounts::Member;
use super::limits::{self, Bounds, Rule, amount};
use super::partitions::Partition;
use super::site::Site;

const UNLIMITED: u64 = u64::MAX;

/// Every dump has this user without limits, which must not lift everybody's.
const SUPERUSER: &str = "root";

fn limit(bounds: &Bounds, rule: &Rule) -> u64 {
    amount(bounds, rule).unwrap_or(UNLIMITED)
}

/// What two associations allow together. Each counts its own jobs.
fn together(rule: &Rule, a: u64, b: u64) -> u64 {
    if limits::is_cap(rule.0) {
        a.saturating_add(b)
    } else {
        a.max(b)
    }
}

/// The limits of a user in an account.
pub(super) struct UserLimits<'a> {
    user: &'a str,
    role: &'a str,
    member: &'a Member<'a>,
    /// In the order of its associations.
    each: Vec<Bounds>,
    /// What they allow together.
    pub(super) overall: Bounds,
}

impl<'a> UserLimits<'a> {
    pub(super) fn new(
        user: &'a str,
        role: &'a str,
        member: &'a Member<'a>,
        each: Vec<Bounds>,
    ) -> Self {
        let mut overall = each.first().cloned().unwrap_or_default();
        overall.retain(|rule, bound| {
            bound.amount = each
                .iter()
                .fold(0, |all, it| together(rule, all, limit(it, rule)));
            bound.amount != UNLIMITED
        });
        Self {
            user,
            role,
            member,
            each,
            overall,
        }
    }

    /// Whether a limit of one association needs more than the user's table.
    fn is_stricter(&self, bounds: &Bounds, rule: &Rule) -> bool {
        limit(bounds, rule) < limit(&self.overall, rule)
    }
}

/// Gives a partition the loosest of its users' limits there, and notes who gains by that.
pub(super) fn translate(site: &mut Site<'_>, partition: &Partition<'_>, all: &[UserLimits<'_>]) {
    let name = partition.record.name();
    let users = all.iter().filter(|it| partition.admits_role(it.role));
    let users = Vec::from_iter(users.filter_map(|it| Some((it, it.member.association_in(name)?))));
    let mut rules = BTreeSet::new();
    for (user, at) in &users {
        let own = &user.each[*at];
        rules.extend(own.keys().filter(|it| user.is_stricter(own, it)));
    }
    for rule in rules {
        let mut by_user = BTreeMap::new();
        for (user, at) in &users {
            let known = by_user.entry(user.user).or_insert(0);
            *known = together(rule, *known, limit(&user.each[*at], rule));
        }
        let of_superuser = by_user.remove(SUPERUSER);
        let loosest = by_user.into_iter().max_by_key(|it| it.1);
        let (holder, loosest) = loosest.unwrap_or((SUPERUSER, UNLIMITED));
        write(site, partition, rule, loosest);
        if of_superuser.is_some_and(|it| it > loosest) {
            let reason = "the limits of its users' associations also bind root";
            partition.record.on_head(|it| it.approximated(reason));
        }
        for (user, at) in users
            .iter()
            .filter(|(it, at)| it.is_stricter(&it.each[*at], rule))
        {
            let bound = &user.each[*at][rule];
            if bound.amount < loosest {
                let allowed = describe(rule, loosest.min(limit(&user.overall, rule)));
                let reason = format!(
                    "a partition has one limit for all, which must allow what {holder} may do in \
                     all accounts, so the user gets {allowed} in"
                );
                bound.source.approximated_for(&reason, name);
            } else if limits::is_cap(rule.0) && user.member.associations[*at].partitions.is_none() {
                bound
                    .source
                    .approximated_for("it is counted separately in each of", name);
            }
        }
    }
}

fn write(site: &mut Site<'_>, partition: &Partition<'_>, (key, measure): &Rule, amount: u64) {
    if amount == UNLIMITED {
        return;
    }
    let key = if limits::is_cap(*key) {
        Key::CapPerUser
    } else {
        *key
    };
    let rules = site.policy.table(partition.scope());
    limits::write(rules, &(key, measure.clone()), amount);
    // Jobs then get the maximum.
    if key == Key::MaxTime && rules.time(Key::DefaultTime) > rules.time(key) {
        rules.0.remove(&Key::DefaultTime);
    }
}

fn describe(rule: &Rule, amount: u64) -> String {
    match &rule.1 {
        _ if amount == UNLIMITED => "no limit".to_owned(),
        Some(measure) => measure.amount(amount),
        None => Span(amount).to_string(),
    }
}
