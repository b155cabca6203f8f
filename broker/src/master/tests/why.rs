//! `mete why` gives one reason for every object, which an exhaustive search confirms.

use std::collections::BTreeSet;

use mete_model::quota::{Charge, Kind, RolePatch};
use mete_model::{Code, FrameworkId, fit};
use mete_proto::explain::v1 as wire;
use mete_state::{ClaimRecord, Run, State};
use mete_test_support::Rng;

use super::plans::{Cluster, guarantees, random_cluster};
use super::world::*;
use crate::admin::Feed;
use crate::admin::what_if::WhatIf;
use crate::admin::why::explain;
use crate::handle::{Handle, channel};
use crate::leader::LeaderTerm;

/// Calls `explain` while driving the master.
pub(super) async fn explain_object(
    world: &mut World,
    subject: wire::Subject,
    name: &str,
) -> wire::ExplainResponse {
    let (feed, _follower) = Feed::new(crate::config::Changes::default());
    let request = wire::ExplainRequest {
        subject: subject.into(),
        name: name.to_owned(),
        nodes: false,
    };
    let call = async |handle: Handle| {
        explain(
            &handle,
            &feed,
            &WhatIf::new(handle.clone()),
            &mete_client::Caller::default(),
            request,
        )
        .await
    };
    serve(world, call).await.unwrap()
}

/// Steps the master, without advancing its clock, until the call has returned.
pub(super) async fn serve<T>(world: &mut World, call: impl AsyncFnOnce(Handle) -> T) -> T {
    let (handle, mut inlet) = channel(16, world.master.shared_state());
    let mut answer = std::pin::pin!(call(handle));
    loop {
        tokio::select! {
            biased;
            answer = &mut answer => return answer,
            () = tokio::task::yield_now() => {}
        }
        let mut events = Vec::new();
        inlet.take(&mut events, 16);
        world.step(events);
    }
}

/// A claim's situation, found by scanning every node, ticket and ancestor role.
#[derive(Debug, PartialEq)]
struct GroundTruth {
    waits: bool,
    /// Some node could run a task of it if nothing else ran.
    is_feasible: bool,
    /// A task of it fits on some node now.
    fits_now: bool,
    /// One more task would pass a limit.
    is_limited: bool,
    is_offered: bool,
    has_ticket: bool,
    /// A ticket will end a task of it.
    is_under_notice: bool,
}

fn is_under_notice(state: &State, run: &Run) -> bool {
    state.ticket_of_run(run.framework, &run.id).is_some()
}

fn ground_truth(state: &State, leader: &LeaderTerm, record: &ClaimRecord) -> GroundTruth {
    let claim = &record.claim;
    let agents = || state.agents().filter_map(|it| leader.view().agent(it.id));
    let want = Charge::of_shape(&claim.shape);
    let offered = |path: &str| {
        let out = leader.book().offered_by_role();
        let mut below = out.filter(|(role, _)| role.with_ancestors().any(|it| it == path));
        let mut sum = Charge::default();
        below.by_ref().for_each(|(_, charge)| sum.add(charge));
        sum
    };
    let is_limited = claim.role.with_ancestors().any(|path| {
        let path = role(path);
        let role_record = state.role(&path);
        let limits = role_record.into_iter().flat_map(|role| &role.quota.limit);
        let (used, offered) = (state.used_by_role(&path), offered(path.as_str()));
        let passes = |(kind, limit): (&Kind, &u64)| {
            used.get(kind) + offered.get(kind) + want.get(kind) > *limit
        };
        limits.into_iter().any(passes)
    });
    GroundTruth {
        waits: record.remaining() > 0,
        is_feasible: agents().any(|agent| fit(&claim.shape, &agent.total).is_ok()),
        fits_now: agents().any(|agent| fit(&claim.shape, &agent.free).is_ok()),
        is_limited,
        is_offered: leader.book().slots_of(record.framework, &claim.id) > 0,
        has_ticket: state
            .tickets_of_claim(record.framework, &claim.id)
            .next()
            .is_some(),
        is_under_notice: state
            .runs(record.framework)
            .any(|run| run.claim.as_ref() == Some(&claim.id) && is_under_notice(state, run)),
    }
}

