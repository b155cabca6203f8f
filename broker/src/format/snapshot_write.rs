//! Encodes state records as snapshot messages.

use std::sync::Arc;

use mete_model::TaskSpec;
use mete_model::quota::{RoleQuota, RootQuota};
use mete_proto::convert::{
    write_claim, write_inventory, write_phase, write_resources, write_role_quota, write_root_quota,
    write_run, write_size, write_spec, write_terms,
};
use mete_proto::internal::v1 as stored;
use mete_proto::internal::v1::snapshot_part::Part as Stored;
use mete_proto::types::v1 as wire;
use mete_state::{
    Agent, ClaimRecord, Deactivation, EndedRun, Framework, Kill, Part, Replacement, Restored, Run,
    StoreRecord, Tombstone,
};
use prost::bytes::Bytes;

use super::accounting::{put_usage, put_window};
use super::edit::put_edit;
use super::read::{Positions, put_condition, put_membership, put_roles, put_span, put_uuid};
use super::recent_usage::put_role_usage;
use super::settings::put_settings;
use super::status::put_status;
use super::ticket::{put_drain, put_ticket};
use super::verdict::put_verdict;

/// Stores a record; a spec that is new goes to the end of `list`.
pub(super) fn put_part(
    part: &Part,
    specs: &mut Positions<Arc<TaskSpec>>,
    list: &mut Vec<wire::TaskSpec>,
) -> stored::SnapshotPart {
    let part = match part {
        Part::Meta(meta) => Stored::Meta(stored::SnapshotMeta {
            revision: meta.revision,
            clock_ms: meta.clock.0,
            last_grant: meta.last_grant.0,
            last_master: meta.last_master,
            tree_changed: meta.tree_changed,
            last_ticket: meta.last_ticket.0,
            hides_holders: meta.began_at_level_14,
            holdbacks: (!meta.holdbacks.is_empty()).then(|| super::holdbacks::put(&meta.holdbacks)),
            root: put_root(&meta.root),
            level: meta.level,
            restored: meta.restored.as_ref().map(put_restored),
        }),
        Part::Master(master) => Stored::Master(stored::SnapshotMaster {
            node: master.node,
            address: master.address.clone(),
            seat: put_membership(master.membership),
            replaces: master.replaces,
            added_ms: master.added.0,
            revision: master.revision,
            birth: master.store_id,
        }),
        Part::Role(role) => Stored::Role(stored::SnapshotRole {
            path: role.path.as_str().to_owned(),
            weight_milli: role.quota.weight_milli,
            created_ms: role.created.0,
            revision: role.revision,
            quota: put_quota(&role.quota),
        }),
        Part::Agent(agent) => Stored::Agent(put_agent(agent)),
        Part::Framework(framework) => Stored::Framework(put_framework(framework)),
        Part::Tombstone(tombstone) => Stored::Tombstone(put_tombstone(tombstone)),
        Part::Claim(claim) => Stored::Claim(put_claim(claim)),
        Part::Run(run) => Stored::Run(put_run(run, specs, list)),
        Part::History(run) => Stored::History(put_run(run, specs, list)),
        Part::Ended(ended) => Stored::Ended(put_ended(ended)),
        Part::Store(record) => Stored::Store(put_store(record)),
        Part::Verdict(verdict) => Stored::Verdict(put_verdict(verdict)),
        Part::Ticket(ticket) => Stored::Ticket(put_ticket(ticket)),
        Part::Access(record) => Stored::Access(stored::SnapshotAccess {
            key: record.key.clone(),
            value: record.value.clone().into(),
        }),
        Part::UsageWindow(window) => Stored::UsageWindow(put_window(window)),
        Part::Usage(record) => Stored::Usage(put_usage(record)),
        Part::NodeOwner(owner) => Stored::NodeOwner(stored::SnapshotNodeOwner {
            agent: put_uuid(owner.agent.0),
            role: owner.role.as_str().to_owned(),
            revision: owner.revision,
        }),
        Part::UsageDecay(decay) => Stored::UsageDecay(stored::SnapshotUsageDecay {
            since_ms: decay.since.0,
            half_life_ms: decay.half_life.0,
        }),
        Part::RoleUsage(usage) => Stored::RoleUsage(put_role_usage(usage)),
        Part::Timeline(timeline) => Stored::Timeline(super::timeline::put(timeline)),
        Part::Retained(name, value) => Stored::Retained(stored::SnapshotRetained {
            framework_name: name.clone(),
            value: value.clone().into(),
        }),
        Part::PolicyTable(scope, rules) => {
            Stored::PolicyTable(mete_proto::convert::policy::write_table(scope, rules))
        }
        Part::CalendarEntry(it) => {
            Stored::CalendarEntry(mete_proto::convert::calendar::write_entry(it))
        }
        Part::PolicyEdit(edit) => Stored::PolicyEdit(super::policy::put_policy_edit(edit)),
        Part::Budget(scope, meter) => Stored::Budget(super::bill::put_budget(scope, meter)),
        Part::UserUsage(account, meter) => {
            Stored::UserUsage(super::recent_usage::put_user_usage(account, meter))
        }
        Part::RoleEdit(edit) => Stored::RoleEdit(put_edit(edit)),
    };
    stored::SnapshotPart { part: Some(part) }
}

