//! Applies a framework's subscription, settings, suppression and disconnection.
//!
//! A framework is identified by (principal, name) and outlives its processes. Only a teardown
//! (`teardown.rs`) or the failover timeout removes it.

use std::collections::BTreeSet;

use mete_model::{ClaimId, Code, FrameworkId, RolePath};

use super::validate::Faults;
use super::{ApplyContext, Plan, calls, preview_of};
use crate::OPERATOR_LEVEL;
use crate::command::{FrameworkSettings, Subscribe};
use crate::effect::{Change, Effect, Verdict};
use crate::limits::{
    FRAMEWORKS, MAX_FRAMEWORK_NAME_LEN, MAX_NAME_LEN, NEVER, ROLES_OF_A_FRAMEWORK,
};
use crate::record::{ClaimRecord, Framework};
use crate::rejection::Rejection;
use crate::state::{Preview, State};
use crate::timers::Timer;

/// A validated subscription.
#[derive(Debug)]
pub(crate) struct Subscription<'a> {
    subscribe: &'a Subscribe,
    settings: FrameworkSettings,
    framework: FrameworkId,
    incarnation: u64,
    known: bool,
    changes: bool,
}

pub(crate) fn subscribe<'a>(
    state: &State,
    subscribe: &'a Subscribe,
) -> Result<Subscription<'a>, Rejection> {
    let mut faults = Faults::default();
    name(&mut faults, &subscribe.name);
    if subscribe.principal.is_empty() || subscribe.principal.len() > MAX_NAME_LEN {
        faults.add("principal", format!("must be 1 to {MAX_NAME_LEN} bytes"));
    }
    let settings = settings(state, faults, &subscribe.settings)?;
    let key = (subscribe.principal.clone(), subscribe.name.clone());
    let current = state
        .by_name
        .get(&key)
        .and_then(|id| state.frameworks.get(id));
    let Some(current) = current else {
        return first_subscription(state, subscribe, settings);
    };
    let given = subscribe.incarnation;
    if given != 0 && given < current.incarnation {
        return Err(calls::stale(state, given, current.incarnation));
    }
    if given > current.incarnation {
        let fault = format!(
            "is {given}, but the latest incarnation is {}",
            current.incarnation
        );
        return Err(Rejection::field("incarnation", fault));
    }
    let incarnation = if given == 0 {
        current.incarnation.saturating_add(1)
    } else {
        given
    };
    Ok(Subscription {
        subscribe,
        framework: current.id,
        incarnation,
        known: true,
        changes: incarnation != current.incarnation
            || current.away.is_some()
            || current.settings != settings,
        settings,
    })
}

/// Subscribes under an unused name. After a teardown, incarnations continue above the old ones, so
/// a leftover process of the old framework stays fenced.
fn first_subscription<'a>(
    state: &State,
    subscribe: &'a Subscribe,
    settings: FrameworkSettings,
) -> Result<Subscription<'a>, Rejection> {
    let before = state
        .tombstones
        .values()
        .filter(|old| old.principal == subscribe.principal && old.name == subscribe.name)
        .max_by_key(|old| old.incarnation);
    if subscribe.incarnation != 0 {
        return Err(before.map_or_else(
            || {
                if state.restored().is_some() {
                    return calls::restored("does not know this framework");
                }
                Rejection::new(
                    Code::NotFound,
                    format!(
                        "framework '{}' of principal '{}' not found; subscribe with \
                         incarnation 0",
                        subscribe.name, subscribe.principal
                    ),
                )
            },
            calls::torn_down,
        ));
    }
    let id = subscribe.framework;
    if state.frameworks.contains_key(&id) || state.tombstones.contains_key(&id) {
        return Err(Rejection::field("framework", format!("id {id} is in use")));
    }
    if state.frameworks.len() >= FRAMEWORKS {
        return Err(Rejection::new(
            Code::Busy,
            format!("the limit of {FRAMEWORKS} frameworks is reached; tear some down"),
        ));
    }
    Ok(Subscription {
        subscribe,
        settings,
        framework: id,
        incarnation: before.map_or(0, |old| old.incarnation).saturating_add(1),
        known: false,
        changes: true,
    })
}

impl Subscription<'_> {
    fn verdict(&self) -> Verdict {
        Verdict::Subscribed {
            framework: self.framework,
            incarnation: self.incarnation,
            known: self.known,
        }
    }
}

