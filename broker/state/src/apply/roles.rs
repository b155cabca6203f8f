//! Creates, changes and removes roles. A role that is in use cannot be removed.
//!
//! A change is atomic, and [`super::role_tree`] validates the tree that would result.

use std::borrow::Cow;

use mete_model::quota::settings::{
    QUOTAS, SETTINGS, SettingValue, SettingsPatch, required_feature,
};
use mete_model::quota::{
    HUNDRED_PERCENT, Percentages, RoleExtras, RolePatch, RoleQuota, RootQuota,
};
use mete_model::{Code, RolePath, Span};

use super::validate::Faults;
use super::{ApplyContext, Plan, masters, percent, preview_of, role_tree};
use crate::command::ChangeRoles;
use crate::edits::{Edited, RoleEdit};
use crate::effect::{Change, Verdict};
use crate::limits::{
    KINDS_OF_A_ROLE, LARGEST_RESERVE_DEPTH, LARGEST_TIER, LARGEST_WEIGHT_MILLI, MAX_QUOTA_SPAN,
    ROLES, ROLES_OF_A_CHANGE,
};
use crate::record::Role;
use crate::rejection::Rejection;
use crate::state::{Preview, State};

/// The feature level that quotas need.
pub(crate) const QUOTA_LEVEL: u32 = QUOTAS.level;

/// Frameworks named in a refusal.
const MAX_NAMED_FRAMEWORKS: usize = 3;

/// A validated change of the role tree, reduced to what differs.
#[derive(Debug)]
pub(crate) struct Changing {
    puts: Vec<(RolePath, RoleQuota, RoleExtras)>,
    removes: Vec<RolePath>,
    root: Option<(RootQuota, RoleExtras)>,
    actor: String,
    verdict: Verdict,
}

/// One role's weight, as earlier releases have logged it.
pub(crate) fn set(
    state: &State,
    path: &RolePath,
    weight_milli: Option<u32>,
    actor: &str,
) -> Result<Changing, Rejection> {
    let patch = RolePatch {
        weight_milli,
        ..RolePatch::default()
    };
    let mut faults = Faults::default();
    faults.short_text("actor", actor);
    check_ranges("", &patch, &mut faults);
    faults.result()?;
    let current = state.roles.get(path).map(|role| &role.quota);
    check_role_count(state, usize::from(current.is_none()))?;
    let quota = patch.applied_to(&current.cloned().unwrap_or_default());
    let differs = current != Some(&quota);
    let put = || (path.clone(), quota, extras_of(state, path));
    Ok(Changing {
        verdict: Verdict::RoleSet {
            created: current.is_none(),
        },
        puts: differs.then(put).into_iter().collect(),
        removes: Vec::new(),
        root: None,
        actor: actor.to_owned(),
    })
}

fn extras_of(state: &State, path: &RolePath) -> RoleExtras {
    let role = state.roles.get(path);
    role.map(|role| role.extras.clone()).unwrap_or_default()
}

/// Refuses quotas and tickets until every master supports them.
pub(super) fn require_quota_level(state: &State) -> Result<(), Rejection> {
    masters::require_level(state, QUOTA_LEVEL, QUOTAS.name)
}

pub(crate) fn change(state: &State, change: &ChangeRoles) -> Result<Changing, Rejection> {
    require_quota_level(state)?;
    if let Some(feature) = required_feature(&change.extras) {
        masters::require_level(state, feature.level, feature.name)?;
    }
    validate(change)?;
    if let Some(basis) = change.basis
        && state.meta.tree_changed > basis
    {
        return Err(Rejection::new(
            Code::Conflict,
            format!(
                "the role tree changed at revision {}, after the plan was made at revision \
                 {basis}; plan again",
                state.meta.tree_changed
            ),
        ));
    }
    let mut removes = Vec::new();
    let mut named = Vec::new();
    let mut created: usize = 0;
    for (path, patch) in &change.roles {
        let current = state.roles.get(path).map(|role| &role.quota);
        let Some(patch) = patch else {
            removable(state, path)?;
            removes.push(path.clone());
            continue;
        };
        created = created.saturating_add(usize::from(current.is_none()));
        let quota = patch.applied_to(&current.cloned().unwrap_or_default());
        let extras = change.extras.roles.get(path).cloned().unwrap_or_default();
        named.push((
            path,
            quota,
            extras.applied_to(&extras_of(state, path), patch),
        ));
    }
    check_role_count(state, created)?;
    let root = change.root.applied_to(&state.meta.root);
    let mut tree = percent::tree(state);
    for path in &removes {
        tree.remove(path.as_str());
    }
    for (path, quota, extras) in &named {
        tree.insert(path.as_str(), (Cow::Borrowed(quota), &extras.percent));
    }
    let of_nodes = percent::resolve(&mut tree, state, &root);
    let puts = named.iter().filter_map(|(path, _, extras)| {
        let quota = &*tree.get(path.as_str())?.0;
        let current = state.roles.get(*path).map(|it| (&it.quota, &it.extras));
        (current != Some((quota, extras))).then(|| ((*path).clone(), quota.clone(), extras.clone()))
    });
    let puts: Vec<_> = puts.collect();
    let changed = puts.iter().map(|(path, quota, _)| (path, quota));
    role_tree::check(state, (tree, of_nodes), changed, &root)?;
    let mut root_extras = state.meta.root_extras.clone();
    root_extras.insist = change.extras.root_insist.unwrap_or(root_extras.insist);
    let differs = root != state.meta.root || root_extras != state.meta.root_extras;
    let root = differs.then_some((root, root_extras));
    Ok(Changing {
        puts,
        removes,
        root,
        actor: change.actor.clone(),
        verdict: Verdict::RoleSet {
            created: created > 0,
        },
    })
}

