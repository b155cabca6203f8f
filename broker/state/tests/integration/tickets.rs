//! Tickets that share a victim, move to another agent, or pass to another claim.

use mete_model::quota::{Cause, Kind, TicketId};
use mete_model::{Claim, Code, Resources, RunId, Span, TaskPhase, Timestamp};
use mete_state::command::{Launch, TicketRevision};
use mete_state::{
    AnswerKind, Claimant, Command, Effect, OpenTicket, PlacePlan, QuotaKinds, SHARING_LEVEL,
    Ticket, TicketPhase,
};

use crate::support::{
    Cluster, admit, agent_id, claim, claim_id, framework_id, machine, new_framework, report,
    resources, role, run_id, set_role, status, task, unnumbered,
};

fn cpu(milli: u64) -> Resources {
    resources(milli, 0, "", Vec::new())
}

/// The run that holds all 4 CPUs of an agent.
fn victim(agent: u128) -> RunId {
    run_id(&format!("v{agent}#1"))
}

/// Role a fills two agents. Role b's claims c1 to c3 want 2 CPUs each.
fn full(level: u32) -> Cluster {
    let mut cluster = Cluster::default();
    let launch = |agent| {
        Command::Launch(Launch {
            caller: unnumbered(framework_id(1), 1),
            role: role("a"),
            agent: agent_id(agent),
            topology_epoch: 1,
            tasks: vec![task(victim(agent), None, cpu(4000))],
            each_alone: false,
        })
    };
    let claims = ["c1", "c2", "c3"].map(|id| claim(id, "b", 2000, 1));
    for command in [
        Command::RaiseLevel { level },
        set_role("a"),
        set_role("b"),
        Command::AdmitAgent(admit(1, machine("b"))),
        Command::AdmitAgent(admit(2, machine("b"))),
        Command::Subscribe(new_framework(1, &["a"])),
        Command::Subscribe(new_framework(2, &["a", "b"])),
        launch(1),
        launch(2),
        demand(1, claims.into(), &[]),
    ] {
        pass(&mut cluster, command);
    }
    cluster
}

/// Returns the tickets whose notices the command sends, in order.
fn pass(cluster: &mut Cluster, command: Command) -> Vec<u64> {
    let mut notices = Vec::new();
    for effect in cluster.step(command).expect("a valid command").effects {
        if let Effect::NotifyTicket { ticket, .. } = effect {
            notices.push(ticket.0);
        }
    }
    notices
}

fn refusal(cluster: &mut Cluster, command: Command) -> Code {
    cluster.step(command).expect_err("a refusal").code
}

fn demand(version: u64, upsert: Vec<Claim>, remove: &[&str]) -> Command {
    Command::UpdateDemand {
        caller: unnumbered(framework_id(2), 1),
        version,
        upsert,
        remove: remove.iter().copied().map(claim_id).collect(),
    }
}

fn placements(agent: u128) -> Vec<PlacePlan> {
    vec![PlacePlan {
        agent: agent_id(agent),
        slots: vec![cpu(2000)],
        victims: vec![(framework_id(1), victim(agent))],
    }]
}

fn plan(claim: &str, agent: u128, deadline: u64) -> OpenTicket {
    OpenTicket {
        cause: Cause::R1,
        claimant: Some(Claimant {
            framework: framework_id(2),
            claim: claim_id(claim),
        }),
        role: Some(role("b")),
        places: placements(agent),
        frees_quota: QuotaKinds::default(),
        deadline: Timestamp(deadline),
        kill_grace: Span::seconds(10),
        targets: 0,
    }
}

fn open(claim: &str, agent: u128, deadline: u64) -> Command {
    Command::OpenTicket(plan(claim, agent, deadline))
}

fn cancel(id: u64) -> Command {
    Command::CancelTicket {
        ticket: TicketId(id),
        keep: 0,
        reason: String::new(),
        actor: String::new(),
    }
}

fn ticket(cluster: &Cluster, id: u64) -> &Ticket {
    cluster.state.ticket(TicketId(id)).expect("a ticket")
}

/// The ticket that will evict each agent's run.
fn evictors(cluster: &Cluster) -> [Option<u64>; 2] {
    [1, 2].map(|agent| {
        Some(
            cluster
                .state
                .ticket_of_run(framework_id(1), &victim(agent))?
                .id
                .0,
        )
    })
}

fn move_to(cluster: &Cluster, id: u64, agent: u128) -> Command {
    Command::ReviseTickets(vec![TicketRevision {
        ticket: TicketId(id),
        basis: ticket(cluster, id).revision,
        places: placements(agent),
        frees_quota: QuotaKinds::default(),
        by_band: false,
    }])
}

/// Ticket 1 is on agent 1, and ticket 2, which is due later, on agent 2.
fn two_tickets(level: u32) -> Cluster {
    let mut cluster = full(level);
    pass(&mut cluster, open("c1", 1, 1000));
    pass(&mut cluster, open("c2", 2, 3000));
    cluster
}

#[test]
fn victim_is_not_overbooked() {
    let cluster = &mut full(SHARING_LEVEL);
    assert_eq!(pass(cluster, open("c1", 1, 1000)), [1]);
    assert!(pass(cluster, open("c2", 1, 1000)).is_empty());
    assert_eq!(refusal(cluster, open("c3", 1, 1000)), Code::Conflict);
}

#[test]
fn earliest_deadline_notifies() {
    let cluster = &mut full(SHARING_LEVEL);
    pass(cluster, open("c1", 1, 3000));
    assert_eq!(pass(cluster, open("c2", 1, 1000)), [2, 1]);
    let notified = [1, 2].map(|id| cluster.state.notified_by(ticket(cluster, id)).count());
    assert_eq!(notified, [0, 1]);
    assert_eq!(pass(cluster, cancel(2)), [1, 2]);
    assert_eq!(evictors(cluster), [Some(1), None]);
    assert_eq!(pass(cluster, cancel(1)), [1]);
    assert_eq!(evictors(cluster), [None, None]);
}

