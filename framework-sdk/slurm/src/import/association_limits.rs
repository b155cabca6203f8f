//! The limits of associations.
//!
//! In Slurm, a `Grp` limit covers a subtree, like a role's cap. A `Max` limit is only a default for
//! each user in the subtree, and a lower level can raise it. So it goes into the highest table
//! below which nothing is looser. A QOS that sets the same limit replaces either kind.

use std::collections::BTreeSet;
use std::rc::Rc;

use mete_model::policy::{Key, Scope, ScopeKind};

use super::accounts::{Account, Member};
use super::limits::{self, Bound, Bounds, Rule, amount, strictest};
use super::partitions::Partition;
use super::qos::Qos;
use super::setting::Setting;
use super::site::Site;

/// The `Max` limits in force for an account and for each of its users.
#[derive(Debug, Default)]
struct Maxima<'a> {
    account: Bounds,
    users: Vec<(&'a str, Bounds)>,
}

pub(super) fn translate(
    site: &mut Site<'_>,
    accounts: &[Account<'_>],
    qos: &[Qos<'_>],
    partitions: &[Partition<'_>],
) {
    let mut overrides = Overrides {
        qos,
        partitions,
        all_qos: site
            .policy
            .of_kind(ScopeKind::Qos)
            .map(|it| it.0.name.clone())
            .collect(),
        is_enforced: site.enforce.qos,
        replaced: Vec::new(),
        in_force: BTreeSet::new(),
    };
    let (mut maxima, mut caps): (Vec<Maxima<'_>>, Vec<Vec<(Rule, Bound)>>) = Default::default();
    for account in accounts {
        let own = account
            .record
            .map(|it| limits::read(it, site.enforce.limits));
        let mut inherited = account
            .parent
            .map(|it| maxima[it].account.clone())
            .unwrap_or_default();
        let mut above = account
            .parent
            .map(|it| caps[it].clone())
            .unwrap_or_default();
        above.extend(split(
            site,
            &account.scope(),
            own.unwrap_or_default(),
            &mut inherited,
        ));
        let mut users = Vec::new();
        for (user, member) in &account.members {
            let (own, mut bounds) = (
                limits::read(member.record, site.enforce.limits),
                inherited.clone(),
            );
            let own = split(
                site,
                &Scope::role_user(&account.role, user),
                own,
                &mut bounds,
            );
            for (rule, bound) in above.iter().chain(&own) {
                overrides.note_looser(member, rule, bound);
            }
            bounds.retain(|rule, bound| overrides.leave_in_force(member, rule, bound));
            users.push((*user, bounds));
        }
        maxima.push(Maxima {
            account: inherited,
            users,
        });
        caps.push(above);
    }
    for source in &overrides.replaced {
        if !overrides.in_force.contains(&Rc::as_ptr(source)) {
            source.no_effect("every QOS of its users sets this limit too, and has precedence");
        }
    }
    let users = maxima.iter().flat_map(|it| &it.users).map(|it| &it.1);
    let bounds = maxima.iter().map(|it| &it.account).chain(users);
    for rule in bounds.flat_map(Bounds::keys).collect::<BTreeSet<_>>() {
        place(site, rule, accounts, &maxima);
    }
}

/// Writes and returns an association's `Grp` limits, and adds the others to `maxima`.
fn split(
    site: &mut Site<'_>,
    scope: &Scope,
    own: Bounds,
    maxima: &mut Bounds,
) -> Vec<(Rule, Bound)> {
    let (caps, others): (Vec<_>, Vec<_>) = own.into_iter().partition(|it| it.0.0 == Key::Cap);
    maxima.extend(others);
    for (rule, bound) in &caps {
        let rules = site.policy.table(scope.clone());
        // The cluster may have a cap from `MaxJobCount`.
        let known = rules
            .limits(Key::Cap)
            .zip(rule.1.as_ref())
            .and_then(|(all, it)| all.get(it).copied());
        limits::write(
            rules,
            rule,
            known.map_or(bound.amount, |it| it.min(bound.amount)),
        );
    }
    caps
}

/// Writes one rule into as few tables as possible.
fn place(site: &mut Site<'_>, rule: &Rule, accounts: &[Account<'_>], maxima: &[Maxima<'_>]) {
    const NONE: u64 = u64::MAX;
    let of = |bounds: &Bounds| amount(bounds, rule).unwrap_or(NONE);
    let mut loosest = vec![0; accounts.len()];
    for (index, account) in accounts.iter().enumerate().rev() {
        let users = maxima[index].users.iter().map(|it| of(&it.1));
        let children = account.children.iter().map(|it| loosest[*it]);
        loosest[index] = users.chain(children).max().unwrap_or(0);
    }
    let is_count = rule.0 == Key::CapPerUser;
    let user_rule = (if is_count { Key::Cap } else { rule.0 }, rule.1.clone());
    let mut written: Vec<u64> = Vec::new();
    for (index, account) in accounts.iter().enumerate() {
        let mut bound = account.parent.map_or(NONE, |it| written[it]);
        let own = of(&maxima[index].account);
        // Slurm counts a user's jobs in each account separately, and a role those of its subtree.
        let may_hold = !is_count || (account.children.is_empty() && account.parent.is_some());
        if may_hold && loosest[index] <= own && own < bound {
            limits::write(site.policy.table(account.scope()), rule, own);
            bound = own;
        }
        for (user, bounds) in maxima[index].users.iter().filter(|it| of(&it.1) < bound) {
            let rules = site.policy.table(Scope::role_user(&account.role, user));
            let cap = rules
                .limits(user_rule.0)
                .zip(rule.1.as_ref())
                .and_then(|(all, it)| all.get(it).copied());
            limits::write(rules, &user_rule, of(bounds).min(cap.unwrap_or(NONE)));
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

impl Overrides<'_> {
    fn usable<'a>(&'a self, member: &'a Member<'_>) -> &'a BTreeSet<String> {
        if self.is_enforced {
            &member.qos.allowed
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

    /// Whether a `Max` limit binds any job of a user.
    fn leave_in_force(&mut self, member: &Member<'_>, rule: &Rule, bound: &Bound) -> bool {
        let replaces = |name: &String| {
            let qos = self.qos.iter().find(|it| it.name == *name);
            qos.is_some_and(|it| Self::replacement(&it.bounds, rule).is_some())
        };
        let usable = self.usable(member);
        if !usable.is_empty() && usable.iter().all(replaces) {
            self.replaced.push(Rc::clone(&bound.source));
            return false;
        }
        self.in_force.insert(Rc::as_ptr(&bound.source));
        self.note_looser(member, rule, bound);
        true
    }

    /// Notes each QOS with which a user could exceed a limit in Slurm.
    fn note_looser(&self, member: &Member<'_>, rule: &Rule, bound: &Bound) {
        let qos = self
            .qos
            .iter()
            .filter(|it| self.usable(member).contains(&it.name));
        let qos = qos.map(|it| ("with QOS", it.name.as_str(), &it.bounds));
        let partitions = self.partitions.iter();
        let partitions = partitions.map(|it| ("in partition", it.record.name(), &it.qos_bounds));
        for (kind, name, bounds) in qos.chain(partitions) {
            // Even a lower cap lets the sum with other jobs exceed this one.
            let is_looser = |it| it > bound.amount || limits::is_cap(rule.0);
            if Self::replacement(bounds, rule).is_some_and(is_looser) {
                let reason = format!("it also binds jobs {kind} {name}, which Slurm exempts");
                bound.source.approximated(reason);
            }
        }
    }
}
