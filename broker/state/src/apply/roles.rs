//! Creates, changes and removes roles. A role that is in use cannot be removed.
//!
//! A change is atomic, and [`super::role_tree`] validates the tree that would result.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use mete_model::constraints::{MOST_CONSTRAINTS, NODE, Predicate};
use mete_model::quota::settings::{QUOTAS, Scope, SettingValue, required, required_feature};
use mete_model::quota::sharing::{Inheritable, Sharing, SharingPatch};
use mete_model::quota::{HUNDRED_PERCENT, Kind, Percentages, RolePatch, RoleQuota, RootQuota};
use mete_model::text::check_node_name;
use mete_model::{Code, RolePath, Span, Timestamp};

use super::validate::Faults;
use super::{
    ApplyContext, Plan, calendar, calendar_check, defaults, masters, owned_nodes, percent,
    preview_of, role_tree,
};
use crate::calendar::Entries;
use crate::command::ChangeRoles;
use crate::edits::{Edited, RoleEdit};
use crate::effect::{Change, Verdict};
use crate::limits::{
    KINDS_OF_A_ROLE, LARGEST_RESERVE_DEPTH, LARGEST_TIER, LARGEST_WEIGHT_MILLI, MAX_QUOTA_SPAN,
    NAMED_NODES, ROLES, ROLES_OF_A_CHANGE,
};
use crate::record::Role;
use crate::rejection::Rejection;
use crate::state::{Preview, State};

/// The feature level that quotas need.
pub(crate) const QUOTA_LEVEL: u32 = QUOTAS.level;

/// Frameworks named in a refusal.
const MAX_NAMED_FRAMEWORKS: usize = 3;

/// A validated change of the role tree, reduced to what differs.
#[derive(Clone, Debug)]
pub(crate) struct Changing {
    calendar: Option<Entries>,
    puts: Vec<(RolePath, RoleQuota)>,
    removes: Vec<RolePath>,
    root: Option<RootQuota>,
    actor: String,
    verdict: Verdict,
}

/// Creates a role, or sets its weight.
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
    let quota = patch.applied_to(&defaults::effective(state, path));
    let differs = current != Some(&quota);
    let put = || (path.clone(), quota);
    Ok(Changing {
        verdict: Verdict::RoleSet {
            created: current.is_none(),
        },
        puts: differs.then(put).into_iter().collect(),
        removes: Vec::new(),
        root: None,
        calendar: None,
        actor: actor.to_owned(),
    })
}

/// Refuses quotas and tickets until every master supports them.
pub(super) fn require_quota_level(state: &State) -> Result<(), Rejection> {
    masters::require_level(state, QUOTA_LEVEL, QUOTAS.name)
}

pub(crate) fn change(
    state: &State,
    now: Timestamp,
    change: &ChangeRoles,
) -> Result<Changing, Rejection> {
    require_quota_level(state)?;
    let feature = required_feature(change.roles.values().flatten(), &change.root.sharing);
    masters::require_level(state, feature.level, feature.name)?;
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
            removable(state, path, |name| change.calendar.contains_key(name))?;
            removes.push(path.clone());
            continue;
        };
        created = created.saturating_add(usize::from(current.is_none()));
        let quota = patch.applied_to(
            &current
                .cloned()
                .unwrap_or_else(|| defaults::built_in(state.level())),
        );
        named.push((path, quota));
    }
    check_role_count(state, created)?;
    let root = change.root.applied_to(&state.meta.root);
    if state.meta.level >= crate::SHARING_LEVEL {
        apply_defaults(state, change, &root.sharing, &mut named);
    }
    let mut requests = owned_nodes::requests(state);
    requests.retain(|path, _| !change.roles.contains_key(*path));
    let changed = named.iter().map(|(path, quota)| (*path, &*quota.sharing));
    requests.extend(changed.filter(|(_, it)| it.wants_nodes()));
    let owned = owned_nodes::check(state, &requests)?;
    let mut tree = percent::tree(state);
    for path in &removes {
        tree.remove(path.as_str());
    }
    for (path, quota) in &named {
        tree.insert(path.as_str(), Cow::Borrowed(quota));
    }
    let of_nodes = percent::resolve(&mut tree, state, &root);
    let puts = named.iter().filter_map(|(path, _)| {
        let quota = &**tree.get(path.as_str())?;
        let current = state.roles.get(*path).map(|it| &it.quota);
        (current != Some(quota)).then(|| ((*path).clone(), quota.clone()))
    });
    let puts: Vec<_> = puts.collect();
    let changed = puts.iter().map(|(path, quota)| (path, quota));
    let differs = root != state.meta.root;
    let has_new_roles = differs || !puts.is_empty() || !removes.is_empty();
    if has_new_roles || change.calendar.is_empty() {
        role_tree::check(state, (tree, of_nodes), changed, &root, &owned)?;
    }
    let changing = Changing {
        calendar: calendar_check::patched(state, &change.calendar, now)?,
        puts,
        removes,
        root: differs.then_some(root),
        actor: change.actor.clone(),
        verdict: Verdict::RoleSet {
            created: created > 0,
        },
    };
    if state.has_calendar() || changing.calendar.is_some() {
        let mut after = state.clone();
        changing
            .clone()
            .write(&mut after, &mut ApplyContext::new(state.revision(), now));
        calendar_check::check(state, &after, has_new_roles, now)?;
    }
    Ok(changing)
}

