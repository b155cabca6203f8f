//! Maintains the desired Raft membership and the cluster's feature level.
//!
//! The state holds each master's address and desired membership. The leader moves the actual Raft
//! configuration toward it, one step at a time.

use mete_model::Code;

use super::validate::Faults;
use super::{ApplyContext, Plan, preview_of};
use crate::command::{AddMaster, DesiredMembership, SetMaster};
use crate::effect::{Change, Verdict};
use crate::limits::{MASTERS, MAX_ADDRESS_LEN};
use crate::record::Master;
use crate::rejection::Rejection;
use crate::state::{Preview, State};

#[derive(Debug)]
pub(crate) struct Add<'a> {
    add: &'a AddMaster,
    node: u64,
}

pub(crate) fn add<'a>(state: &State, add: &'a AddMaster) -> Result<Add<'a>, Rejection> {
    let mut faults = Faults::default();
    faults.short_text("actor", &add.actor);
    address(&add.address, &mut faults);
    replaces(state, add.replaces, &mut faults);
    faults.result()?;
    if state.masters.len() >= MASTERS {
        return Err(Rejection::new(
            Code::Busy,
            format!("the limit of {MASTERS} masters is reached; remove one first"),
        ));
    }
    // The replaced master may be the same machine with an empty disk.
    check_address_unused(state, &add.address, &[add.replaces])?;
    let node = state.meta.last_master.max(add.above).saturating_add(1);
    Ok(Add { add, node })
}

impl Plan for Add<'_> {
    fn preview(&self) -> Preview {
        Preview::Change
    }

    fn write(self, state: &mut State, ctx: &mut ApplyContext) -> Verdict {
        let Self { add, node } = self;
        state.masters.insert(
            node,
            Master {
                node,
                address: add.address.clone(),
                membership: add.membership,
                replaces: add.replaces,
                added: ctx.at,
                revision: ctx.revision,
                store_id: 0,
            },
        );
        state.meta.last_master = node;
        ctx.changed(Change::Master(node));
        Verdict::MasterAdded { node }
    }
}

/// A validated change of a master, or its self-registration.
#[derive(Debug)]
pub(crate) struct Set {
    master: Master,
    changes: bool,
}

pub(crate) fn set(state: &State, set: &SetMaster) -> Result<Set, Rejection> {
    let mut faults = Faults::default();
    faults.short_text("actor", &set.actor);
    if set.node == 0 {
        faults.add("node", "must be at least 1");
    }
    if let Some(given) = &set.address {
        address(given, &mut faults);
    }
    let other = set.replaces.unwrap_or(0);
    if other != 0 && other == set.node {
        faults.add("replaces", "a master cannot replace itself");
    } else {
        replaces(state, other, &mut faults);
    }
    let current = state.masters.get(&set.node);
    if current.is_none() && set.address.is_none() {
        faults.add("address", "is required for a new master");
    }
    faults.result()?;
    let node = set.node;
    if current.is_none() && node <= state.meta.last_master {
        let last = state.meta.last_master;
        return Err(Rejection::new(
            Code::InUse,
            format!(
                "node id {node} belonged to an earlier master and cannot be reused; the next free \
                 id is {}",
                last.saturating_add(1)
            ),
        ));
    }
    let before = current.cloned();
    let mut master = before.clone().unwrap_or(Master {
        node,
        address: String::new(),
        membership: DesiredMembership::Voter,
        replaces: 0,
        added: state.meta.clock,
        revision: state.meta.revision,
        store_id: 0,
    });
    if let Some(address) = &set.address {
        master.address.clone_from(address);
    }
    master.membership = set.membership.unwrap_or(master.membership);
    master.replaces = set.replaces.unwrap_or(master.replaces);
    if let Some(store_id) = set.store_id.filter(|store_id| *store_id != 0) {
        if state.is_other_store(node, store_id) {
            return Err(Rejection::new(
                Code::InUse,
                format!("master {node} is registered with a different store"),
            ));
        }
        master.store_id = store_id;
    }
    if before
        .as_ref()
        .is_none_or(|before| before.address != master.address)
    {
        check_address_unused(state, &master.address, &[node, master.replaces])?;
    }
    Ok(Set {
        changes: before.as_ref() != Some(&master),
        master,
    })
}

fn replaces(state: &State, other: u64, faults: &mut Faults) {
    if other != 0 && !state.masters.contains_key(&other) {
        faults.add("replaces", format!("master {other} not found"));
    }
}