/// Whether a reason is correct in this situation.
#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "no other reason is true of a claim"
)]
fn is_true(code: Code, ground_truth: &GroundTruth) -> bool {
    let GroundTruth {
        waits,
        is_feasible,
        fits_now,
        is_limited,
        is_offered,
        has_ticket,
        is_under_notice,
    } = *ground_truth;
    match code {
        Code::NothingWaits => !waits && !is_under_notice,
        Code::Infeasible => waits && !is_feasible,
        Code::Reclaiming if !waits => is_under_notice,
        Code::Reclaiming | Code::Earmarked => waits && has_ticket,
        Code::QuotaLimit => waits && is_feasible && is_limited,
        Code::Offered => waits && is_offered,
        // Another claim goes first, or capacity is short: in total, by shape, or for this role.
        Code::Order
        | Code::NoCapacity
        | Code::NoShape
        | Code::Ending
        | Code::LumpBlocked
        | Code::FairWait
        | Code::QuotaBorrowExhausted => {
            waits && is_feasible && !fits_now && !is_limited && !has_ticket
        }
        _ => false,
    }
}

fn code_of(answer: &wire::ExplainResponse) -> Code {
    let first = answer.reasons.first().expect("never empty");
    assert!(
        !first.detail.is_empty() && !answer.title.is_empty(),
        "{answer:?}"
    );
    for amount in &first.amounts {
        assert!(
            amount.want > 0 && amount.short_by <= amount.want,
            "{answer:?}"
        );
    }
    if first.code == "OK" {
        return Code::Ok;
    }
    first.code.parse().expect("a known code")
}

type Named = (wire::Subject, String);

/// Every object with its name.
fn objects(state: &State) -> Vec<Named> {
    let mut all: Vec<Named> = Vec::new();
    for framework in state.frameworks() {
        all.push((wire::Subject::Framework, framework.name.clone()));
        for run in state.runs(framework.id) {
            all.push((wire::Subject::Task, format!("{}/{}", framework.id, run.id)));
        }
    }
    let roles = state.roles();
    all.extend(roles.map(|role| (wire::Subject::Role, role.path.to_string())));
    let nodes = state.agents();
    all.extend(nodes.map(|node| (wire::Subject::Node, node.node_name.clone())));
    all
}

/// Codes of the claims that wait, of a role or of a framework.
fn codes_of(
    claims: &[(FrameworkId, ClaimRecord, Code)],
    of: &dyn Fn(&ClaimRecord) -> bool,
) -> BTreeSet<Code> {
    let waiting = claims
        .iter()
        .filter(|(_, record, _)| record.remaining() > 0);
    let own = waiting.filter(|(_, record, _)| of(record));
    own.map(|(_, _, code)| *code).collect()
}