/// Nothing for a role that has a weight only.
fn put_quota(quota: &RoleQuota) -> Option<wire::RoleQuota> {
    let weight_only = RoleQuota {
        weight_milli: quota.weight_milli,
        ..mete_state::built_in(1)
    };
    let is_set = *quota != weight_only;
    is_set.then(|| write_role_quota(quota))
}

fn put_root(root: &RootQuota) -> Option<wire::RootQuota> {
    let is_set = *root != RootQuota::default();
    is_set.then(|| write_root_quota(root))
}

fn put_restored(restored: &Restored) -> stored::SnapshotRestored {
    stored::SnapshotRestored {
        cluster: Bytes::copy_from_slice(&restored.cluster),
        taken: restored.taken,
        revision: restored.revision,
        at_ms: restored.at.0,
    }
}

fn put_deactivation(deactivation: &Deactivation) -> stored::SnapshotDeactivation {
    stored::SnapshotDeactivation {
        since_ms: deactivation.since.0,
        until_ms: deactivation.until.map(|at| at.0),
        ended_ms: deactivation.ended.map(|at| at.0),
        actor: deactivation.actor.clone(),
        reason: deactivation.reason.clone(),
        times: deactivation.times,
    }
}

fn put_agent(agent: &Agent) -> stored::SnapshotAgent {
    stored::SnapshotAgent {
        id: put_uuid(agent.id.0),
        node_key: put_uuid(agent.node_key.0),
        node_name: agent.node_name.clone(),
        inventory: Some(write_inventory(&agent.inventory)),
        condition: put_condition(agent.condition),
        since_ms: agent.since.0,
        admitted_ms: agent.admitted.0,
        revision: agent.revision,
        deactivation: agent.activity.last().map(put_deactivation),
        drain: agent.drain().map(put_drain),
    }
}

fn put_framework(framework: &Framework) -> stored::SnapshotFramework {
    stored::SnapshotFramework {
        id: put_uuid(framework.id.0),
        principal: framework.principal.clone(),
        name: framework.name.clone(),
        incarnation: framework.incarnation,
        settings: put_settings(&framework.settings),
        held: framework.held,
        suppressed_by_operator: put_roles(&framework.suppressed_by_operator),
        subscribed_ms: framework.subscribed.0,
        away_ms: framework.away.map(|since| since.0),
        demand_version: framework.demand_version,
        answered: framework.answered,
        revision: framework.revision,
    }
}

fn put_tombstone(tombstone: &Tombstone) -> stored::SnapshotTombstone {
    stored::SnapshotTombstone {
        framework: put_uuid(tombstone.framework.0),
        principal: tombstone.principal.clone(),
        name: tombstone.name.clone(),
        incarnation: tombstone.incarnation,
        call: tombstone.call,
        actor: tombstone.actor.clone(),
        torn_down_ms: tombstone.torn_down.0,
        settled_ms: tombstone.settled.map(|at| at.0),
        revision: tombstone.revision,
    }
}

