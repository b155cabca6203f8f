//! Tests that stored commands and snapshots round-trip, stay small and reject damage.
//!
//! `corpus/log/*.bin` and `corpus/snapshot/*.bin` hold bytes that some release has written, each
//! with a text dump. `METE_WRITE_CORPUS=1` adds missing files and changes no existing one.
#![expect(clippy::unwrap_used, reason = "a test may stop at the first surprise")]

mod access;
mod accounting;
mod clock;
mod details;
mod directory;
mod extras;
mod policy;
mod sharing;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::generator::Generator;
use mete_broker::format::{
    FormatError, PartsReader, SnapshotError, decode_command, digest, encode_command, is_comparable,
    write_parts,
};
use mete_model::quota::{
    Band, Cause, Kind, ReclaimPolicy, RolePatch, RoleQuota, RootPatch, RootQuota, TicketId,
};
use mete_model::{Code, GrantId, MilliCpu, Resources, RunId, Span, TaskId, TaskSpec, Timestamp};
use mete_state::command::{
    AddMaster, AdmitAgent, FrameworkSettings, HeldRun, Launch, LaunchTask, LaunchTogether,
    OpenTicket, PlacePlan, SetMaster, StoreDelete, StorePut, Subscribe,
};
use mete_state::{
    Agent, AgentCondition, Answer, AnswerKind, Caller, ChangeRoles, ClaimRecord, Claimant, Command,
    Deactivation, DesiredMembership, Drain, Draining, Edited, EndedRun, Framework, ItemVerdict,
    Kill, LaunchVerdict, Master, Meta, Part, Place, Places, Reclaimed, Replacement, Restored, Role,
    RoleEdit, Run, Stamped, StoreRecord, StoreVerdict, StoredVerdict, Texts, Ticket, TicketPhase,
    Tombstone, Verdict, Victim, VictimEnd,
};
use proptest::prelude::*;

fn caller(rng: &mut Generator) -> Caller {
    Caller {
        framework: rng.framework(),
        incarnation: rng.next_u64(),
        call: rng.upto(u64::MAX),
        answered: rng.upto(5),
    }
}

fn settings(rng: &mut Generator) -> FrameworkSettings {
    FrameworkSettings {
        roles: rng.list(3, Generator::role),
        suppressed: rng.list(2, Generator::role),
        failover_timeout: rng.maybe(Generator::long),
        plain_offers: rng.yes(),
        labels: rng.labels(),
        service_address: rng.text(),
    }
}

fn launch(rng: &mut Generator) -> Launch {
    let specs = [Arc::new(rng.spec()), Arc::new(rng.spec())];
    let claims = [rng.claim_id(), rng.claim_id()];
    Launch {
        caller: caller(rng),
        role: rng.role(),
        agent: rng.agent(),
        topology_epoch: rng.next_u64(),
        tasks: rng.list(6, |rng| LaunchTask {
            run: rng.run(),
            claim: rng.maybe(|rng| claims[usize::from(rng.yes())].clone()),
            resources: rng.resources(),
            spec: Arc::clone(&specs[usize::from(rng.yes())]),
            environment: rng.labels(),
            labels: rng.labels(),
            replaces: rng.maybe(Generator::run),
        }),
        each_alone: rng.yes(),
    }
}

fn bytes(rng: &mut Generator) -> Vec<u8> {
    rng.word().into_bytes()
}

