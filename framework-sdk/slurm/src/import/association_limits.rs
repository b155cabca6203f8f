//! The limits of associations.
//!
//! In Slurm, a `Grp` limit covers a subtree, like a role's cap. A `Max` limit is only a default for
//! each user in the subtree, and a lower level can raise it. So it goes into the highest table
//! below which nothing is looser. A QOS that sets the same limit replaces either kind.

use std::collections::BTreeSet;
use std::rc::Rc;

use mete_model::policy::{Key, Scope, ScopeKind};

use super::accounts::{Account, Association};
use super::limits::{self, Bound, Bounds, Rule, amount, strictest};
use super::partition_limits::{self, UserLimits};
use super::partitions::Partition;
use super::qos::Qos;
use super::setting::{Record, Setting};
use super::site::Site;

/// The limits in force for an account and for each of its users.
#[derive(Debug, Default)]
struct Level<'a> {
    account: InForce,
    users: Vec<(&'a str, Bounds)>,
}

/// An association's limits, with those of its ancestors.
#[derive(Clone, Debug, Default)]
struct InForce {
    maxima: Bounds,
    caps: Vec<(Rule, Bound)>,
}

impl InForce {
    /// Adds a child's limits, and also returns its own `Grp` limits.
    fn below(&self, site: &Site<'_>, record: Option<&Record>) -> (Self, Bounds) {
        let own = record.map(|it| limits::read(it, site.enforce.limits));
        let (caps, maxima) = split_caps(own.unwrap_or_default());
        let mut child = self.clone();
        child.caps.extend(caps.clone());
        child.maxima.extend(maxima);
        (child, caps)
    }
}

/// The `Grp` limits and the `Max` limits.
fn split_caps(bounds: Bounds) -> (Bounds, Bounds) {
    bounds.into_iter().partition(|(rule, _)| rule.0 == Key::Cap)
}

fn write_caps(site: &mut Site<'_>, scope: &Scope, caps: &Bounds) {
    for (rule, bound) in caps {
        limits::write(site.policy.table(scope.clone()), rule, bound.amount);
    }
}