/// The validation that does not depend on the tree.
fn validate(change: &ChangeRoles) -> Result<(), Rejection> {
    let mut faults = Faults::default();
    faults.short_text("actor", &change.actor);
    faults.list("roles", change.roles.len(), ROLES_OF_A_CHANGE);
    for (path, patch) in &change.roles {
        if let Some(patch) = patch {
            check_ranges(&format!("{path}: "), patch, &mut faults);
            let settings = SettingsPatch {
                patch: patch.clone(),
                extras: change.extras.roles.get(path).cloned().unwrap_or_default(),
            };
            check_durations(path, &settings, &mut faults);
        }
    }
    for (path, extras) in &change.extras.roles {
        percentages(path, &extras.percent, &mut faults);
    }
    faults.list("root.counted", change.root.counted.len(), KINDS_OF_A_ROLE);
    for kind in change.root.counted.keys() {
        if !matches!(kind, mete_model::quota::Kind::Counted(_)) {
            let fault =
                format!("{kind} is reported by the agents; only count/NAME can be set here");
            faults.add("root.counted", fault);
        }
    }
    faults.result()
}

fn percentages(role: &RolePath, percent: &Percentages, faults: &mut Faults) {
    for (name, amounts) in [
        ("guarantee", &percent.guarantee),
        ("reserve", &percent.reserve),
        ("limit", &percent.limit),
    ] {
        let field = format!("{role}: {name}_percent");
        faults.list(&field, amounts.len(), KINDS_OF_A_ROLE);
        for (kind, _) in amounts.iter().filter(|(_, it)| **it > HUNDRED_PERCENT) {
            faults.add(format!("{field}.{kind}"), "is above 100%");
        }
    }
}

/// Checks the ranges of a role's settings.
fn check_ranges(role: &str, patch: &RolePatch, faults: &mut Faults) {
    let field = |name: &str| format!("{role}{name}");
    for (name, amounts) in [
        ("guarantee", &patch.guarantee),
        ("reserve", &patch.reserve),
        ("limit", &patch.limit),
    ] {
        faults.list(&field(name), amounts.len(), KINDS_OF_A_ROLE);
        for (kind, amount) in amounts {
            faults.amount(&field(&format!("{name}.{kind}")), amount.unwrap_or(0));
        }
    }
    let weight = patch.weight_milli.unwrap_or(0);
    if weight > LARGEST_WEIGHT_MILLI {
        let fault = format!("is {weight}, but must be 0 to {LARGEST_WEIGHT_MILLI}");
        faults.add(field("weight_milli"), fault);
    }
    let tier = patch.tier.unwrap_or(0);
    if tier.unsigned_abs() > LARGEST_TIER {
        let fault = format!("is {tier}, but must be -{LARGEST_TIER} to {LARGEST_TIER}");
        faults.add(field("tier"), fault);
    }
    let depth = patch.reserve_depth.unwrap_or(0);
    if depth > LARGEST_RESERVE_DEPTH {
        let fault = format!("is {depth}, but must be 0 to {LARGEST_RESERVE_DEPTH}");
        faults.add(field("reserve_depth"), fault);
    }
}

fn check_durations(role: &RolePath, settings: &SettingsPatch, faults: &mut Faults) {
    let Span(max) = MAX_QUOTA_SPAN;
    for setting in SETTINGS {
        if let Some(SettingValue::Time(Span(span))) = settings.get(setting)
            && span > max
        {
            let field = format!("{role}: {}_ms", setting.key);
            faults.add(field, format!("is {span}, but must be at most {max}"));
        }
    }
}