/// One command of every kind.
fn commands(rng: &mut Generator) -> Vec<Command> {
    let condition = [AgentCondition::Ready, AgentCondition::Unreachable];
    vec![
        Command::AdmitAgent(AdmitAgent {
            agent: rng.agent(),
            node_key: mete_model::NodeKey(rng.uuid()),
            node_name: rng.word(),
            inventory: rng.inventory(),
            held: rng.list(3, |rng| HeldRun {
                framework: rng.framework(),
                run: rng.run(),
                phase: rng.phase(),
                last_sequence: rng.next_u64(),
            }),
        }),
        Command::SetAgentCondition {
            agent: rng.agent(),
            condition: rng.of(&condition),
        },
        Command::RemoveAgent {
            agent: rng.agent(),
            actor: rng.text(),
        },
        Command::Subscribe(Subscribe {
            framework: rng.framework(),
            principal: rng.text(),
            name: rng.word(),
            incarnation: rng.next_u64(),
            settings: settings(rng),
        }),
        Command::Disconnect {
            framework: rng.framework(),
            incarnation: rng.next_u64(),
        },
        Command::UpdateFramework {
            caller: caller(rng),
            settings: settings(rng),
        },
        Command::UpdateDemand {
            caller: caller(rng),
            version: rng.next_u64(),
            upsert: rng.list(3, Generator::claim),
            remove: rng.list(3, Generator::claim_id),
        },
        Command::Suppress {
            caller: caller(rng),
            roles: rng.list(3, Generator::role),
            suppressed: rng.yes(),
        },
        Command::SuppressByOperator {
            framework: rng.framework(),
            suppress: rng.list(2, Generator::role),
            revive: rng.list(2, Generator::role),
            persists: true,
            actor: rng.text(),
        },
        Command::Launch(launch(rng)),
        Command::Kill {
            caller: caller(rng),
            runs: rng.list(3, Generator::run),
            grace: rng.maybe(|rng| mete_model::Span(rng.upto(9))),
            reason: rng.text(),
        },
        Command::KillByOperator {
            runs: rng.list(3, |rng| (rng.framework(), rng.run())),
            grace: rng.maybe(|rng| mete_model::Span(rng.upto(9))),
            reason: rng.text(),
            actor: rng.text(),
        },
        {
            let frameworks = [rng.framework(), rng.framework()];
            Command::RecordStatuses {
                agent: rng.agent(),
                statuses: rng.list(5, |rng| (rng.of(&frameworks), rng.status())),
            }
        },
        Command::Acknowledge {
            caller: caller(rng),
            items: rng.list(5, |rng| (rng.run(), rng.next_u64())),
        },
        Command::WriteStore {
            caller: caller(rng),
            puts: rng.list(3, |rng| StorePut {
                key: bytes(rng),
                value: bytes(rng),
                expected: rng.maybe(|rng| rng.upto(7)),
            }),
            deletes: rng.list(3, |rng| StoreDelete {
                key: bytes(rng),
                expected: rng.maybe(|rng| rng.upto(7)),
            }),
        },
        Command::Teardown {
            caller: caller(rng),
        },
        Command::RemoveFramework {
            framework: rng.framework(),
            actor: rng.text(),
        },
        Command::SetRole {
            path: rng.role(),
            weight_milli: rng.maybe(|rng| rng.small(0, 5000)),
            actor: rng.text(),
        },
        Command::RemoveRole {
            path: rng.role(),
            actor: rng.text(),
        },
        Command::AddMaster(AddMaster {
            address: rng.text(),
            membership: membership(rng),
            replaces: rng.upto(9),
            above: rng.next_u64(),
            actor: rng.text(),
        }),
        Command::SetMaster(SetMaster {
            node: rng.next_u64(),
            address: rng.maybe(Generator::text),
            membership: rng.maybe(membership),
            replaces: rng.maybe(|rng| rng.upto(9)),
            store_id: rng.maybe(Generator::next_u64),
            actor: rng.text(),
        }),
        Command::RemoveMaster {
            node: rng.next_u64(),
            actor: rng.text(),
        },
        Command::RaiseLevel {
            level: rng.small(0, 90),
        },
        Command::Tick,
        Command::MarkReplaceable { agent: rng.agent() },
        Command::Launch(launch(rng)),
        // Last, so that the earlier samples keep their indexes.
        Command::ExpireFramework {
            framework: rng.framework(),
            incarnation: rng.next_u64(),
        },
        Command::ChangeRoles(change_roles(rng)),
        {
            let first = Launch {
                each_alone: false,
                ..launch(rng)
            };
            let part = |rng: &mut Generator| Launch {
                agent: rng.agent(),
                topology_epoch: rng.next_u64(),
                tasks: launch(rng).tasks,
                ..first.clone()
            };
            let others = vec![part(rng), part(rng)];
            Command::LaunchTogether(LaunchTogether { first, others })
        },
        Command::DeactivateAgent {
            agent: rng.agent(),
            pause: rng.maybe(|rng| Span(rng.next_u64())),
            reason: rng.text(),
            actor: rng.text(),
        },
        Command::ReactivateAgent {
            agent: rng.agent(),
            actor: rng.text(),
        },
        Command::OpenTicket(OpenTicket {
            cause: rng.of(&Cause::ALL),
            claimant: rng.maybe(claimant),
            role: rng.maybe(Generator::role),
            places: rng.list(3, |rng| PlacePlan {
                agent: rng.agent(),
                slots: rng.list(3, Generator::resources),
                victims: rng.list(3, |rng| (rng.framework(), rng.run())),
            }),
            deadline: time(rng),
            kill_grace: rng.long(),
            targets: rng.next_u64(),
            frees_quota: quota_kinds(rng),
        }),
        Command::AnswerReclaim {
            caller: caller(rng),
            ticket: TicketId(rng.next_u64()),
            response: answer_kind(rng),
        },
        Command::EvictTicket {
            ticket: TicketId(rng.next_u64()),
        },
        Command::ExpireTicket {
            ticket: TicketId(rng.next_u64()),
        },
        Command::CancelTicket {
            ticket: TicketId(rng.next_u64()),
            keep: u32::try_from(rng.next_u64() >> 32).unwrap_or_default(),
            reason: rng.text(),
            actor: rng.text(),
        },
        Command::DrainAgent {
            agent: rng.agent(),
            within: rng.long(),
            kill_grace: rng.long(),
            actor: rng.text(),
        },
        Command::EndDrain {
            agent: rng.agent(),
            actor: rng.text(),
        },
        Command::Resize {
            caller: caller(rng),
            run: rng.run(),
            size: Box::new(rng.size()),
        },
        Command::RecordTimeLimit {
            caller: caller(rng),
            runs: rng.list(3, Generator::run),
            limit: rng.maybe(Generator::long),
            labels: rng.labels(),
        },
        access::command(),
        accounting::command(),
        Command::ReviseTickets(rng.list(3, |rng| mete_state::command::TicketRevision {
            ticket: TicketId(rng.next_u64()),
            basis: rng.next_u64(),
            places: rng.list(3, |rng| PlacePlan {
                agent: rng.agent(),
                slots: rng.list(3, Generator::resources),
                victims: rng.list(3, |rng| (rng.framework(), rng.run())),
            }),
            frees_quota: quota_kinds(rng),
            by_band: false,
        })),
        Command::SetPreemptionCost {
            caller: caller(rng),
            runs: rng.list(3, Generator::run),
            cost: Some(
                mete_model::PreemptionCost::default()
                    .protected(true)
                    .priority(-3)
                    .group("g"),
            ),
        },
    ]
}