impl Plan for Subscription<'_> {
    fn preview(&self) -> Preview {
        preview_of(self.changes, &self.verdict())
    }

    fn write(self, state: &mut State, ctx: &mut ApplyContext) -> Verdict {
        let verdict = self.verdict();
        if !self.changes {
            return verdict;
        }
        let subscribe = self.subscribe;
        if !state.frameworks.contains_key(&self.framework) {
            let new = Framework {
                id: self.framework,
                principal: subscribe.principal.clone(),
                name: subscribe.name.clone(),
                incarnation: self.incarnation,
                settings: FrameworkSettings::default(),
                suppressed_by_operator: Vec::new(),
                held: false,
                subscribed: ctx.at,
                away: None,
                demand_version: 0,
                answered: 0,
                revision: ctx.revision,
            };
            super::retained::inherit(state, &new);
            state.frameworks.insert(self.framework, new);
        }
        let Some(framework) = state.frameworks.get_mut(&self.framework) else {
            return verdict;
        };
        framework.away = None;
        if framework.incarnation != self.incarnation {
            framework.incarnation = self.incarnation;
            framework.answered = 0;
            state.calls.remove(&self.framework);
            ctx.owe(Effect::Fence {
                framework: self.framework,
                incarnation: self.incarnation,
            });
        }
        let key = (subscribe.principal.clone(), subscribe.name.clone());
        state.by_name.insert(key, self.framework);
        put_settings(state, ctx, self.framework, self.settings);
        verdict
    }
}

#[derive(Debug)]
pub(crate) struct SettingsChange {
    framework: FrameworkId,
    settings: FrameworkSettings,
    suppressed_by_operator: Vec<RolePath>,
    held: bool,
    changes: bool,
}

pub(crate) fn update(
    state: &State,
    framework: FrameworkId,
    given: &FrameworkSettings,
) -> Result<SettingsChange, Rejection> {
    let current = calls::find(state, framework)?;
    let settings = settings(state, Faults::default(), given)?;
    Ok(SettingsChange {
        framework,
        suppressed_by_operator: current.suppressed_by_operator.clone(),
        held: current.held,
        changes: current.settings != settings,
        settings,
    })
}

pub(crate) fn suppress(
    state: &State,
    framework: FrameworkId,
    roles: &[RolePath],
    suppressed: bool,
) -> Result<SettingsChange, Rejection> {
    let (suppress, revive): (&[RolePath], &[RolePath]) = if suppressed {
        (roles, &[])
    } else {
        (&[], roles)
    };
    if !roles.is_empty() {
        return change_suppression(state, framework, suppress, revive, ["roles", "roles"]);
    }
    let all = calls::find(state, framework)?.settings.roles.clone();
    if suppressed {
        change_suppression(state, framework, &all, &[], ["roles", "roles"])
    } else {
        change_suppression(state, framework, &[], &all, ["roles", "roles"])
    }
}

pub(crate) fn suppress_by_operator(
    state: &State,
    framework: FrameworkId,
    suppress: &[RolePath],
    revive: &[RolePath],
    persists: bool,
    actor: &str,
) -> Result<SettingsChange, Rejection> {
    let mut faults = Faults::default();
    faults.short_text("actor", actor);
    if let Some(at) = revive.iter().position(|role| suppress.contains(role)) {
        faults.add(format!("revive[{at}]"), "is suppressed by the same call");
    }
    faults.result()?;
    let mut change =
        change_suppression(state, framework, suppress, revive, ["suppress", "revive"])?;
    let current = calls::find(state, framework)?;
    let (own, held) = (
        &mut change.settings.suppressed,
        &mut change.suppressed_by_operator,
    );
    held.retain(|role| !revive.contains(role));
    if persists && state.level() >= OPERATOR_LEVEL {
        // Not in the settings as well: a framework sends those back when it reconnects.
        own.retain(|role| current.settings.suppressed.contains(role));
        held.extend_from_slice(suppress);
        held.sort();
        held.dedup();
    }
    change.changes = *own != current.settings.suppressed || *held != current.suppressed_by_operator;
    if current.held && !revive.is_empty() {
        super::masters::require_level(state, crate::RECOVERY_LEVEL, "held frameworks")?;
        if !current.settings.roles.iter().all(|it| revive.contains(it)) {
            let fault = "a restore holds the whole framework; revive all its roles to release it";
            return Err(Rejection::field("revive", fault));
        }
        (change.held, change.changes) = (false, true);
    }
    Ok(change)
}

/// The same settings with some roles suppressed and some revived.
fn change_suppression(
    state: &State,
    framework: FrameworkId,
    suppress: &[RolePath],
    revive: &[RolePath],
    fields: [&str; 2],
) -> Result<SettingsChange, Rejection> {
    let current = calls::find(state, framework)?;
    let mut faults = Faults::default();
    for (field, roles) in fields.into_iter().zip([suppress, revive]) {
        for (at, role) in roles.iter().enumerate() {
            let lifts = revive.contains(role) && current.suppressed_by_operator.contains(role);
            if current.settings.roles.binary_search(role).is_err() && !lifts {
                let fault = format!("framework '{}' does not hold role '{role}'", current.name);
                faults.add(format!("{field}[{at}]"), fault);
            }
        }
    }
    faults.result()?;
    let mut settings = current.settings.clone();
    let revive: BTreeSet<&RolePath> = revive.iter().collect();
    settings.suppressed.retain(|role| !revive.contains(role));
    settings.suppressed.extend(suppress.iter().cloned());
    settings.suppressed.sort();
    settings.suppressed.dedup();
    Ok(SettingsChange {
        framework,
        suppressed_by_operator: current.suppressed_by_operator.clone(),
        held: current.held,
        changes: current.settings != settings,
        settings,
    })
}