async fn assert_all_explained(cluster: &mut Cluster, seen: &mut BTreeSet<Code>) {
    let records: Vec<ClaimRecord> = cluster.world.read(|state| {
        let frameworks = state.frameworks();
        frameworks
            .flat_map(|it| state.claims(it.id))
            .cloned()
            .collect()
    });
    let mut claims = Vec::new();
    for record in records {
        let name = cluster.world.read(|state| {
            let framework = state.framework(record.framework).unwrap();
            format!("{}/{}", framework.id, record.claim.id)
        });
        let answer = explain_object(&mut cluster.world, wire::Subject::Claim, &name).await;
        let code = code_of(&answer);
        let leader = cluster.world.leader();
        let ground_truth = cluster
            .world
            .read(|state| ground_truth(state, leader, &record));
        assert!(
            is_true(code, &ground_truth),
            "{name} {code}: {ground_truth:?} {answer:#?}"
        );
        assert_eq!(
            answer.helps.is_empty(),
            code == Code::NothingWaits,
            "{answer:#?}"
        );
        seen.insert(code);
        claims.push((record.framework, record, code));
    }
    for (subject, name) in cluster.world.read(objects) {
        let answer = explain_object(&mut cluster.world, subject, &name).await;
        let code = code_of(&answer);
        let own = match subject {
            wire::Subject::Role => codes_of(&claims, &|record| record.claim.role.as_str() == name),
            wire::Subject::Framework => {
                let id = cluster
                    .world
                    .read(|state| state.framework_of_name("local", &name).map(|it| it.id));
                codes_of(&claims, &|record| Some(record.framework) == id)
            }
            wire::Subject::Task => [Code::Ok, Code::Evicted].into(),
            wire::Subject::Unspecified
            | wire::Subject::Job
            | wire::Subject::Node
            | wire::Subject::Claim => [
                Code::NothingWaits,
                Code::CpuShort,
                Code::NoShape,
                Code::Offered,
            ]
            .into(),
        };
        let is_victim = |state: &State| {
            let mut runs = state.all_runs();
            runs.any(|run| run.role.as_str() == name && is_under_notice(state, run))
        };
        let idle = if subject == wire::Subject::Role && cluster.world.read(is_victim) {
            Code::Reclaiming
        } else {
            Code::NothingWaits
        };
        let is_right = own.contains(&code) || own.is_empty() && code == idle;
        let ended = subject == wire::Subject::Task;
        assert!(
            is_right || ended,
            "{subject:?} {name} {code}: {own:?} {answer:#?}"
        );
    }
}

#[tokio::test]
async fn reasons_match_exhaustive_search() {
    let mut seen = BTreeSet::new();
    for seed in 1..=12 {
        let mut rng = Rng::new(seed);
        let (mut cluster, change) = random_cluster(&mut rng);
        if seed % 3 == 0 {
            // One task is permitted, and three are wanted.
            let patch = RolePatch {
                limit: [(Kind::Cpu, Some(1000))].into(),
                ..RolePatch::default()
            };
            cluster.set([(role("d"), Some(patch))].into());
            cluster.add_claim("d", 1000, 3);
        } else {
            // More than any node has.
            cluster.set([(role("d"), Some(RolePatch::default()))].into());
            cluster.add_claim("d", 99_000, 1);
        }
        cluster.seconds(4);
        assert_all_explained(&mut cluster, &mut seen).await;
        // A guarantee changes, and its owner preempts.
        cluster.set(change);
        cluster.seconds(5);
        assert_all_explained(&mut cluster, &mut seen).await;
    }
    for code in [
        Code::NothingWaits,
        Code::Infeasible,
        Code::QuotaLimit,
        Code::Reclaiming,
    ] {
        assert!(seen.contains(&code), "{code} was never met: {seen:?}");
    }
}

#[tokio::test]
async fn blocked_owner_reports_no_free_capacity() {
    // Each node is full, with an owned task of two CPUs and a borrowed one of one.
    let mut cluster = Cluster::new(&[3, 3]);
    cluster.set(guarantees("a", 4000));
    cluster.set(guarantees("b", 2000));
    cluster.set(guarantees("c", 0));
    for (name, milli, count) in [("a", 2000, 2), ("c", 1000, 2), ("b", 2000, 1)] {
        cluster.add_claim(name, milli, count);
        cluster.seconds(5);
    }

    let answer = explain_object(&mut cluster.world, wire::Subject::Role, "b").await;
    assert_eq!(code_of(&answer), Code::NoShape);
    let detail = &answer.reasons[0].detail;
    assert!(!detail.contains("is free"), "{detail}");
    assert!(detail.contains("no single node has room"), "{detail}");
}