fn quota_kinds(rng: &mut Generator) -> mete_state::QuotaKinds {
    let kind = |rng: &mut Generator| {
        rng.of(&["cpu", "gpu/a100", "count/matlab"])
            .parse()
            .unwrap()
    };
    mete_state::QuotaKinds(rng.list(3, kind))
}

fn claimant(rng: &mut Generator) -> Claimant {
    Claimant {
        framework: rng.framework(),
        claim: rng.claim_id(),
    }
}

fn answer_kind(rng: &mut Generator) -> AnswerKind {
    match rng.upto(2) {
        0 => AnswerKind::Accept(rng.list(3, Generator::run)),
        1 => AnswerKind::Counter(rng.list(3, Generator::agent)),
        _ => AnswerKind::Decline(rng.text()),
    }
}

fn ticket(rng: &mut Generator) -> Ticket {
    Ticket {
        id: TicketId(rng.next_u64()),
        cause: rng.of(&Cause::ALL),
        claimant: rng.maybe(claimant),
        role: rng.maybe(Generator::role),
        places: rng.list(3, |rng| Place {
            agent: rng.agent(),
            slots: rng.list(3, Generator::resources),
            victims: rng.list(3, |rng| Victim {
                framework: rng.framework(),
                run: rng.run(),
                end: rng.of(&VictimEnd::ALL),
            }),
            freed: rng.resources(),
        }),
        phase: rng.of(&TicketPhase::ALL),
        opened: time(rng),
        deadline: time(rng),
        kill_grace: rng.long(),
        evicted: rng.maybe(time),
        earmarked_until: rng.maybe(time),
        ended: rng.maybe(time),
        launched: rng.small(0, 9),
        targets: rng.next_u64(),
        frees_quota: quota_kinds(rng),
        answers: rng.list(3, |rng| Answer {
            framework: rng.framework(),
            at: time(rng),
            response: answer_kind(rng),
        }),
        reason: rng.text(),
        revision: rng.next_u64(),
    }
}

