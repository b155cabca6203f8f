//! What `why`, a dry run and task statuses report before, during and after a preemption.

use mete_model::quota::{Band, ReclaimPolicy, RolePatch};
use mete_model::{Claim, ClaimTerms, Code, Span, Status, TaskPhase};
use mete_proto::convert::write_claim;
use mete_proto::explain::v1::{self as wire, Subject};
use mete_proto::framework::v1::event::Event;
use mete_state::Command;

use super::quota::cores;
use super::why::{explain_object, serve};
use super::world::*;
use crate::admin::what_if::WhatIf;
use crate::admin::{ReadError, admission};

/// Roles a and b own 2 CPUs each, and a's claim `loan` uses all 4.
struct Cluster {
    world: World,
    agent: Agent,
    borrower: Framework,
    owner: Framework,
}

impl Cluster {
    fn new() -> Self {
        let mut world = World::new();
        let mut agent = world.agent("n1", 4000);
        for name in ["a", "b"] {
            let patch = RolePatch {
                guarantee: cores(2000),
                ..RolePatch::default()
            };
            world.change_role(name, patch);
        }
        let mut borrower = world.framework("borrower", &["a"]);
        let owner = world.framework("owner", &["b"]);
        world.demand(&mut borrower, vec![claim("loan", "a", 1000, 4)]);
        for _ in 0..5 {
            world.take(&mut borrower, "loan");
            world.second(&mut [&mut agent]);
        }
        assert_eq!(world.used("a"), 4);
        Self {
            world,
            agent,
            borrower,
            owner,
        }
    }

    fn want(&mut self, claim: Claim) {
        self.world.demand(&mut self.owner, vec![claim]);
    }

    fn seconds(&mut self, seconds: u64) {
        self.world
            .pass_alive(seconds * 1000, &mut [&mut self.agent]);
    }

    /// The dominant reason as `CODE: detail`, and the suggested commands.
    async fn why(&mut self, subject: Subject, name: &str) -> (String, Vec<String>) {
        let answer = explain_object(&mut self.world, subject, name).await;
        summary(&answer.reasons[0], &answer.helps)
    }

    async fn dry_run(&mut self, claim: Claim) -> (String, Vec<String>) {
        let request = wire::PreviewRequest {
            framework: "owner".to_owned(),
            claims: vec![write_claim(&claim)],
            ..Default::default()
        };
        let call = async |handle| WhatIf::new(handle).preview(request).await;
        let preview = serve(&mut self.world, call).await.unwrap().claims.remove(0);
        summary(&preview.reason.unwrap(), &preview.helps)
    }

    async fn check(&mut self, terms: ClaimTerms) -> Result<String, ReadError> {
        let claim = Claim {
            terms: terms.into(),
            ..claim("new", "b", 1000, 8)
        };
        let claim = Some(write_claim(&claim));
        let request = wire::CheckClaimRequest { claim };
        let call = async |handle| admission::check(&handle, request).await;
        Ok(serve(&mut self.world, call).await?.warnings.concat())
    }
}

fn summary(reason: &wire::Reason, helps: &[wire::Help]) -> (String, Vec<String>) {
    let commands = helps.iter().map(|help| help.command.clone());
    (
        format!("{}: {}", reason.code, reason.detail),
        commands.collect(),
    )
}

#[tokio::test(start_paused = true)]
async fn preemption_is_forecast_before_ticket() {
    let mut cluster = Cluster::new();
    let expected = "RECLAIMING: preempting 2 tasks of role a will start 2 tasks after a grace of \
                    30s: guarantee (R1)";
    let (reason, commands) = cluster.dry_run(claim("back", "b", 1000, 2)).await;
    assert_eq!(reason, expected);
    assert_eq!(commands, ["mete ticket list"]);

    cluster.want(claim("back", "b", 1000, 2));
    let (reason, commands) = cluster.why(Subject::Claim, "owner/back").await;
    let expected =
        "RECLAIMING: ticket t-1 preempts 2 tasks of role a in 30s to start 2 tasks: guarantee (R1)";
    assert_eq!(reason, expected);
    assert!(!commands.concat().contains("agent start"), "{commands:?}");
}