pub(super) fn translate(
    site: &mut Site<'_>,
    accounts: &[Account<'_>],
    qos: &[Qos<'_>],
    partitions: &[Partition<'_>],
) {
    let mut overrides = Overrides::new(site, qos, partitions);
    let (mut levels, none) = (Vec::<Level<'_>>::new(), InForce::default());
    let mut members = Vec::new();
    for account in accounts {
        let above = account.parent.map_or(&none, |it| &levels[it].account);
        let (in_force, caps) = above.below(site, account.record);
        write_caps(site, &account.scope(), &caps);
        let mut users = Vec::new();
        for (user, member) in &account.members {
            let each = member.associations.iter().map(|association| {
                let (own, mut bounds) = in_force.below(site, Some(association.record));
                bounds.extend(overrides.remaining(association, own));
                bounds
            });
            let limits = UserLimits::new(user, &account.role, member, each.collect());
            let (caps, maxima) = split_caps(limits.overall.clone());
            write_caps(site, &Scope::role_user(&account.role, user), &caps);
            users.push((*user, maxima));
            members.push(limits);
        }
        levels.push(Level {
            account: in_force,
            users,
        });
    }
    for partition in partitions {
        partition_limits::translate(site, partition, &members);
    }
    overrides.note_replaced();
    let users = levels.iter().flat_map(|it| &it.users).map(|it| &it.1);
    let bounds = levels.iter().map(|it| &it.account.maxima).chain(users);
    for rule in bounds.flat_map(Bounds::keys).collect::<BTreeSet<_>>() {
        place(site, rule, accounts, &levels);
    }
}

/// Writes one rule into as few tables as possible.
fn place(site: &mut Site<'_>, rule: &Rule, accounts: &[Account<'_>], levels: &[Level<'_>]) {
    const NONE: u64 = u64::MAX;
    let of = |bounds: &Bounds| amount(bounds, rule).unwrap_or(NONE);
    let mut loosest = vec![0; accounts.len()];
    for (index, account) in accounts.iter().enumerate().rev() {
        let users = levels[index].users.iter().map(|it| of(&it.1));
        let children = account.children.iter().map(|it| loosest[*it]);
        loosest[index] = users.chain(children).max().unwrap_or(0);
    }
    let is_count = rule.0 == Key::CapPerUser;
    let user_rule = (if is_count { Key::Cap } else { rule.0 }, rule.1.clone());
    let mut written: Vec<u64> = Vec::new();
    for (index, account) in accounts.iter().enumerate() {
        let mut bound = account.parent.map_or(NONE, |it| written[it]);
        let own = of(&levels[index].account.maxima);
        // Slurm counts a user's jobs in each account separately, and a role those of its subtree.
        let may_hold = !is_count || (account.children.is_empty() && account.parent.is_some());
        if may_hold && loosest[index] <= own && own < bound {
            limits::write(site.policy.table(account.scope()), rule, own);
            bound = own;
        }
        for (user, bounds) in levels[index].users.iter().filter(|it| of(&it.1) < bound) {
            let rules = site.policy.table(Scope::role_user(&account.role, user));
            limits::write(rules, &user_rule, of(bounds));
        }
        written.push(bound);
    }
}

/// Finds the limits of associations that a QOS replaces.
struct Overrides<'a> {
    qos: &'a [Qos<'a>],
    partitions: &'a [Partition<'a>],
    all_qos: BTreeSet<String>,
    is_enforced: bool,
    /// The settings that are replaced for some user, and those that are not for some.
    replaced: Vec<Rc<Setting>>,
    in_force: BTreeSet<*const Setting>,
}

impl<'a> Overrides<'a> {
    fn new(site: &Site<'_>, qos: &'a [Qos<'a>], partitions: &'a [Partition<'a>]) -> Self {
        let tables = site.policy.of_kind(ScopeKind::Qos);
        Self {
            qos,
            partitions,
            all_qos: tables.map(|it| it.0.name.clone()).collect(),
            is_enforced: site.enforce.qos,
            replaced: Vec::new(),
            in_force: BTreeSet::new(),
        }
    }

    /// The `Max` limits that bind any job of a user.
    fn remaining(&mut self, association: &Association<'_>, mut own: InForce) -> Bounds {
        for (rule, bound) in &own.caps {
            self.note_looser(association, rule, bound);
        }
        own.maxima
            .retain(|rule, bound| self.binds(association, rule, bound));
        own.maxima
    }

    fn note_replaced(&self) {
        for source in &self.replaced {
            if !self.in_force.contains(&Rc::as_ptr(source)) {
                source.no_effect("every QOS of its users sets this limit too, and has precedence");
            }
        }
    }

    fn usable<'b>(&'b self, association: &'b Association<'_>) -> &'b BTreeSet<String> {
        if self.is_enforced {
            &association.qos.allowed
        } else {
            &self.all_qos
        }
    }

    /// The limit of a QOS that takes the place of an association's.
    fn replacement(bounds: &Bounds, rule: &Rule) -> Option<u64> {
        let per_role = (Key::CapPerRole, rule.1.clone());
        let per_role = amount(bounds, &per_role).filter(|_| rule.0 == Key::CapPerUser);
        strictest(rule.0, [amount(bounds, rule), per_role])
    }

    fn binds(&mut self, association: &Association<'_>, rule: &Rule, bound: &Bound) -> bool {
        let replaces = |name: &String| {
            let qos = self.qos.iter().find(|it| it.name == *name);
            qos.is_some_and(|it| Self::replacement(&it.bounds, rule).is_some())
        };
        let usable = self.usable(association);
        if !usable.is_empty() && usable.iter().all(replaces) {
            self.replaced.push(Rc::clone(&bound.source));
            return false;
        }
        self.in_force.insert(Rc::as_ptr(&bound.source));
        self.note_looser(association, rule, bound);
        true
    }

    /// Notes each QOS with which a user could exceed a limit in Slurm.
    fn note_looser(&self, association: &Association<'_>, rule: &Rule, bound: &Bound) {
        let qos = self
            .qos
            .iter()
            .filter(|it| self.usable(association).contains(&it.name));
        let qos = qos.map(|it| ("with QOS", it.name.as_str(), &it.bounds));
        let partitions = self.partitions.iter();
        let partitions = partitions.map(|it| ("in partition", it.record.name(), &it.qos_bounds));
        for (kind, name, bounds) in qos.chain(partitions) {
            // Even a lower cap lets the sum with other jobs exceed this one.
            let is_looser = |it| it > bound.amount || limits::is_cap(rule.0);
            if Self::replacement(bounds, rule).is_some_and(is_looser) {
                let reason = format!("unlike in Slurm, it also binds jobs {kind}");
                bound.source.approximated_for(&reason, name);
            }
        }
    }
}