fn change_roles(rng: &mut Generator) -> ChangeRoles {
    let patch = |rng: &mut Generator| RolePatch {
        guarantee: [(Kind::Cpu, Some(rng.upto(1 << 40))), (Kind::Memory, None)].into(),
        reserve: [(Kind::PinnedCpu, Some(rng.upto(9)))].into(),
        limit: [("gpu/t4".parse().unwrap(), Some(0))].into(),
        weight_milli: rng.maybe(|rng| rng.small(0, 5000)),
        tier: rng.maybe(|_| -3),
        grace: rng.maybe(Generator::long),
        min_runtime: rng.maybe(Generator::long),
        reclaim: rng.maybe(|rng| rng.of(&ReclaimPolicy::ALL)),
        max_band: rng.maybe(|rng| rng.of(&Band::ALL)),
        strict_owner: rng.maybe(Generator::yes),
        // Added later, so the old bytes lack it.
        movable: None,
        limit_delay: rng.maybe(Generator::long),
        starve_after: rng.maybe(Generator::long),
        reserve_depth: rng.maybe(|rng| rng.small(0, 9)),
        percent: Default::default(),
        sharing: Default::default(),
    };
    ChangeRoles {
        roles: [(rng.role(), Some(patch(rng))), (rng.role(), None)].into(),
        root: RootPatch {
            overcommit: rng.maybe(Generator::yes),
            counted: [("count/licence".parse().unwrap(), Some(rng.upto(99)))].into(),
            sharing: Default::default(),
        },
        calendar: Default::default(),
        basis: rng.maybe(Generator::next_u64),
        actor: rng.text(),
    }
}

fn membership(rng: &mut Generator) -> DesiredMembership {
    rng.of(&[
        DesiredMembership::Learner,
        DesiredMembership::Voter,
        DesiredMembership::Leaving,
    ])
}

fn time(rng: &mut Generator) -> Timestamp {
    Timestamp(rng.upto(1 << 50))
}

fn run(rng: &mut Generator, spec: &Arc<TaskSpec>) -> Box<Run> {
    let id = rng.run();
    let statuses = rng
        .list(3, Generator::status)
        .into_iter()
        .map(|mut status| {
            status.run = id.clone();
            status
        });
    Box::new(Run {
        framework: rng.framework(),
        agent: rng.agent(),
        role: rng.role(),
        claim: rng.maybe(Generator::claim_id),
        grant: GrantId(rng.next_u64()),
        resources: rng.resources(),
        terms: rng.terms(),
        spec: Arc::clone(spec),
        environment: Texts::from(&rng.labels()),
        labels: Texts::from(&rng.labels()),
        phase: rng.phase(),
        launched: time(rng),
        launched_at: rng.next_u64(),
        reported_start: None,
        started: rng.maybe(time),
        ended: rng.maybe(time),
        sequence: rng.next_u64(),
        acknowledged: rng.next_u64(),
        kill: rng.maybe(|rng| {
            Box::new(Kill {
                since: time(rng),
                grace: rng.maybe(Generator::long),
                by: Code::KilledByOperator,
                actor: rng.text(),
                reason: rng.text(),
                reclaimed: None,
            })
        }),
        bill: mete_state::bill::Bill::default(),
        ownership: None,
        suspension: rng.maybe(|rng| {
            let mut times = mete_model::task::Suspension::default();
            (times.since, times.earlier, times.number) = (
                rng.maybe(|rng| time(rng).after(Span(1))),
                rng.long(),
                rng.next_u64(),
            );
            Box::new(mete_state::RunSuspension {
                times,
                is_confirmed: rng.maybe(|_| ()).is_some(),
                lent: rng.resources(),
                eviction: Kill {
                    since: time(rng),
                    grace: None,
                    by: Code::Evicted,
                    actor: String::new(),
                    reason: rng.text(),
                    reclaimed: None,
                },
            })
        }),
        resizing: rng
            .maybe(|rng| mete_state::Resizing::to(rng.next_u64(), rng.size()))
            .unwrap_or_default(),
        replacement: Replacement::from(Places {
            replaceable: rng.maybe(time),
            replaces: rng.maybe(Generator::run),
            replaced_by: rng.maybe(Generator::run),
        }),
        revision: rng.next_u64(),
        statuses: statuses.collect(),
        id,
    })
}

fn verdicts(rng: &mut Generator) -> Vec<Verdict> {
    let item = |rng: &mut Generator| ItemVerdict {
        code: rng.of(&[Code::Ok, Code::NotFound]),
        detail: rng.text(),
    };
    vec![
        Verdict::Done,
        Verdict::Admitted {
            agent: rng.agent(),
            discard: rng.list(2, |rng| (rng.framework(), rng.run())),
        },
        Verdict::Subscribed {
            framework: rng.framework(),
            incarnation: rng.next_u64(),
            known: rng.yes(),
        },
        Verdict::Launched(rng.list(3, |rng| LaunchVerdict {
            code: rng.of(&[Code::Ok, Code::NamesTaken]),
            detail: rng.text(),
            grant: rng.maybe(|rng| GrantId(rng.upto(3))),
        })),
        Verdict::Killed(rng.list(3, item)),
        Verdict::Acknowledged(rng.list(3, item)),
        Verdict::StoreWritten(StoreVerdict::Written),
        Verdict::StoreWritten(StoreVerdict::Conflict(
            rng.list(3, |rng| (bytes(rng), rng.next_u64())),
        )),
        Verdict::StoreWritten(StoreVerdict::Full {
            used: rng.next_u64(),
            wanted: rng.next_u64(),
            limit: rng.next_u64(),
        }),
        Verdict::TornDown(rng.list(3, Generator::run)),
        Verdict::MasterAdded {
            node: rng.next_u64(),
        },
        Verdict::RoleSet { created: rng.yes() },
    ]
}