#[tokio::test(start_paused = true)]
async fn never_policy_forecasts_no_preemption() {
    let mut cluster = Cluster::new();
    let patch = RolePatch {
        reclaim: Some(mete_model::quota::ReclaimPolicy::Never),
        ..RolePatch::default()
    };
    cluster.world.change_role("b", patch);
    cluster.seconds(2);
    let (reason, _) = cluster.dry_run(claim("back", "b", 1000, 2)).await;
    assert!(!reason.starts_with("RECLAIMING"), "{reason}");
}

#[tokio::test(start_paused = true)]
async fn never_policy_is_named() {
    let mut cluster = Cluster::new();
    let patch = RolePatch {
        reclaim: Some(mete_model::quota::ReclaimPolicy::Never),
        guarantee: cores(0),
        ..RolePatch::default()
    };
    cluster.world.change_role("b", patch);
    cluster.want(claim("back", "b", 1000, 1));
    cluster.seconds(5);
    let (reason, _) = cluster.why(Subject::Claim, "owner/back").await;
    assert!(reason.contains("reclaim = never"), "{reason}");
}

#[tokio::test(start_paused = true)]
async fn both_sides_name_ticket_and_rule() {
    let ticket = "ticket t-1: guarantee (R1) for role b, claim back";
    let mut cluster = Cluster::new();
    cluster.want(claim("back", "b", 1000, 1));
    cluster.seconds(5);

    let (reason, commands) = cluster.why(Subject::Claim, "owner/back").await;
    assert!(
        reason.contains("t-1 preempts 1 task of role a in"),
        "{reason}"
    );
    assert_eq!(commands[0], "mete ticket show t-1");
    let task = cluster.world.read(|state| {
        let ticket = state.open_tickets().next().unwrap();
        ticket.live().next().unwrap().1.run.task.to_string()
    });
    for (subject, name) in [
        (Subject::Claim, "borrower/loan"),
        (Subject::Role, "a"),
        (Subject::Task, &task),
    ] {
        let (reason, _) = cluster.why(subject, name).await;
        assert!(reason.starts_with("RECLAIMING: 1 task will be"), "{reason}");
        assert!(reason.ends_with(ticket), "{reason}");
    }

    cluster.seconds(30);
    let (reason, _) = cluster.why(Subject::Task, &task).await;
    assert!(reason.contains(ticket), "{reason}");
    let end = Status {
        reason: Some(Code::Evicted),
        message: "ended as asked".to_owned(),
        ..status(&task, 1, TaskPhase::Killed)
    };
    cluster
        .world
        .status(&cluster.agent, cluster.borrower.id, end);
    cluster.seconds(1);
    let message = format!("preempted by {ticket}");
    let (reason, _) = cluster.why(Subject::Task, &task).await;
    assert!(reason.ends_with(&message), "{reason}");
    let mut events = cluster.borrower.receive().into_iter();
    assert!(events.any(|it| matches!(it.event, Some(Event::Status(it)) if it.message == message)));
}

#[tokio::test(start_paused = true)]
async fn unmatched_constraint_is_named() {
    let mut cluster = Cluster::new();
    let mut terms = ClaimTerms::default();
    terms.constraints.nodes.push("rack=r9".parse().unwrap());
    let picky = Claim {
        terms: terms.into(),
        ..claim("picky", "b", 1000, 1)
    };
    let expected = "INFEASIBLE: no node matches the constraint `rack=r9`";
    assert_eq!(cluster.dry_run(picky.clone()).await.0, expected);
    cluster.want(picky);
    cluster.seconds(2);
    assert_eq!(cluster.why(Subject::Claim, "owner/picky").await.0, expected);
}