/// No master but those `except` may have the address.
fn check_address_unused(state: &State, address: &str, except: &[u64]) -> Result<(), Rejection> {
    let mut masters = state.masters.values();
    let taken = masters.find(|other| other.address == address && !except.contains(&other.node));
    match taken {
        None => Ok(()),
        Some(other) => Err(Rejection::new(
            Code::InUse,
            format!(
                "{address} is the address of master {}; remove that master first, add the new master \
                 as its replacement, or give another address",
                other.node
            ),
        )),
    }
}

/// Checks that the address has the form `host:port`.
fn address(address: &str, faults: &mut Faults) {
    let (host, port) = address.rsplit_once(':').unwrap_or((address, ""));
    let printable = address.chars().all(|each| each.is_ascii_graphic());
    let port: Option<u16> = port.parse().ok().filter(|port| *port > 0);
    if address.len() > MAX_ADDRESS_LEN || host.is_empty() || !printable || port.is_none() {
        faults.add(
            "address",
            format!(
                "is not host:port with a port from 1 to 65535, at most {MAX_ADDRESS_LEN} bytes \
                 together"
            ),
        );
    }
}

impl Plan for Set {
    fn preview(&self) -> Preview {
        preview_of(self.changes, &Verdict::Done)
    }

    fn write(self, state: &mut State, ctx: &mut ApplyContext) -> Verdict {
        let Self {
            mut master,
            changes,
        } = self;
        if changes {
            let node = master.node;
            master.revision = ctx.revision;
            if !state.masters.contains_key(&node) {
                master.added = ctx.at;
            }
            state.masters.insert(node, master);
            state.meta.last_master = state.meta.last_master.max(node);
            ctx.changed(Change::Master(node));
        }
        Verdict::Done
    }
}

#[derive(Debug)]
pub(crate) struct Remove {
    node: u64,
}

pub(crate) fn remove(state: &State, node: u64, actor: &str) -> Result<Remove, Rejection> {
    let mut faults = Faults::default();
    faults.short_text("actor", actor);
    faults.result()?;
    if !state.masters.contains_key(&node) {
        return Err(Rejection::new(
            Code::NotFound,
            format!("master {node} not found"),
        ));
    }
    Ok(Remove { node })
}

impl Plan for Remove {
    fn preview(&self) -> Preview {
        Preview::Change
    }

    fn write(self, state: &mut State, ctx: &mut ApplyContext) -> Verdict {
        state.masters.remove(&self.node);
        ctx.changed(Change::Master(self.node));
        for master in state.masters.values_mut() {
            if master.replaces == self.node {
                master.replaces = 0;
                master.revision = ctx.revision;
                ctx.changed(Change::Master(master.node));
            }
        }
        Verdict::Done
    }
}

/// Refuses a feature until the cluster has reached its `level`.
pub(super) fn require_level(state: &State, level: u32, what: &str) -> Result<(), Rejection> {
    if state.meta.level >= level {
        return Ok(());
    }
    let detail =
        format!("not every master runs a release that supports {what}; upgrade the others first");
    Err(Rejection::new(Code::Unsupported, detail))
}

#[derive(Debug)]
pub(crate) struct RaiseLevel {
    level: u32,
    changes: bool,
}

pub(crate) fn raise_level(state: &State, level: u32) -> RaiseLevel {
    RaiseLevel {
        level,
        changes: level > state.meta.level,
    }
}

impl Plan for RaiseLevel {
    fn preview(&self) -> Preview {
        preview_of(self.changes, &Verdict::Done)
    }

    fn write(self, state: &mut State, ctx: &mut ApplyContext) -> Verdict {
        if self.changes {
            state.meta.began_at_level_14 |=
                self.level >= crate::SCHEDULER_LEVEL && state.meta.last_grant.0 == 0;
            let before = std::mem::replace(&mut state.meta.level, self.level);
            if before < crate::SITE_LEVEL && self.level >= crate::SITE_LEVEL {
                state.begin_billing(ctx);
            }
            let is_crossed = before < crate::EXPORT_LEVEL && self.level >= crate::EXPORT_LEVEL;
            if is_crossed && state.keeps_few_variables() && !state.access.is_empty() {
                // The upgrade must not change what jobs see.
                std::sync::Arc::make_mut(&mut state.meta.root.sharing).export_all = Some(false);
            }
            if before < crate::SAFE_SHARING_LEVEL && self.level >= crate::SAFE_SHARING_LEVEL {
                super::defaults::refresh(state, ctx, before);
            }
            // Some timers exist only from a certain level.
            state.timers = state.rebuilt_timers();
        }
        Verdict::Done
    }
}