fn restored(rng: &mut Generator) -> Restored {
    Restored {
        cluster: rng.uuid().into_bytes(),
        taken: rng.next_u64(),
        revision: rng.next_u64(),
        at: time(rng),
    }
}

/// One record of every kind, some twice.
fn parts(rng: &mut Generator) -> Vec<Part> {
    let spec = Arc::new(rng.spec());
    let other = Arc::new(rng.spec());
    let mut parts = vec![
        Part::Meta(Meta {
            revision: rng.next_u64(),
            clock: time(rng),
            last_grant: GrantId(rng.next_u64()),
            last_master: rng.next_u64(),
            level: rng.small(0, 90),
            restored: rng.maybe(restored),
            root: RootQuota::default(),
            tree_changed: 0,
            last_ticket: TicketId::default(),
            began_at_level_14: false,
            holdbacks: Vec::new(),
        }),
        Part::Master(Master {
            node: rng.next_u64(),
            address: rng.text(),
            membership: membership(rng),
            replaces: rng.upto(9),
            added: time(rng),
            revision: rng.next_u64(),
            store_id: rng.next_u64(),
        }),
        Part::Role(Role {
            path: rng.role(),
            quota: RoleQuota {
                weight_milli: rng.small(0, 9000),
                ..RoleQuota::default()
            },
            created: time(rng),
            revision: rng.next_u64(),
        }),
        Part::Agent(Agent {
            id: rng.agent(),
            node_key: mete_model::NodeKey(rng.uuid()),
            node_name: rng.word(),
            inventory: Arc::new(rng.inventory()),
            condition: rng.of(&[AgentCondition::Gone, AgentCondition::Ready]),
            since: time(rng),
            admitted: time(rng),
            draining: Draining::default(),
            activity: rng
                .maybe(|rng| Deactivation {
                    since: time(rng),
                    until: rng.maybe(time),
                    ended: rng.maybe(time),
                    actor: rng.text(),
                    reason: rng.text(),
                    times: rng.small(0, 9),
                })
                .into(),
            revision: rng.next_u64(),
        }),
        Part::Framework(Framework {
            id: rng.framework(),
            principal: rng.text(),
            name: rng.word(),
            incarnation: rng.next_u64(),
            settings: settings(rng),
            held: false,
            suppressed_by_operator: rng.list(2, Generator::role),
            subscribed: time(rng),
            away: rng.maybe(time),
            demand_version: rng.next_u64(),
            answered: rng.next_u64(),
            revision: rng.next_u64(),
        }),
        Part::Tombstone(Tombstone {
            framework: rng.framework(),
            principal: rng.text(),
            name: rng.word(),
            incarnation: rng.next_u64(),
            call: rng.next_u64(),
            actor: rng.text(),
            torn_down: time(rng),
            settled: rng.maybe(time),
            revision: rng.next_u64(),
        }),
        Part::Claim(ClaimRecord {
            framework: rng.framework(),
            claim: rng.claim(),
            launched: rng.small(0, 9),
            submitted: time(rng),
            declared: rng.next_u64(),
            revision: rng.next_u64(),
        }),
        Part::Run(run(rng, &spec)),
        Part::Run(run(rng, &spec)),
        Part::History(run(rng, &other)),
        Part::Ended(EndedRun {
            framework: rng.framework(),
            run: rng.run(),
            agent: rng.agent(),
            grant: GrantId(rng.next_u64()),
            phase: rng.phase(),
            ended: time(rng),
        }),
        Part::Store(StoreRecord {
            framework: rng.framework(),
            key: bytes(rng),
            value: Arc::from(bytes(rng)),
            revision: rng.next_u64(),
        }),
    ];
    let verdicts = verdicts(rng);
    parts.extend(verdicts.into_iter().map(|verdict| {
        Part::Verdict(StoredVerdict {
            framework: rng.framework(),
            call: rng.next_u64(),
            revision: rng.next_u64(),
            verdict,
        })
    }));
    // Last, so that the earlier samples keep their indexes.
    parts.push(Part::Ticket(Box::new(ticket(rng))));
    parts.push(Part::Agent(Agent {
        id: rng.agent(),
        node_key: mete_model::NodeKey(rng.uuid()),
        node_name: rng.word(),
        inventory: Arc::new(rng.inventory()),
        condition: AgentCondition::Ready,
        since: time(rng),
        admitted: time(rng),
        draining: Draining::from(Some(Drain {
            since: time(rng),
            deadline: time(rng),
            kill_grace: rng.long(),
            actor: rng.text(),
        })),
        activity: mete_state::Activity::default(),
        revision: rng.next_u64(),
    }));
    let mut evicted = run(rng, &other);
    evicted.kill = Some(Box::new(Kill {
        since: time(rng),
        grace: rng.maybe(Generator::long),
        by: Code::Evicted,
        actor: String::new(),
        reason: rng.text(),
        reclaimed: Some(Reclaimed {
            ticket: TicketId(rng.next_u64()),
            cause: rng.of(&Cause::ALL),
        }),
    }));
    parts.push(Part::Run(evicted));
    parts.extend(role_edits(rng).map(|edit| Part::RoleEdit(Box::new(edit))));
    parts.push(access::record());
    parts.extend(accounting::records());
    parts
}