/// Resolves the named roles against the `defaults` tables as they will be after the change.
fn apply_defaults(
    state: &State,
    change: &ChangeRoles,
    root: &Sharing,
    named: &mut [(&RolePath, RoleQuota)],
) {
    let tables = named
        .iter()
        .map(|(path, quota)| ((*path).clone(), Arc::clone(&quota.sharing)));
    let tables: BTreeMap<RolePath, Arc<Sharing>> = tables.collect();
    for (path, quota) in named {
        let path: &RolePath = path;
        let inherited = defaults::inherited(state, path, root, |it| {
            if change.roles.contains_key(it) {
                tables.get(it).map(|table| &**table)
            } else {
                state.role(it).map(|role| &*role.quota.sharing)
            }
        });
        let patch = change.roles.get(path).and_then(Option::as_ref);
        let dropped = patch.map(|it| &it.sharing.set.inherited);
        defaults::resolve(state, quota, &inherited, |setting: Inheritable| {
            let is_kept = dropped.is_none_or(|it| !it.contains(&setting));
            patch.is_some_and(|it| setting.is_set_by(it))
                || (is_kept && defaults::is_own(state, path, setting))
        });
    }
}

/// Checks the sharing settings of a role with this patch, or of the root if there is none.
fn check_sharing(
    role: &str,
    patch: Option<&RolePatch>,
    sharing: &SharingPatch,
    faults: &mut Faults,
) {
    for setting in sharing.settings() {
        let field = format!("{role}: {}", setting.key);
        match (setting.scope, patch) {
            (Scope::Role, None) => faults.add(field.clone(), "needs a role"),
            (Scope::Root, Some(_)) => faults.add(field.clone(), "applies only to the root, '/'"),
            (Scope::Role | Scope::Root | Scope::Any, _) => {}
        }
        if let Some(value) = setting.value_in(&sharing.set) {
            check_value(&value, &field, faults);
        }
    }
    for setting in &sharing.set.inherited {
        let fault = match patch {
            None => "needs a role".to_owned(),
            Some(it) if setting.is_set_by(it) => {
                format!("{} is also set; give one", setting.name())
            }
            Some(_) => continue,
        };
        faults.add(format!("{role}: inherit"), fault);
    }
}

fn check_value(value: &SettingValue, field: &str, faults: &mut Faults) {
    match value {
        SettingValue::Time(span) | SettingValue::Delay(span) if *span > MAX_QUOTA_SPAN => {
            faults.add(field, format!("must be at most {MAX_QUOTA_SPAN}"));
        }
        SettingValue::Delay(span) if *span < Span::seconds(1) => {
            faults.add(field, "must be at least 1s");
        }
        SettingValue::Nodes(names) => {
            faults.list(field, names.len(), NAMED_NODES);
            for bad in names.iter().filter_map(|it| check_node_name(it).err()) {
                faults.add(field, bad.to_string());
            }
        }
        SettingValue::Conditions(all) => faults.list(field, all.len(), MOST_CONSTRAINTS),
        SettingValue::Labels(labels) => check_levels(labels, field, faults),
        SettingValue::Weights(weights) => {
            faults.list(field, weights.len(), KINDS_OF_A_ROLE);
            let allowed = 1..=u64::from(LARGEST_WEIGHT_MILLI);
            if !weights
                .values()
                .max()
                .is_some_and(|it| allowed.contains(it))
            {
                let max = LARGEST_WEIGHT_MILLI / 1000;
                faults.add(field, format!("must be at most {max}, and not all 0"));
            }
        }
        SettingValue::PerGpu(kept) => {
            if kept
                .keys()
                .any(|it| !matches!(it, Kind::Cpu | Kind::Memory))
            {
                faults.add(field, "takes only cpu and mem");
            }
        }
        SettingValue::Weight(_)
        | SettingValue::Integer(_)
        | SettingValue::Count(_)
        | SettingValue::Time(_)
        | SettingValue::Delay(_)
        | SettingValue::Switch(_)
        | SettingValue::Reclaim(_)
        | SettingValue::Band(_) => {}
    }
}

fn check_levels(labels: &[String], field: &str, faults: &mut Faults) {
    const MAX_LEVELS: usize = 10;
    faults.list(field, labels.len(), MAX_LEVELS);
    let mut seen = std::collections::BTreeSet::new();
    for label in labels.iter().take(MAX_LEVELS) {
        let is_label = label
            .parse::<Predicate>()
            .is_ok_and(|it| it.label == *label);
        if label == NODE || !is_label {
            let fault = format!("'{label:.80}' is not a label that nodes share, such as rack");
            faults.add(field, fault);
        } else if !seen.insert(label) {
            faults.add(field, format!("'{label}' is given twice"));
        }
    }
}