#[test]
fn one_eviction_serves_both() {
    let cluster = &mut full(SHARING_LEVEL);
    pass(cluster, open("c1", 1, 3000));
    pass(cluster, open("c2", 1, 1000));
    cluster.clock = Timestamp(1000);
    pass(
        cluster,
        Command::EvictTicket {
            ticket: TicketId(2),
        },
    );
    let end = status(victim(1), 1, TaskPhase::Killed, Some(Code::Evicted));
    pass(cluster, report(agent_id(1), framework_id(1), end));
    for (id, reclaimed) in [(1, 0), (2, 1)] {
        let ticket = ticket(cluster, id);
        assert_eq!(
            (ticket.phase, ticket.reclaimed()),
            (TicketPhase::Earmarked, reclaimed)
        );
        assert_eq!(
            cluster.state.earmarks(ticket),
            [(agent_id(1), vec![cpu(2000)])]
        );
    }
}

#[test]
fn counter_moves_all_tickets() {
    let cluster = &mut full(SHARING_LEVEL);
    let counter = || Command::AnswerReclaim {
        caller: unnumbered(framework_id(1), 1),
        ticket: TicketId(1),
        response: AnswerKind::Counter(vec![agent_id(2)]),
    };
    pass(cluster, open("c1", 1, 1000));
    // A ticket that frees quota cannot move.
    let mut fixed = plan("c2", 1, 1000);
    fixed.frees_quota = QuotaKinds(vec![Kind::Cpu]);
    pass(cluster, Command::OpenTicket(fixed));
    pass(cluster, counter());
    assert_eq!(evictors(cluster), [Some(1), None]);
    pass(cluster, cancel(2));
    pass(cluster, open("c2", 1, 1000));
    pass(cluster, counter());
    assert_eq!(evictors(cluster), [None, Some(1)]);
    assert_eq!(ticket(cluster, 3).places, ticket(cluster, 1).places);
}

#[test]
fn revision_spares_victim() {
    let cluster = &mut two_tickets(SHARING_LEVEL);
    let revise = move_to(cluster, 2, 1);
    assert_eq!(pass(cluster, revise), [2]);
    assert_eq!(evictors(cluster), [Some(1), None]);
    let moved = ticket(cluster, 2);
    assert_eq!((moved.slots(), moved.deadline), (1, Timestamp(3000)));
}

#[test]
fn revision_needs_current_basis() {
    let cluster = &mut two_tickets(SHARING_LEVEL);
    let revise = move_to(cluster, 2, 1);
    pass(cluster, revise.clone());
    assert_eq!(refusal(cluster, revise), Code::Conflict);
}

#[test]
fn revision_needs_room() {
    let cluster = &mut two_tickets(SHARING_LEVEL);
    pass(cluster, open("c3", 1, 1000));
    let revise = move_to(cluster, 2, 1);
    assert_eq!(refusal(cluster, revise), Code::Conflict);
}

#[test]
fn revision_shortens_no_notice() {
    let cluster = &mut two_tickets(SHARING_LEVEL);
    let revise = move_to(cluster, 1, 2);
    assert_eq!(refusal(cluster, revise.clone()), Code::Conflict);
    // Nor may it take a run that has no notice.
    pass(cluster, cancel(2));
    assert_eq!(refusal(cluster, revise), Code::Conflict);
}

#[test]
fn passes_in_queue_order() {
    // Claim c2 has a ticket already, and c4 goes before c3.
    let cluster = &mut two_tickets(SHARING_LEVEL);
    let claims = [("c2", 9), ("c4", 5)].map(|(id, priority)| Claim {
        priority,
        ..claim(id, "b", 2000, 1)
    });
    assert!(pass(cluster, demand(2, claims.into(), &["c1"])).is_empty());
    let passed = ticket(cluster, 1);
    assert_eq!(
        passed.claimant.as_ref().expect("a claim").claim,
        claim_id("c4")
    );
    assert_eq!(
        (passed.phase, passed.deadline),
        (TicketPhase::Notified, Timestamp(1000))
    );
}

#[test]
fn successor_must_qualify() {
    for (cause, in_role, milli, phase) in [
        (Cause::R1, "b", 2000, TicketPhase::Notified),
        (Cause::R2, "b", 2000, TicketPhase::Cancelled),
        (Cause::R1, "a", 2000, TicketPhase::Cancelled),
        (Cause::R1, "b", 3000, TicketPhase::Cancelled),
    ] {
        let cluster = &mut full(SHARING_LEVEL);
        pass(
            cluster,
            Command::OpenTicket(OpenTicket {
                cause,
                ..plan("c1", 1, 1000)
            }),
        );
        let next = vec![claim("next", in_role, milli, 1)];
        pass(cluster, demand(2, next, &["c1", "c2", "c3"]));
        assert_eq!(
            ticket(cluster, 1).phase,
            phase,
            "{cause:?} {in_role} {milli}"
        );
    }
}

#[test]
fn needs_feature_level() {
    let cluster = &mut two_tickets(SHARING_LEVEL - 1);
    assert_eq!(refusal(cluster, open("c3", 1, 1000)), Code::Conflict);
    let revise = move_to(cluster, 2, 1);
    assert_eq!(refusal(cluster, revise), Code::Unsupported);
    pass(cluster, demand(2, Vec::new(), &["c1"]));
    assert_eq!(ticket(cluster, 1).phase, TicketPhase::Cancelled);
}