/// A role made, changed and removed, and the root.
fn role_edits(rng: &mut Generator) -> impl Iterator<Item = RoleEdit> {
    let path = rng.role();
    let mut quota = |limit| RoleQuota {
        weight_milli: rng.small(0, 9000),
        limit: [(Kind::Cpu, limit)].into(),
        ..RoleQuota::default()
    };
    let (first, last) = (quota(1000), quota(2000));
    let root = |overcommit| RootQuota {
        overcommit,
        ..RootQuota::default()
    };
    let role = |before: Option<&RoleQuota>, after: Option<&RoleQuota>| Edited::Role {
        path: path.clone(),
        before: before.cloned(),
        after: after.cloned(),
    };
    let all = [
        role(None, Some(&first)),
        role(Some(&first), Some(&last)),
        role(Some(&last), None),
        Edited::Root {
            before: root(false),
            after: root(true),
        },
    ];
    let edits = all.map(|edited| RoleEdit {
        revision: rng.next_u64(),
        at: time(rng),
        actor: rng.text(),
        what: edited,
    });
    edits.into_iter()
}

fn written(parts: &[Part]) -> Vec<u8> {
    let mut bytes = Vec::new();
    write_parts(parts.iter().cloned(), &mut bytes).unwrap();
    bytes
}

fn read(bytes: &[u8]) -> Result<Vec<Part>, SnapshotError> {
    PartsReader::new(bytes).collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn commands_round_trip(seed: u64) {
        let rng = &mut Generator::new(seed);
        for command in commands(rng) {
            let stamped = Stamped { at: time(rng), command };
            let bytes = encode_command(&stamped);
            prop_assert_eq!(decode_command(&bytes).unwrap(), stamped);
        }
    }

    #[test]
    fn records_round_trip(seed: u64) {
        let parts = parts(&mut Generator::new(seed));
        prop_assert_eq!(read(&written(&parts)).unwrap(), parts);
    }

    #[test]
    fn digest_covers_records_and_order(
        seed: u64, at: prop::sample::Index,
    ) {
        let parts = parts(&mut Generator::new(seed));
        let original = digest(parts.iter().cloned());
        prop_assert!(is_comparable(original));
        prop_assert_eq!(digest_as_read(&written(&parts)), original);
        prop_assert_eq!(digest(read(&written(&parts)).unwrap().into_iter()), original);
        let index = at.index(parts.len());
        let mut less = parts.clone();
        let removed = less.remove(index);
        prop_assert_ne!(digest(less.iter().cloned()), original);
        less.push(removed);
        if less != parts {
            prop_assert_ne!(digest(less.into_iter()), original);
        }
    }

    #[test]
    fn corrupt_commands_never_panic(
        seed: u64, at: prop::sample::Index, flip in 1_u8..,
    ) {
        let rng = &mut Generator::new(seed);
        for command in commands(rng) {
            let mut bytes = encode_command(&Stamped { at: Timestamp(1), command });
            let index = at.index(bytes.len());
            // A truncated message lacks a required field or is valid. It must not panic.
            let _ = decode_command(&bytes[..index]);
            bytes[index] ^= flip;
            let _ = decode_command(&bytes);
        }
        let mut bytes = written(&parts(rng));
        let index = at.index(bytes.len());
        prop_assert!(read(&bytes[..index]).is_err(), "a cut snapshot must not look whole");
        bytes[index] ^= flip;
        let _ = read(&bytes);
    }

    #[test]
    fn arbitrary_bytes_never_panic(noise in prop::collection::vec(any::<u8>(), 0..512)) {
        let _ = decode_command(&noise);
        let _ = read(&noise);
    }
}