/// The validation that does not depend on the tree.
fn validate(change: &ChangeRoles) -> Result<(), Rejection> {
    let mut faults = Faults::default();
    faults.short_text("actor", &change.actor);
    faults.list("roles", change.roles.len(), ROLES_OF_A_CHANGE);
    for (path, patch) in &change.roles {
        if let Some(patch) = patch {
            check_ranges(&format!("{path}: "), patch, &mut faults);
            check_durations(path, patch, &mut faults);
            check_sharing(path.as_str(), Some(patch), &patch.sharing, &mut faults);
            percentages(path, &patch.percent, &mut faults);
        }
    }
    check_sharing("root", None, &change.root.sharing, &mut faults);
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

fn check_durations(role: &RolePath, settings: &RolePatch, faults: &mut Faults) {
    let Span(max) = MAX_QUOTA_SPAN;
    for setting in required() {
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
        preview_of(self.has_changes(), &self.verdict)
    }

    fn write(self, state: &mut State, ctx: &mut ApplyContext) -> Verdict {
        // Older masters do not record this, so it is gated on the level to keep replicas equal.
        if self.has_changes() && state.meta.level >= QUOTA_LEVEL {
            state.meta.tree_changed = ctx.revision;
            self.record_edits(state, ctx);
        }
        let has_removals = !self.removes.is_empty();
        let mut affects_defaults = has_removals || self.root.is_some();
        for (path, quota) in self.puts {
            let current = state.roles.get(&path);
            let defaults = current.map(|it| it.quota.sharing.defaults());
            affects_defaults |= quota.sharing.defaults() != defaults.unwrap_or_default();
            state.has_node_requests |= quota.sharing.wants_nodes();
            let role = Role {
                path: path.clone(),
                quota,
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
        if has_removals {
            let paths = state.roles.keys().flat_map(|path| path.with_ancestors());
            state.accounting.recent.retain(&paths.collect());
        }
        if let Some(root) = self.root {
            if root.sharing != state.meta.root.sharing {
                // These settings affect how every role is ranked.
                for path in state.roles.keys() {
                    ctx.changed(Change::Role(path.clone()));
                }
            }
            state.meta.root = root;
            for ticket in state.tickets_with_counted().collect::<Vec<_>>() {
                ctx.changed(Change::Ticket(ticket));
            }
        }
        if affects_defaults {
            defaults::refresh(state, ctx, state.level());
        }
        percent::refresh(state, ctx);
        if let Some(entries) = self.calendar {
            calendar::set_entries(state, ctx, entries);
        }
        self.verdict
    }
}

impl Changing {
    fn has_changes(&self) -> bool {
        !self.puts.is_empty()
            || !self.removes.is_empty()
            || self.root.is_some()
            || self.calendar.is_some()
    }

    /// Appends the change to the audit history.
    fn record_edits(&self, state: &mut State, ctx: &ApplyContext) {
        let quota = |path: &RolePath| state.roles.get(path).map(|role| role.quota.clone());
        let puts = self
            .puts
            .iter()
            .map(|(path, after)| (path, Some(after.clone())));
        let removes = self.removes.iter().map(|path| (path, None));
        let roles = puts.chain(removes).map(|(path, after)| Edited::Role {
            path: path.clone(),
            before: quota(path),
            after,
        });
        let root = self.root.iter().map(|after| Edited::Root {
            before: state.meta.root.clone(),
            after: after.clone(),
        });
        for what in root.chain(roles).collect::<Vec<_>>() {
            state.edits.put(RoleEdit {
                revision: ctx.revision,
                at: ctx.at,
                actor: self.actor.clone(),
                what,
            });
        }
    }
}

pub(crate) fn remove(state: &State, path: &RolePath, actor: &str) -> Result<Changing, Rejection> {
    let mut faults = Faults::default();
    faults.short_text("actor", actor);
    faults.result()?;
    removable(state, path, |_| false)?;
    percent::check_removal(state, path)?;
    Ok(Changing {
        puts: Vec::new(),
        removes: vec![path.clone()],
        root: None,
        calendar: None,
        actor: actor.to_owned(),
        verdict: Verdict::Done,
    })
}

/// Checks that no framework, run or remaining booking needs the role.
fn removable(
    state: &State,
    path: &RolePath,
    is_replaced: impl Fn(&str) -> bool,
) -> Result<(), Rejection> {
    let mut bookings = state
        .calendar(state.clock())
        .map(|it| it.0)
        .filter(|it| !is_replaced(&it.name));
    if let Some(booking) = bookings.find(|it| {
        it.role
            .iter()
            .chain(&it.from)
            .chain(&it.roles)
            .any(|role| role == path)
    }) {
        return Err(Rejection::new(
            Code::InUse,
            format!("{} names role '{path}'; remove that first", booking.title()),
        ));
    }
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
    if state.ledger.is_charged(path) || state.all_suspended().any(|it| it.0.role == *path) {
        return Err(Rejection::new(
            Code::InUse,
            format!("role '{path}' still has runs that have not ended; wait for them to end"),
        ));
    }
    Ok(())
}
