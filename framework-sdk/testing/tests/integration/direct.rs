//! Tests frameworks that place tasks with direct grants.

use std::collections::BTreeSet;
use std::sync::Arc;

use mete_sdk::model::ClaimId;
use mete_sdk::{
    Claim, Code, Connected, Event, Framework, FreeView, Grant, Launch, Offers, PreemptionCost,
    Result, RunId, Session, SessionConfig, Shape, Spot, TaskId, TaskSpec, TaskUpdate,
};
use mete_testing::{Expect, TestBroker, broker, conformance};

/// Places five tasks, each on the node with the most free CPU.
#[derive(Debug, Default)]
struct Chooser {
    placed: BTreeSet<RunId>,
}

const TASKS: u32 = 5;

fn claim() -> Claim {
    Claim::cpus(1).memory_mib(128).count(TASKS)
}

fn launch(name: &str) -> Launch {
    let task = TaskId::new(name).expect("a permitted name");
    let spec = TaskSpec::command(name, ["work"]);
    Launch::new(RunId::new(task, 1), Arc::new(spec.run))
}

fn take_from_emptiest(view: &mut FreeView, shape: &Shape) -> Option<Spot> {
    let emptiest = view.agents().max_by_key(|agent| agent.free.cpu)?.agent;
    view.take(emptiest, shape)
}

impl Framework for Chooser {
    async fn connected(&mut self, s: &Session, _: Connected) -> Result<()> {
        s.want("work", claim()).await
    }

    // Declines all offers, since it uses direct grants.
    async fn offers(&mut self, _: &Session, _: &mut Offers) -> Result<()> {
        Ok(())
    }

    async fn update(&mut self, _: &Session, _: TaskUpdate) -> Result<()> {
        Ok(())
    }

