//! Tests `TestBroker`, and runs a minimal framework through the conformance suite.

use std::time::Duration;

use mete_sdk::{
    Claim, Connected, Framework, Offers, PoolHandle, Result, Session, TaskPool, TaskSpec,
    TaskUpdate, Wanted,
};
use mete_testing::conformance::{NAME, Script, conform_process_to, conform_to};
use mete_testing::{Expect, Method, TestBroker, conformance};

/// The framework of `framework-sdk/examples/hello.rs`, without its output.
#[derive(Debug)]
struct Hello;

impl Framework for Hello {
    async fn connected(&mut self, s: &Session, _: Connected) -> Result<()> {
        s.want("greetings", Claim::cpus(1).memory_mib(128).count(3))
            .await
    }

    async fn offers(&mut self, _: &Session, offers: &mut Offers) -> Result<()> {
        while let Some(slot) = offers.take("greetings") {
            offers.launch(slot, TaskSpec::command("hello", ["echo", "hi"]));
        }
        Ok(())
    }

    async fn update(&mut self, s: &Session, u: TaskUpdate) -> Result<()> {
        if u.phase.is_terminal() && s.live_tasks() == 0 && s.wanted() == 0 {
            s.teardown().await?;
        }
        Ok(())
    }
}

const MINUTE: Duration = Duration::from_secs(60);

#[tokio::test(start_paused = true)]
async fn hello_runs_and_tears_down() {
    let broker = TestBroker::builder()
        .node("n1", |node| node.cpus(8).gpus(2, "a100"))
        .start()
        .await;
    let mut run = broker.run(Hello);
    run.ended(MINUTE).await.expect("a teardown of its own");
    assert_eq!(broker.tasks().finished(), 3);
    assert_eq!(broker.tasks().launched(), 3);
}

#[tokio::test(start_paused = true)]
async fn hello_survives_every_fault_script() {
    let expect = Expect::once(3).and_ends();
    conformance(|| Hello, expect).await;
}

/// [`Hello`], except that its handler fails the first time it sees a task end.
#[derive(Debug, Default)]
struct FailsOnce {
    has_failed: bool,
}

impl Framework for FailsOnce {
    async fn connected(&mut self, s: &Session, connected: Connected) -> Result<()> {
        Hello.connected(s, connected).await
    }

    async fn offers(&mut self, s: &Session, offers: &mut Offers) -> Result<()> {
        Hello.offers(s, offers).await
    }

