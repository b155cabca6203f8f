//! Decodes snapshot messages into state records.

use std::collections::HashSet;
use std::sync::Arc;

use mete_model::quota::{RoleQuota, TicketId};
use mete_model::{GrantId, RunId, Span, TaskId, TaskSpec, Timestamp};
use mete_proto::convert::{
    At, Faults, read_claim, read_claim_id, read_inventory, read_phase, read_resources, read_role,
    read_role_quota, read_root_quota, read_run, read_size, read_spec, read_terms,
};
use mete_proto::internal::v1 as stored;
use mete_proto::internal::v1::snapshot_part::Part as Stored;
use mete_proto::types::v1 as wire;
use mete_state::access::AccessRecord;
use mete_state::recent_usage::UsageDecay;
use mete_state::{
    Agent, ClaimRecord, Deactivation, EndedRun, Framework, Kill, Master, Meta, NodeOwner, Part,
    Places, Replacement, Resizing, Restored, Role, Run, StoreRecord, Texts, Tombstone,
};

use super::accounting::{read_usage, read_window};
use super::edit::read_edit;
use super::read::{
    agent, at_position, code, condition, each, framework, maybe_run, membership, node_key,
    required, roles, span,
};
use super::recent_usage::read_role_usage;
use super::settings::read_settings;
use super::status::read_status;
use super::ticket::{read_drain, read_reclaimed, read_ticket};
use super::verdict::read_verdict;

/// Reads all records of a piece, and deduplicates their specs through `interned`.
pub(super) fn read_piece(
    piece: stored::SnapshotPiece,
    interned: &mut HashSet<Arc<TaskSpec>>,
    faults: &mut Faults,
) -> Option<Vec<Part>> {
    let list = At::root("specs");
    let specs = each(piece.specs, list, faults, |spec, at, faults| {
        Some(shared(read_spec(spec, at, faults)?, interned))
    })?;
    let list = At::root("parts");
    each(piece.parts, list, faults, |part, at, faults| {
        read_part(part, &specs, at, faults)
    })
}

fn shared(spec: TaskSpec, interned: &mut HashSet<Arc<TaskSpec>>) -> Arc<TaskSpec> {
    if let Some(same) = interned.get(&spec) {
        return Arc::clone(same);
    }
    let spec = Arc::new(spec);
    interned.insert(Arc::clone(&spec));
    spec
}

fn read_quota(
    weight_milli: u32,
    quota: Option<wire::RoleQuota>,
    at: At<'_>,
    faults: &mut Faults,
) -> Option<RoleQuota> {
    let weight_only = RoleQuota {
        weight_milli,
        ..mete_state::built_in(1)
    };
    match quota {
        Some(quota) => read_role_quota(quota, at, faults),
        None => Some(weight_only),
    }
}

fn read_part(
    part: stored::SnapshotPart,
    specs: &[Arc<TaskSpec>],
    at: At<'_>,
    faults: &mut Faults,
) -> Option<Part> {
    Some(match required(part.part, at, faults)? {
        Stored::Meta(meta) => Part::Meta(Meta {
            revision: meta.revision,
            clock: Timestamp(meta.clock_ms),
            last_grant: GrantId(meta.last_grant),
            last_master: meta.last_master,
            tree_changed: meta.tree_changed,
            last_ticket: TicketId(meta.last_ticket),
            level: meta.level,
            began_at_level_14: meta.hides_holders,
            holdbacks: super::holdbacks::read(meta.holdbacks.unwrap_or_default(), faults)?,
            restored: match meta.restored {
                Some(restored) => Some(read_restored(&restored, at.field("restored"), faults)?),
                None => None,
            },
            root: read_root_quota(meta.root, at.field("root"), faults)?,
        }),
        Stored::Master(master) => Part::Master(Master {
            node: master.node,
            address: master.address,
            membership: membership(master.seat, at.field("seat"), faults)?,
            replaces: master.replaces,
            added: Timestamp(master.added_ms),
            revision: master.revision,
            store_id: master.birth,
        }),
        Stored::Role(role) => Part::Role(Role {
            path: read_role(&role.path, at.field("path"), faults)?,
            quota: read_quota(role.weight_milli, role.quota, at.field("quota"), faults)?,
            created: Timestamp(role.created_ms),
            revision: role.revision,
        }),
        Stored::Agent(agent) => Part::Agent(read_agent(agent, at, faults)?),
        Stored::Framework(framework) => Part::Framework(read_framework(framework, at, faults)?),
        Stored::Tombstone(tombstone) => Part::Tombstone(read_tombstone(tombstone, at, faults)?),
        Stored::Claim(claim) => Part::Claim(read_claim_record(claim, at, faults)?),
        Stored::Run(run) => Part::Run(Box::new(read_one_run(run, specs, at, faults)?)),
        Stored::History(run) => Part::History(Box::new(read_one_run(run, specs, at, faults)?)),
        Stored::Ended(ended) => Part::Ended(read_ended(ended, at, faults)?),
        Stored::Store(record) => Part::Store(StoreRecord {
            framework: framework(&record.framework, at.field("framework"), faults)?,
            key: record.key.to_vec(),
            value: Arc::from(&record.value[..]),
            revision: record.revision,
        }),
        Stored::Ticket(ticket) => Part::Ticket(Box::new(read_ticket(ticket, at, faults)?)),
        Stored::Access(record) => Part::Access(AccessRecord {
            key: record.key,
            value: record.value.into(),
        }),
        Stored::UsageWindow(window) => Part::UsageWindow(read_window(window)),
        Stored::Usage(record) => Part::Usage(read_usage(record, at, faults)?),
        Stored::NodeOwner(owner) => Part::NodeOwner(NodeOwner {
            agent: agent(&owner.agent, at.field("agent"), faults)?,
            role: read_role(&owner.role, at.field("role"), faults)?,
            revision: owner.revision,
        }),
        Stored::UsageDecay(decay) => Part::UsageDecay(UsageDecay {
            since: Timestamp(decay.since_ms),
            half_life: Span(decay.half_life_ms),
        }),
        Stored::RoleUsage(usage) => Part::RoleUsage(Box::new(read_role_usage(usage, at, faults)?)),
        Stored::Timeline(timeline) => Part::Timeline(super::timeline::read(&timeline)),
        Stored::Retained(it) => Part::Retained(it.framework_name, it.value.into()),
        Stored::PolicyTable(table) => {
            let (scope, rules) = mete_proto::convert::policy::read_table(table, at, faults)?;
            Part::PolicyTable(scope, rules)
        }
        Stored::PolicyEdit(edit) => {
            Part::PolicyEdit(super::policy::read_policy_edit(edit, at, faults)?.into())
        }
        Stored::Budget(it) => super::bill::read_budget(it, at, faults)?,
        Stored::UserUsage(usage) => super::recent_usage::read_user_usage(usage, at, faults)?,
        Stored::CalendarEntry(it) => {
            Part::CalendarEntry(mete_proto::convert::calendar::read_entry(it, at, faults)?.into())
        }
        Stored::RoleEdit(edit) => Part::RoleEdit(Box::new(read_edit(edit, at, faults)?)),
        Stored::Verdict(verdict) => Part::Verdict(read_verdict(verdict, at, faults)?),
    })
}