#[test]
fn large_launch_fits_one_message() {
    let rng = &mut Generator::new(7);
    let spec = Arc::new(TaskSpec {
        command: vec!["/bin/sh".to_owned(), "-c".to_owned(), "x".repeat(4000)],
        ..TaskSpec::default()
    });
    let claim = rng.claim_id();
    let tasks = (1..=10_000).map(|index| LaunchTask {
        run: RunId::new(TaskId::new(&format!("train-41[{index}]")).unwrap(), 1),
        claim: Some(claim.clone()),
        resources: Resources {
            cpu: MilliCpu(500),
            ..Resources::default()
        },
        spec: Arc::clone(&spec),
        environment: BTreeMap::from([("METE_ARRAY_INDEX".to_owned(), index.to_string())]),
        labels: BTreeMap::from([("job".to_owned(), "train-41".to_owned())]),
        replaces: None,
    });
    let command = Command::Launch(Launch {
        tasks: tasks.collect(),
        ..launch(rng)
    });
    let stamped = Stamped {
        at: Timestamp(1),
        command,
    };
    let bytes = encode_command(&stamped);
    assert!(bytes.len() < 1 << 20, "{} bytes", bytes.len());
    assert_eq!(decode_command(&bytes).unwrap(), stamped);
}

#[test]
fn restored_specs_are_shared() {
    let rng = &mut Generator::new(3);
    let spec = Arc::new(TaskSpec {
        command: vec!["x".repeat(100_000)],
        ..TaskSpec::default()
    });
    // Enough for several pieces, and each run with a spec of its own address.
    let runs: Vec<Part> = (0..4_000)
        .map(|_| Part::Run(run(rng, &Arc::new((*spec).clone()))))
        .collect();
    let bytes = written(&runs);
    assert!(
        bytes.len() > 1 << 20,
        "{} bytes are one piece only",
        bytes.len()
    );
    assert!(
        bytes.len() < 20 << 20,
        "{} bytes: specs were repeated",
        bytes.len()
    );

    let decoded = read(&bytes).unwrap();
    assert_eq!(decoded, runs);
    let specs = decoded.iter().map(|part| {
        let Part::Run(run) = part else {
            panic!("only runs were written: {part:?}");
        };
        Arc::as_ptr(&run.spec)
    });
    assert_eq!(specs.collect::<std::collections::BTreeSet<_>>().len(), 1);
}

#[test]
fn newer_format_is_refused() {
    // Field 1 is the format: 2 is one more than this release knows.
    let error = decode_command(&[0x08, 0x02]).unwrap_err();
    assert!(
        matches!(
            error,
            FormatError::Newer {
                found: 2,
                known: 1,
                ..
            }
        ),
        "{error}"
    );
    let error = read(&[2, 0, 0, 0, 0x08, 0x02]).unwrap_err();
    assert!(error.to_string().contains("format 2"), "{error}");
    let error = decode_command(&[0x08, 0x01]).unwrap_err();
    assert!(error.to_string().contains("command: is missing"), "{error}");
}

#[test]
fn oversized_piece_allocates_nothing() {
    let error = read(&[0xff, 0xff, 0xff, 0xff, 0]).unwrap_err();
    assert!(
        matches!(error, SnapshotError::TooLarge { piece: 0, .. }),
        "{error}"
    );
}

fn corpus(kind: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/corpus")
        .join(kind)
}

fn add(kind: &str, name: &str, bytes: &[u8], dump: &str) {
    let folder = corpus(kind);
    std::fs::create_dir_all(&folder).unwrap();
    let file = folder.join(format!("{name}.bin"));
    if !file.exists() {
        std::fs::write(folder.join(format!("{name}.txt")), dump).unwrap();
        std::fs::write(file, bytes).unwrap();
    }
}

fn dump_commands(bytes: &[u8]) -> String {
    format!("{:#?}\n", decode_command(bytes).unwrap())
}

fn dump_parts(bytes: &[u8]) -> String {
    let parts = read(bytes).unwrap();
    // The corpus has digests of version 1.
    let digest = 1 << 56 | digest_as_read(bytes) & (u64::MAX >> 8);
    format!("{parts:#?}\ndigest in form 1: {digest:016x}\n")
}

fn digest_as_read(bytes: &[u8]) -> u64 {
    let mut reader = PartsReader::new(bytes);
    assert!(reader.all(|part| part.is_ok()));
    reader.digest()
}