    async fn update(&mut self, _: &Session, u: TaskUpdate) -> Result<()> {
        if u.phase.is_terminal() && !std::mem::replace(&mut self.has_failed, true) {
            return Err(mete_sdk::Error::handler("not now"));
        }
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn redelivery_is_no_violation() {
    let result = conform_to(Script::Nothing, FailsOnce::default, Expect::once(3)).await;
    assert_eq!(result.expect("no violation").wrong(), [""; 0]);
}

fn web() -> TaskSpec {
    TaskSpec::command("web", ["serve"])
}

fn pool_of_four(task: TaskSpec) -> (PoolHandle, TaskPool) {
    let pool = TaskPool::new();
    let wanted = Wanted::new(4, Claim::cpus(1), task);
    pool.handle().set("web", wanted).expect("a valid task");
    (pool.handle(), pool)
}

fn running_in(pool: &PoolHandle) -> u32 {
    pool.status().first().map_or(0, |group| group.running)
}

#[tokio::test(start_paused = true)]
async fn pool_survives_every_fault_script() {
    conformance(|| pool_of_four(web()).1, Expect::always(4)).await;
}

#[tokio::test(start_paused = true)]
async fn pool_restarts_and_adopts_tasks() {
    let broker = TestBroker::builder()
        .nodes("n", 2, |node| node.tasks_run(Duration::ZERO, 0))
        .start()
        .await;
    let (handle, pool) = pool_of_four(web());
    let running = broker.run_as("pool", pool);
    broker
        .until("four tasks to run", || running_in(&handle) == 4)
        .await;

    broker.lose_node("n1").await;
    broker.return_node("n1").await;
    broker
        .until("four tasks to run again", || {
            running_in(&handle) == 4 && broker.tasks().running() == 4
        })
        .await;

    // Another process takes the tasks over: none is started twice.
    let launched = broker.tasks().launched();
    running.crash();
    let (handle, pool) = pool_of_four(web());
    let _second = broker.run_as("pool", pool);
    broker
        .until("the second process to have them", || {
            running_in(&handle) == 4
        })
        .await;
    broker.advance(MINUTE).await;
    assert_eq!(broker.tasks().launched(), launched);
    assert_eq!(broker.running_on_nodes().await, 4);

    handle.remove("web");
    broker
        .until("all to be stopped", || broker.tasks().live() == 0)
        .await;
}

#[tokio::test(start_paused = true)]
async fn pool_replaces_unreachable_tasks() {
    let small = |node: mete_testing::NodeBuilder| node.cpus(2).tasks_run(Duration::ZERO, 0);
    let broker = TestBroker::builder().nodes("n", 2, small).start().await;
    let (handle, pool) = pool_of_four(web().replace_after(MINUTE));
    let running = broker.run_as("pool", pool);
    broker
        .until("four tasks to fill both nodes", || running_in(&handle) == 4)
        .await;
    broker
        .add_node("n3", small(mete_testing::NodeBuilder::default()))
        .await;

    broker.lose_node("n1").await;
    broker.advance(MINUTE).await;
    assert_eq!(
        broker.tasks().launched(),
        4,
        "too early to replace anything"
    );
    broker.advance(MINUTE / 2).await;
    broker
        .until("two others to take their places", || {
            running_in(&handle) == 4 && broker.tasks().launched() == 6
        })
        .await;
    assert_eq!(broker.running_on_nodes().await, 4);
    assert_eq!(
        broker.tasks().live(),
        6,
        "nobody knows how the first two are"
    );

    // A new process finds both runs of an index and kills neither.
    running.crash();
    let (handle, pool) = pool_of_four(web().replace_after(MINUTE));
    let _second = broker.run_as("pool", pool);
    broker
        .until("the second process to have four", || {
            running_in(&handle) == 4
        })
        .await;
    broker.advance(MINUTE).await;
    assert_eq!((broker.tasks().launched(), broker.tasks().live()), (6, 6));

    broker.return_node("n1").await;
    broker
        .until("the first two to be over", || broker.tasks().live() == 4)
        .await;
    broker.advance(MINUTE).await;
    assert_eq!((running_in(&handle), broker.tasks().launched()), (4, 6));
}

/// Declares under another name in each process, and so asks for everything again.
#[derive(Debug)]
struct Forgetful(u32);

impl Framework for Forgetful {
    async fn connected(&mut self, s: &Session, _: Connected) -> Result<()> {
        let claim = format!("greetings-{}", self.0);
        s.want(&claim, Claim::cpus(1).count(3)).await
    }

    async fn offers(&mut self, _: &Session, offers: &mut Offers) -> Result<()> {
        for claim in offers.claims() {
            while let Some(slot) = offers.take(claim.as_str()) {
                offers.launch(slot, TaskSpec::command("hello", ["echo", "hi"]));
            }
        }
        Ok(())
    }

    async fn update(&mut self, _: &Session, _: TaskUpdate) -> Result<()> {
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn duplicated_tasks_are_detected() {
    let expect = Expect::once(3);
    let processes = std::sync::atomic::AtomicU32::new(0);
    let make = || Forgetful(processes.fetch_add(1, std::sync::atomic::Ordering::Relaxed));
    conform_to(Script::Nothing, make, expect)
        .await
        .expect("it is right while it lives");
    let why = conform_to(Script::ProcessDiesRunning, make, expect)
        .await
        .expect_err("six tasks ran");
    assert!(why.contains("6 tasks were launched, expected 3"), "{why}");
}

#[tokio::test(start_paused = true)]
async fn lost_tasks_are_detected() {
    let expect = Expect::once(4).and_ends();
    let why = conform_to(Script::Nothing, || Hello, expect)
        .await
        .expect_err("hello runs three");
    assert!(why.contains("timed out after"), "{why}");
}

#[tokio::test(start_paused = true)]
async fn scripts_cause_reconnections() {
    let expect = Expect::once(3).and_ends();
    let connected = async |script| {
        let log = conform_to(script, || Hello, expect).await.expect("hello");
        log.connected()
    };
    assert_eq!(connected(Script::Nothing).await, 1);
    assert!(connected(Script::Silence).await >= 2);
    assert!(connected(Script::LeaderDiesRunning).await >= 2);
    assert!(connected(Script::StreamDropsOften).await >= 3);
    assert!(connected(Script::UpdatePanics).await >= 2);
    assert!(connected(Script::Resumed).await >= 3);
    assert!(connected(Script::NewerProcess).await >= 2);
}

#[tokio::test(start_paused = true)]
async fn lost_calls_are_injected_and_retried() {
    for (script, method) in [
        (Script::DemandRequestLost, Method::UpdateDemand),
        (Script::AcceptRequestLost, Method::Accept),
        (Script::AcceptReplyLost, Method::Accept),
    ] {
        let faults = std::sync::OnceLock::new();
        let start = |broker: &TestBroker| {
            faults.get_or_init(|| broker.faults().clone());
            broker.run_as(NAME, Hello)
        };
        let result = conform_process_to(script, start, Expect::once(3)).await;
        result.expect("hello retries");
        assert!(
            faults.get().expect("it ran").calls(method) >= 3,
            "{script:?}"
        );
    }
}