    async fn tick(&mut self, s: &Session) -> Result<()> {
        let all = (0..TASKS).map(|number| launch(&format!("own-{number}")));
        let missing: Vec<Launch> = all
            .filter(|launch| !self.placed.contains(&launch.run))
            .collect();
        if missing.is_empty() {
            return Ok(());
        }
        let (mut view, shape) = (s.free().await?, claim().shape()?);
        let work = ClaimId::new("work")?;
        for launch in missing {
            let Some(spot) = take_from_emptiest(&mut view, &shape) else {
                break;
            };
            let grant = Grant::new("dev")?.launch(spot, Some(work.clone()), launch);
            for verdict in s.grant(grant).await? {
                // A process before this one may have placed it.
                let known = Some(Code::AlreadyExists);
                if verdict
                    .outcome
                    .map_or_else(|reason| reason.known_code() == known, |_| true)
                {
                    self.placed.insert(verdict.run);
                }
            }
        }
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn direct_grants_survive_faults() {
    conformance(Chooser::default, Expect::once(TASKS as usize)).await;
}

async fn open(broker: &TestBroker, name: &str) -> Session {
    let mut config = SessionConfig::new(vec![broker::ADDRESS.to_owned()], name, "dev");
    config.dial = broker.dial();
    let (session, events) = Session::open(config).expect("a good configuration");
    session.ready().await.expect("a session");
    // The tests read no events, so the updates stay unacknowledged.
    drop(events);
    session
}

#[tokio::test(start_paused = true)]
async fn conflicting_grant_succeeds_elsewhere() {
    let broker = TestBroker::builder()
        .nodes("n", 2, |node| node.cpus(2).memory_gib(4))
        .start()
        .await;
    let (first, second) = (open(&broker, "first").await, open(&broker, "second").await);
    let shape = Claim::cpus(2).shape().expect("a shape");
    let mut views = [
        first.free().await.expect("a view"),
        second.free().await.expect("a view"),
    ];
    assert_eq!(views[0].agents().count(), 2);
    let spots = views
        .each_mut()
        .map(|view| take_from_emptiest(view, &shape));
    assert_eq!(spots[0], spots[1], "both see the same");
    let [spot, same] = spots.map(|spot| spot.expect("room"));

    let grant = |spot: Spot, name: &str| {
        let grant = Grant::new("dev").expect("a role");
        grant.launch(spot, None, launch(name))
    };
    let granted = first.grant(grant(spot, "t1")).await.expect("verdicts");
    assert!(granted[0].outcome.is_ok(), "{granted:?}");
    let refused = second.grant(grant(same, "t2")).await.expect("verdicts");
    let reason = refused[0].outcome.clone().expect_err("it is taken");
    assert_eq!(reason.known_code(), Some(Code::NotEnough), "{reason}");
    assert_eq!(second.live_tasks(), 0);

    let view = &mut views[1];
    let before = view.revision();
    second.refresh(view).await.expect("what has changed");
    assert!(view.revision() > before && view.agents().count() == 2);
    let other = take_from_emptiest(view, &shape).expect("the other node is free");
    let granted = second.grant(grant(other, "t2")).await.expect("verdicts");
    assert!(granted[0].outcome.is_ok(), "{granted:?}");
    second.refresh(view).await.expect("what has changed");
    assert!(take_from_emptiest(view, &shape).is_none());
}

#[tokio::test(start_paused = true)]
async fn grant_must_match_gpu_models() {
    let broker = TestBroker::builder().node("n", |node| node.cpus(4).gpus(1, "a100").gpus(1, "t4"));
    let broker = broker.start().await;
    let session = open(&broker, "first").await;
    let mut view = session.free().await.expect("a view");
    let agent = view.agents().next().expect("an agent").agent;
    let claim = Claim::cpus(1).gpus(1).gpu_models(["v100", "t4"]);
    session.want("work", claim.clone()).await.expect("a claim");

    let t4 = view.take_for(agent, &claim).expect("a valid claim");
    assert_eq!(view.take_for(agent, &claim).expect("a valid claim"), None);
    let a100 = view.take(agent, &claim.shape().expect("a shape"));
    for (spot, refusal) in [(a100, Some(Code::Invalid)), (t4, None)] {
        let grant = Grant::new("dev").expect("a role");
        let grant = grant.launch(spot.expect("room"), ClaimId::new("work").ok(), launch("t"));
        let outcome = session
            .grant(grant)
            .await
            .expect("verdicts")
            .remove(0)
            .outcome;
        assert_eq!(outcome.err().and_then(|it| it.known_code()), refusal);
    }
}

#[tokio::test(start_paused = true)]
async fn plain_offer_respects_gpu_models() {
    // The offer cap is a share of the cluster, and must cover a whole node.
    let broker =
        TestBroker::builder().nodes("n", 16, |node| node.cpus(4).gpus(1, "a100").gpus(1, "t4"));
    let broker = broker.start().await;
    let mut config = SessionConfig::new(vec![broker::ADDRESS.to_owned()], "plain", "dev");
    (config.dial, config.plain_offers) = (broker.dial(), true);
    let (session, mut events) = Session::open(config).expect("a good configuration");
    let mut offers = loop {
        if let Event::Offers(list) = events.next().await.expect("an event") {
            break Offers::new(&session, list);
        }
    };
    assert!(offers.fit(&Claim::cpus(1).ports(1)).is_err());
    let claim = Claim::cpus(1).gpus(1).gpu_models(["v100", "t4"]);
    let slots = std::iter::from_fn(|| offers.fit(&claim).expect("a valid claim"));
    let classes: BTreeSet<_> = slots
        .map(|it| it.resources.devices[0].class.to_string())
        .collect();
    assert_eq!(Vec::from_iter(classes), ["gpu/t4"]);
}

#[tokio::test(start_paused = true)]
async fn cost_is_stated_and_updated() {
    let broker = TestBroker::builder()
        .node("n", |node| {
            node.cpus(2).tasks_run(std::time::Duration::ZERO, 0)
        })
        .start()
        .await;
    // A new cluster first raises its feature level.
    broker.advance(std::time::Duration::from_secs(5)).await;
    let session = open(&broker, "costs").await;
    let mut view = session.free().await.expect("a view");
    let shape = Claim::cpus(1).shape().expect("a shape");
    let spot = take_from_emptiest(&mut view, &shape).expect("room");
    let cost = PreemptionCost::default().protected(true).group("g");
    let mut launch = launch("t");
    Arc::make_mut(&mut launch.spec).preemption_cost = Some(cost.clone());
    let run = launch.run.clone();
    let grant = Grant::new("dev")
        .expect("a role")
        .launch(spot, None, launch);
    session.grant(grant).await.expect("verdicts");
    assert_eq!(broker.preemption_cost(&run).await, Some(cost));

    let cost = PreemptionCost::default().priority(-2).keeps_work(true);
    let sync = |cost| session.sync_preemption_costs(vec![(run.clone(), cost)]);
    sync(cost.clone()).await.expect("an update");
    let refused = sync(cost.clone().group("")).await.expect_err("no name");
    assert_eq!(refused.code(), Some(Code::Invalid));
    assert_eq!(broker.preemption_cost(&run).await, Some(cost));
}