/// The dumps never change, but the types in memory do.
fn with_current_names(line: &str) -> String {
    let renamed = [
        ("seat: ", "membership: "),
        ("hides_holders: ", "began_at_level_14: "),
        ("birth: ", "store_id: "),
        ("said: ", "response: "),
        ("root_sharing: SharingPatch {", "sharing: SharingPatch {"),
        ("base: TaskSpec {", "spec: TaskSpec {"),
        ("spec: Extended {", "spec: TaskSpec {"),
        ("details: TaskDetails {", "spec: TaskSpec {"),
        ("base: Status {", "Status {"),
        ("base: ClaimTerms {", "ClaimTerms {"),
    ];
    let line = line.trim();
    let rename = |(old, new): &(&str, &str)| Some(format!("{new}{}", line.strip_prefix(old)?));
    renamed
        .iter()
        .find_map(rename)
        .unwrap_or_else(|| line.to_owned())
}

/// Lines of the dumps that hold no data: the names of wrappers whose fields are now in their owners,
/// empty fields that have moved or that the root lacks, and the setting `insist`, which had no effect.
fn is_obsolete(line: &str) -> bool {
    let wrappers = [
        "Extended {",
        "RoleExtras {",
        "ExtrasChange {",
        "ExtrasPatch {",
        "extras: (",
        "ClaimDetails {",
        "ClaimDetails,",
    ];
    let empty = [
        "umask: None,",
        "accounting_user: None,",
        "node_overhead: None,",
        "percent: Percentages {",
        "guarantee: {},",
        "reserve: {},",
        "limit: {},",
    ];
    let is_insist = line.contains("insist: ") || ["Inherit,", "On,"].contains(&line);
    wrappers.iter().any(|it| line.ends_with(it)) || empty.contains(&line) || is_insist
}

#[test]
fn corpus_decodes_unchanged() {
    if std::env::var_os("METE_WRITE_CORPUS").is_some() {
        let rng = &mut Generator::new(1);
        for (index, command) in commands(rng).into_iter().enumerate() {
            let at = Timestamp(1_700_000_000_000);
            let bytes = encode_command(&Stamped { at, command });
            add(
                "log",
                &format!("first-{index:02}"),
                &bytes,
                &dump_commands(&bytes),
            );
        }
        let bytes = written(&parts(rng));
        add("snapshot", "first", &bytes, &dump_parts(&bytes));
        let bytes = written(&parts(&mut Generator::new(2)));
        add("snapshot", "second", &bytes, &dump_parts(&bytes));
        let bytes = encode_command(&extras::command());
        add("log", "extras", &bytes, &dump_commands(&bytes));
        let bytes = written(&extras::records());
        add("snapshot", "extras", &bytes, &dump_parts(&bytes));
        let bytes = written(&details::records());
        add("snapshot", "details", &bytes, &dump_parts(&bytes));
        for (name, stamped) in sharing::samples()
            .into_iter()
            .chain(clock::samples())
            .chain(policy::samples())
        {
            let bytes = encode_command(&stamped);
            add("log", name, &bytes, &dump_commands(&bytes));
        }
        let bytes = written(&policy::records());
        add("snapshot", "policy", &bytes, &dump_parts(&bytes));
        let bytes = written(&clock::records());
        add("snapshot", "clock", &bytes, &dump_parts(&bytes));
        let bytes = written(&clock::holdback_records());
        add("snapshot", "holdbacks", &bytes, &dump_parts(&bytes));
        let bytes = written(&sharing::records());
        add("snapshot", "sharing", &bytes, &dump_parts(&bytes));
    }
    let (mut found, mut lost) = (0, Vec::new());
    for (kind, dump) in [
        ("log", dump_commands as fn(&[u8]) -> String),
        ("snapshot", dump_parts),
    ] {
        for file in std::fs::read_dir(corpus(kind)).unwrap() {
            let file = file.unwrap().path();
            if file.extension().is_some_and(|extension| extension == "bin") {
                let expected = std::fs::read_to_string(file.with_extension("txt")).unwrap();
                let now = dump(&std::fs::read(&file).unwrap());
                // A field added later shows with its empty value; none may be lost.
                let lines: Vec<String> = now.lines().map(with_current_names).collect();
                let expected = expected.lines().map(with_current_names);
                let missing = expected.filter(|it| !lines.contains(it) && !is_obsolete(it));
                lost.extend(missing.map(|it| format!("{}: {it}", file.display())));
                found += 1;
            }
        }
    }
    assert!(lost.is_empty(), "{lost:#?}");
    assert!(found > 20, "only {found} samples: the corpus is not whole");
}