#[tokio::test(start_paused = true)]
async fn check_covers_guarantee_limit_and_band() {
    let mut cluster = Cluster::new();
    let patch = RolePatch {
        limit: cores(3000),
        ..RolePatch::default()
    };
    cluster.world.change_role("b", patch);
    let gang = |min| ClaimTerms {
        min,
        ..ClaimTerms::default()
    };
    let warning = cluster.check(gang(2)).await.unwrap();
    assert!(warning.contains("covers 2 of its 8 tasks"), "{warning}");
    let warning = cluster.check(gang(3)).await.unwrap();
    assert!(warning.contains("can be preempted whole"), "{warning}");
    let warning = cluster.check(gang(4)).await.unwrap();
    assert!(warning.contains("'b' is limited to 3 cpu"), "{warning}");
    let urgent = ClaimTerms {
        band: Band::Production,
        ..ClaimTerms::default()
    };
    let refusal = format!("{:?}", cluster.check(urgent).await.unwrap_err());
    assert!(refusal.contains("its max_band is batch"), "{refusal}");
}

#[tokio::test(start_paused = true)]
async fn check_gives_the_notice_of_the_owners() {
    let mut cluster = Cluster::new();
    for (role, minutes) in [("a", 2), ("b", 10)] {
        let patch = RolePatch {
            grace: Some(Span::minutes(minutes)),
            ..RolePatch::default()
        };
        cluster.world.change_role(role, patch);
    }
    let warning = cluster.check(ClaimTerms::default()).await.unwrap();
    let expected = "with a notice of 2m, and at most 10s more to exit";
    assert!(warning.ends_with(expected), "{warning}");

    let patch = RolePatch {
        grace: Some(Span::seconds(3)),
        max_band: Some(Band::Production),
        ..RolePatch::default()
    };
    cluster.world.change_role("urgent", patch);
    let warning = cluster.check(ClaimTerms::default()).await.unwrap();
    assert!(warning.contains("with a notice of 3s"), "{warning}");
}

#[tokio::test(start_paused = true)]
async fn check_names_an_ancestor_and_fair_share() {
    for (guarantee, expected) in [
        (true, "only the guarantee of role 'cs' covers it"),
        (false, "may preempt it for its fair share"),
    ] {
        let mut world = World::new();
        world.agent("n1", 4000);
        let mut patch = RolePatch::default();
        patch
            .guarantee
            .extend(cores(4000).into_iter().filter(|_| guarantee));
        world.change_role("cs", patch);
        world.set_role("cs/x");
        for (reclaim, is_at_risk) in [
            (ReclaimPolicy::Guarantee, false),
            (ReclaimPolicy::Fair, true),
        ] {
            let patch = RolePatch {
                reclaim: Some(reclaim),
                ..RolePatch::default()
            };
            world.change_role("cs/y", patch);
            let claim = Some(write_claim(&claim("new", "cs/x", 1000, 1)));
            let request = wire::CheckClaimRequest { claim };
            let call = async |handle| admission::check(&handle, request).await;
            let warning = serve(&mut world, call).await.unwrap().warnings.concat();
            assert_eq!(warning.contains(expected), is_at_risk, "{warning}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn owner_in_a_shortage_learns_of_the_node() {
    let mut cluster = Cluster::new();
    let spare = cluster.world.agent("n2", 4000);
    for name in ["a", "b"] {
        let patch = RolePatch {
            guarantee: cores(4000),
            ..RolePatch::default()
        };
        cluster.world.change_role(name, patch);
    }
    let command = Command::DeactivateAgent {
        agent: cluster.world.id_of(&spare),
        pause: None,
        reason: "repair".to_owned(),
        actor: actor(),
    };
    cluster.world.operate(command).unwrap();
    cluster.want(claim("c", "b", 1000, 1));
    cluster.seconds(5);
    let (reason, helps) = cluster.why(Subject::Claim, "owner/c").await;
    let expected =
        "NO_SHAPE: its role's guarantee covers it, but node n2 (deactivated) is out of service";
    assert!(reason.starts_with(expected), "{reason}");
    assert!(!helps.concat().contains("quota"), "{helps:?}");
    assert_eq!(cluster.world.read(|it| it.open_tickets().count()), 0);
    let role = explain_object(&mut cluster.world, Subject::Role, "b").await;
    let expected =
        "node n2 (deactivated) is out of service, which leaves 4 cpu for guarantees of 8";
    let mut details = role.reasons.iter().map(|it| &it.detail);
    assert!(details.any(|it| it.starts_with(expected)), "{role:?}");
}