fn read_restored(
    restored: &stored::SnapshotRestored,
    at: At<'_>,
    faults: &mut Faults,
) -> Option<Restored> {
    let Ok(cluster) = restored.cluster[..].try_into() else {
        let length = restored.cluster.len();
        faults.add(
            at.field("cluster"),
            format_args!("has {length} bytes, not 16"),
        );
        return None;
    };
    Some(Restored {
        cluster,
        taken: restored.taken,
        revision: restored.revision,
        at: Timestamp(restored.at_ms),
    })
}

fn read_agent(record: stored::SnapshotAgent, at: At<'_>, faults: &mut Faults) -> Option<Agent> {
    let inventory = read_inventory(record.inventory, at.field("inventory"), faults)?;
    Some(Agent {
        id: agent(&record.id, at.field("id"), faults)?,
        node_key: node_key(&record.node_key, at.field("node_key"), faults)?,
        node_name: record.node_name,
        inventory: Arc::new(inventory),
        condition: condition(record.condition, at.field("condition"), faults)?,
        since: Timestamp(record.since_ms),
        admitted: Timestamp(record.admitted_ms),
        activity: record.deactivation.map(read_deactivation).into(),
        revision: record.revision,
        draining: read_drain(record.drain),
    })
}

fn read_deactivation(record: stored::SnapshotDeactivation) -> Deactivation {
    Deactivation {
        since: Timestamp(record.since_ms),
        until: record.until_ms.map(Timestamp),
        ended: record.ended_ms.map(Timestamp),
        actor: record.actor,
        reason: record.reason,
        times: record.times,
    }
}

fn read_framework(
    record: stored::SnapshotFramework,
    at: At<'_>,
    faults: &mut Faults,
) -> Option<Framework> {
    Some(Framework {
        id: framework(&record.id, at.field("id"), faults)?,
        principal: record.principal,
        name: record.name,
        incarnation: record.incarnation,
        settings: read_settings(record.settings, at.field("settings"), faults)?,
        held: record.held,
        suppressed_by_operator: roles(
            record.suppressed_by_operator,
            at.field("suppressed_by_operator"),
            faults,
        )?,
        subscribed: Timestamp(record.subscribed_ms),
        away: record.away_ms.map(Timestamp),
        demand_version: record.demand_version,
        answered: record.answered,
        revision: record.revision,
    })
}

fn read_tombstone(
    record: stored::SnapshotTombstone,
    at: At<'_>,
    faults: &mut Faults,
) -> Option<Tombstone> {
    Some(Tombstone {
        framework: framework(&record.framework, at.field("framework"), faults)?,
        principal: record.principal,
        name: record.name,
        incarnation: record.incarnation,
        call: record.call,
        actor: record.actor,
        torn_down: Timestamp(record.torn_down_ms),
        settled: record.settled_ms.map(Timestamp),
        revision: record.revision,
    })
}