fn check_role_count(state: &State, created: usize) -> Result<(), Rejection> {
    if created > 0 && state.roles.len().saturating_add(created) > ROLES {
        return Err(Rejection::new(
            Code::Busy,
            format!("the limit of {ROLES} roles is reached; remove some first"),
        ));
    }
    Ok(())
}

impl Plan for Changing {
    fn preview(&self) -> Preview {
        let changes = !self.puts.is_empty() || !self.removes.is_empty() || self.root.is_some();
        preview_of(changes, &self.verdict)
    }

    fn write(self, state: &mut State, ctx: &mut ApplyContext) -> Verdict {
        // Older masters do not record this, so it is gated on the level to keep replicas equal.
        let changes = !self.puts.is_empty() || !self.removes.is_empty() || self.root.is_some();
        if changes && state.meta.level >= QUOTA_LEVEL {
            state.meta.tree_changed = ctx.revision;
            self.record_edits(state, ctx);
        }
        for (path, quota, extras) in self.puts {
            let current = state.roles.get(&path);
            let role = Role {
                path: path.clone(),
                quota,
                extras,
                created: current.map_or(ctx.at, |role| role.created),
                revision: ctx.revision,
            };
            state.roles.insert(path.clone(), role);
            ctx.changed(Change::Role(path));
        }
        for path in self.removes {
            state.roles.remove(&path);
            ctx.changed(Change::Role(path));
        }
        if let Some(root) = self.root {
            (state.meta.root, state.meta.root_extras) = root;
            for ticket in state.tickets_with_counted().collect::<Vec<_>>() {
                ctx.changed(Change::Ticket(ticket));
            }
        }
        percent::refresh(state, ctx);
        self.verdict
    }
}

impl Changing {
    /// Appends the change to the audit history.
    fn record_edits(&self, state: &mut State, ctx: &ApplyContext) {
        let quota = |path: &RolePath| state.roles.get(path).map(|role| role.quota.clone());
        let puts = self.puts.iter();
        let puts = puts.map(|(path, after, extras)| (path, Some(after.clone()), extras.clone()));
        let removes = self.removes.iter();
        let removes = removes.map(|path| (path, None, RoleExtras::default()));
        let roles = puts.chain(removes).map(|(path, after, extras)| {
            let what = Edited::Role {
                path: path.clone(),
                before: quota(path),
                after,
            };
            (what, (extras_of(state, path), extras))
        });
        let root = self.root.iter().map(|(after, extras)| {
            let what = Edited::Root {
                before: state.meta.root.clone(),
                after: after.clone(),
            };
            (what, (state.meta.root_extras.clone(), extras.clone()))
        });
        for (what, extras) in root.chain(roles).collect::<Vec<_>>() {
            state.edits.put(RoleEdit {
                revision: ctx.revision,
                at: ctx.at,
                actor: self.actor.clone(),
                what,
                extras,
            });
        }
    }
}

pub(crate) fn remove(state: &State, path: &RolePath, actor: &str) -> Result<Changing, Rejection> {
    let mut faults = Faults::default();
    faults.short_text("actor", actor);
    faults.result()?;
    removable(state, path)?;
    percent::check_removal(state, path)?;
    Ok(Changing {
        puts: Vec::new(),
        removes: vec![path.clone()],
        root: None,
        actor: actor.to_owned(),
        verdict: Verdict::Done,
    })
}

/// Checks that no framework holds the role and no run is charged to it.
fn removable(state: &State, path: &RolePath) -> Result<(), Rejection> {
    if !state.roles.contains_key(path) {
        return Err(Rejection::new(
            Code::NotFound,
            format!("role '{path}' not found"),
        ));
    }
    let mut holders = state
        .frameworks
        .values()
        .filter(|framework| framework.settings.roles.contains(path))
        .map(|framework| framework.name.as_str());
    let named: Vec<&str> = holders.by_ref().take(MAX_NAMED_FRAMEWORKS).collect();
    if !named.is_empty() {
        let more = holders.count();
        let more = if more > 0 {
            format!(" and {more} more")
        } else {
            String::new()
        };
        let named = named.join("', '");
        return Err(Rejection::new(
            Code::InUse,
            format!(
                "role '{path}' is held by framework '{named}'{more}; remove it from their roles \
                 first"
            ),
        ));
    }
    // A framework that left the role, or was torn down, may still have runs in it.
    if state.ledger.is_charged(path) {
        return Err(Rejection::new(
            Code::InUse,
            format!("role '{path}' still has runs that have not ended; wait for them to end"),
        ));
    }
    Ok(())
}