fn put_claim(record: &ClaimRecord) -> stored::SnapshotClaim {
    stored::SnapshotClaim {
        framework: put_uuid(record.framework.0),
        claim: Some(write_claim(&record.claim)),
        launched: record.launched,
        submitted_ms: record.submitted.0,
        declared: record.declared,
        revision: record.revision,
    }
}

fn put_run(
    run: &Run,
    specs: &mut Positions<Arc<TaskSpec>>,
    list: &mut Vec<wire::TaskSpec>,
) -> stored::SnapshotRun {
    let (spec, new) = specs.of(Arc::clone(&run.spec));
    if new {
        list.push(write_spec(&run.spec));
    }
    stored::SnapshotRun {
        framework: put_uuid(run.framework.0),
        task: run.id.task.as_str().to_owned(),
        attempt: run.id.attempt,
        agent: put_uuid(run.agent.0),
        role: run.role.as_str().to_owned(),
        claim: run
            .claim
            .as_ref()
            .map(|claim| claim.as_str().to_owned())
            .unwrap_or_default(),
        grant: run.grant.0,
        resources: Some(write_resources(&run.resources)),
        spec,
        environment: run.environment.to_map(),
        labels: run.labels.to_map(),
        phase: write_phase(run.phase).into(),
        launched_ms: run.launched.0,
        launched_at: run.launched_at,
        started_ms: run.started.map(|at| at.0),
        reported_start_ms: run.reported_start.map(|at| at.0),
        ended_ms: run.ended.map(|at| at.0),
        terms: write_terms(&run.terms),
        sequence: run.sequence,
        acknowledged: run.acknowledged,
        statuses: run
            .statuses
            .iter()
            .map(|status| put_status(status, 0, false))
            .collect(),
        kill: run.kill.as_deref().map(put_kill),
        suspension: run
            .suspension
            .as_ref()
            .map(|it| stored::SnapshotSuspension {
                times: Some(mete_proto::convert::write_suspension(&it.times)),
                is_confirmed: it.is_confirmed,
                lent: Some(write_resources(&it.lent)),
                eviction: Some(put_kill(&it.eviction)),
            }),
        revision: run.revision,
        replacement: put_replacement(&run.replacement),
        bill: super::bill::put_bill(&run.bill),
        ownership: run
            .ownership
            .as_ref()
            .map(mete_proto::convert::write_ownership),
        resize: run.resizing.get().map(|(_, size)| write_size(size)),
        resized_at: run.resizing.get().map_or(0, |(number, _)| *number),
    }
}

fn put_replacement(replacement: &Replacement) -> Option<stored::SnapshotReplacement> {
    let links = replacement.places();
    (*replacement != Replacement::default()).then(|| stored::SnapshotReplacement {
        replaceable_ms: links.replaceable.map(|at| at.0),
        replaces: links.replaces.as_ref().map(write_run),
        replaced_by: links.replaced_by.as_ref().map(write_run),
    })
}

fn put_kill(kill: &Kill) -> stored::SnapshotKill {
    stored::SnapshotKill {
        since_ms: kill.since.0,
        grace_ms: put_span(kill.grace),
        by: kill.by.to_string(),
        actor: kill.actor.clone(),
        reason: kill.reason.clone(),
        ticket: kill.reclaimed.map_or(0, |of| of.ticket.0),
        cause: kill
            .reclaimed
            .map_or(String::new(), |of| of.cause.to_string()),
    }
}

fn put_ended(ended: &EndedRun) -> stored::SnapshotEnded {
    stored::SnapshotEnded {
        framework: put_uuid(ended.framework.0),
        run: Some(write_run(&ended.run)),
        agent: put_uuid(ended.agent.0),
        grant: ended.grant.0,
        phase: write_phase(ended.phase).into(),
        ended_ms: ended.ended.0,
    }
}

fn put_store(record: &StoreRecord) -> stored::SnapshotStore {
    stored::SnapshotStore {
        framework: put_uuid(record.framework.0),
        key: Bytes::copy_from_slice(&record.key),
        value: Bytes::copy_from_slice(&record.value),
        revision: record.revision,
    }
}