impl Plan for SettingsChange {
    fn preview(&self) -> Preview {
        preview_of(self.changes, &Verdict::Done)
    }

    fn write(self, state: &mut State, ctx: &mut ApplyContext) -> Verdict {
        if self.changes
            && let Some(framework) = state.frameworks.get_mut(&self.framework)
        {
            framework.suppressed_by_operator = self.suppressed_by_operator;
            framework.held = self.held;
            put_settings(state, ctx, self.framework, self.settings);
        }
        Verdict::Done
    }
}

/// A framework whose last stream has closed.
#[derive(Debug)]
pub(crate) struct Leave {
    framework: Option<FrameworkId>,
}

/// Does nothing for a framework that is unknown, has a newer incarnation or is already
/// disconnected. The failover timeout keeps its original start.
pub(crate) fn disconnect(
    state: &State,
    framework: FrameworkId,
    incarnation: u64,
) -> Result<Leave, Rejection> {
    let current = state.frameworks.get(&framework);
    let leaves =
        current.is_some_and(|known| known.incarnation == incarnation && known.away.is_none());
    Ok(Leave {
        framework: leaves.then_some(framework),
    })
}

impl Plan for Leave {
    fn preview(&self) -> Preview {
        preview_of(self.framework.is_some(), &Verdict::Done)
    }

    fn write(self, state: &mut State, ctx: &mut ApplyContext) -> Verdict {
        let since = ctx.at;
        #[cfg(debug_assertions)]
        let since = crate::broken::away_since(state.level(), since);
        if let Some(id) = self.framework
            && let Some(framework) = state.frameworks.get_mut(&id)
        {
            framework.away = Some(since);
            framework.revision = ctx.revision;
            state.refresh_timer(Timer::Framework(id));
            ctx.changed(Change::Framework(id));
        }
        Verdict::Done
    }
}

fn name(faults: &mut Faults, name: &str) {
    let length = name.chars().count();
    if length == 0 || length > MAX_FRAMEWORK_NAME_LEN || name.chars().any(char::is_control) {
        faults.add(
            "name",
            format!("must have 1 to {MAX_FRAMEWORK_NAME_LEN} characters and no control characters"),
        );
    }
}

/// Validates and normalizes settings: sorts the roles and drops an infinite timeout.
fn settings(
    state: &State,
    mut faults: Faults,
    given: &FrameworkSettings,
) -> Result<FrameworkSettings, Rejection> {
    faults.list("roles", given.roles.len(), ROLES_OF_A_FRAMEWORK);
    if given.roles.is_empty() {
        faults.add("roles", "at least one role is needed");
    }
    let mut settings = given.clone();
    settings.roles.sort();
    settings.roles.dedup();
    settings.suppressed.sort();
    settings.suppressed.dedup();
    for (at, role) in given.suppressed.iter().enumerate() {
        if settings.roles.binary_search(role).is_err() {
            let fault = format!("'{role}' is not one of the framework's roles");
            faults.add(format!("suppressed_roles[{at}]"), fault);
        }
    }
    faults.labels("labels", &given.labels);
    faults.text("service_address", &given.service_address, 512);
    faults.result()?;
    settings.failover_timeout = given.failover_timeout.filter(|timeout| *timeout <= NEVER);
    let unknown = settings
        .roles
        .iter()
        .find(|role| !state.roles.contains_key(*role));
    match unknown {
        Some(role) => Err(Rejection::new(
            Code::Denied,
            format!("role '{role}' does not exist; ask an operator to create it"),
        )),
        None => Ok(settings),
    }
}

/// Stores the settings, and withdraws the claims of removed roles in the same commit. Their runs
/// continue and stay charged.
fn put_settings(
    state: &mut State,
    ctx: &mut ApplyContext,
    id: FrameworkId,
    settings: FrameworkSettings,
) {
    let Some(framework) = state.frameworks.get_mut(&id) else {
        return;
    };
    let before = std::mem::replace(&mut framework.settings, settings);
    framework.revision = ctx.revision;
    ctx.changed(Change::Framework(id));
    // A role's row lists its frameworks.
    let (old, new) = (&before.roles, &framework.settings.roles);
    let left = old.iter().filter(|role| new.binary_search(role).is_err());
    let taken = new.iter().filter(|role| old.binary_search(role).is_err());
    for role in left.chain(taken) {
        ctx.changed(Change::Role(role.clone()));
    }
    if let Some(claims) = state.claims.get_mut(&id) {
        let roles = &framework.settings.roles;
        let left = |record: &&ClaimRecord| roles.binary_search(&record.claim.role).is_err();
        let left = claims.values().filter(left);
        let left: Vec<ClaimId> = left.map(|record| record.claim.id.clone()).collect();
        for claim in left {
            claims.remove(&claim);
            ctx.changed(Change::Claim(id, claim));
        }
        if claims.is_empty() {
            state.claims.remove(&id);
        }
    }
    state.refresh_timer(Timer::Framework(id));
}