fn read_claim_record(
    record: stored::SnapshotClaim,
    at: At<'_>,
    faults: &mut Faults,
) -> Option<ClaimRecord> {
    let claim = required(record.claim, at.field("claim"), faults)?;
    Some(ClaimRecord {
        framework: framework(&record.framework, at.field("framework"), faults)?,
        claim: read_claim(claim, at.field("claim"), faults)?,
        launched: record.launched,
        submitted: Timestamp(record.submitted_ms),
        declared: record.declared,
        revision: record.revision,
    })
}

fn read_one_run(
    record: stored::SnapshotRun,
    specs: &[Arc<TaskSpec>],
    at: At<'_>,
    faults: &mut Faults,
) -> Option<Run> {
    let task = TaskId::new(&record.task)
        .map_err(|error| faults.add(at.field("task"), error))
        .ok()?;
    let id = RunId::new(task, record.attempt);
    let claim = if record.claim.is_empty() {
        None
    } else {
        Some(read_claim_id(&record.claim, at.field("claim"), faults)?)
    };
    let list = at.field("statuses");
    let statuses = each(record.statuses, list, faults, |status, at, faults| {
        read_status(status, Some(&id), at, faults)
    })?;
    let kill = match record.kill {
        None => None,
        Some(kill) => Some(Box::new(read_kill(kill, at.field("kill"), faults)?)),
    };
    let spec = at_position(specs, record.spec, at.field("spec"), faults)?;
    let (spec, labels) = super::migrate::launch(spec, record.labels);
    Some(Run {
        framework: framework(&record.framework, at.field("framework"), faults)?,
        agent: agent(&record.agent, at.field("agent"), faults)?,
        role: read_role(&record.role, at.field("role"), faults)?,
        claim,
        grant: GrantId(record.grant),
        resources: read_resources(record.resources, at.field("resources"), faults)?,
        terms: read_terms(record.terms, at.field("terms"), faults)?,
        spec,
        environment: Texts::from(&record.environment),
        labels: Texts::from(&labels),
        phase: read_phase(record.phase, at.field("phase"), faults)?,
        launched: Timestamp(record.launched_ms),
        launched_at: record.launched_at,
        started: record.started_ms.map(Timestamp),
        reported_start: record.reported_start_ms.map(Timestamp),
        ended: record.ended_ms.map(Timestamp),
        sequence: record.sequence,
        acknowledged: record.acknowledged,
        statuses,
        kill,
        bill: super::bill::read_bill(record.bill.unwrap_or_default()),
        ownership: super::marks::read_mark(record.ownership, at, faults)?,
        suspension: match record.suspension {
            Some(it) => Some(Box::new(read_run_suspension(
                it,
                at.field("suspension"),
                faults,
            )?)),
            None => None,
        },
        resizing: match record.resize {
            None => Resizing::default(),
            size => Resizing::to(
                record.resized_at,
                read_size(size, at.field("resize"), faults)?,
            ),
        },
        replacement: read_replacement(record.replacement, at.field("replacement"), faults)?,
        revision: record.revision,
        id,
    })
}

fn read_replacement(
    stored: Option<stored::SnapshotReplacement>,
    at: At<'_>,
    faults: &mut Faults,
) -> Option<Replacement> {
    let stored = stored.unwrap_or_default();
    Some(Replacement::from(Places {
        replaceable: stored.replaceable_ms.map(Timestamp),
        replaces: maybe_run(stored.replaces, at.field("replaces"), faults)?,
        replaced_by: maybe_run(stored.replaced_by, at.field("replaced_by"), faults)?,
    }))
}

fn read_kill(kill: stored::SnapshotKill, at: At<'_>, faults: &mut Faults) -> Option<Kill> {
    Some(Kill {
        since: Timestamp(kill.since_ms),
        grace: span(kill.grace_ms),
        by: code(&kill.by, at.field("by"), faults)?,
        actor: kill.actor,
        reason: kill.reason,
        reclaimed: read_reclaimed(kill.ticket, &kill.cause, at, faults)?,
    })
}

fn read_ended(record: stored::SnapshotEnded, at: At<'_>, faults: &mut Faults) -> Option<EndedRun> {
    Some(EndedRun {
        framework: framework(&record.framework, at.field("framework"), faults)?,
        run: read_run(record.run, at.field("run"), faults)?,
        agent: agent(&record.agent, at.field("agent"), faults)?,
        grant: GrantId(record.grant),
        phase: read_phase(record.phase, at.field("phase"), faults)?,
        ended: Timestamp(record.ended_ms),
    })
}

fn read_run_suspension(
    stored: stored::SnapshotSuspension,
    at: At<'_>,
    faults: &mut Faults,
) -> Option<mete_state::RunSuspension> {
    let eviction = required(stored.eviction, at.field("eviction"), faults)?;
    Some(mete_state::RunSuspension {
        times: mete_proto::convert::read_suspension(&stored.times.unwrap_or_default()),
        is_confirmed: stored.is_confirmed,
        lent: read_resources(stored.lent, at.field("lent"), faults)?,
        eviction: read_kill(eviction, at.field("eviction"), faults)?,
    })
}
