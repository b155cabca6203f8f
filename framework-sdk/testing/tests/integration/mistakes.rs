//! A framework's mistakes are reported, and cause neither a busy loop nor a hang.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use mete_sdk::{
    Claim, Code, Connected, Error, Framework, Launch, Offers, Result, RunId, Session, Slot, TaskId,
    TaskPool, TaskSpec, TaskUpdate, Wanted,
};
use mete_testing::TestBroker;

const MINUTE: Duration = Duration::from_secs(60);

/// Wants two tasks, and passes each slot to a closure.
struct Each<F>(F);

fn each(launch: impl FnMut(&mut Offers, Slot) + Send + 'static) -> impl Framework {
    Each(launch)
}

impl<F: FnMut(&mut Offers, Slot) + Send + 'static> Framework for Each<F> {
    async fn connected(&mut self, s: &Session, _: Connected) -> Result<()> {
        s.want("work", Claim::cpus(1).count(2)).await
    }

    async fn offers(&mut self, _: &Session, offers: &mut Offers) -> Result<()> {
        let mut taken = 0;
        while let Some(slot) = offers.take("work") {
            taken += 1;
            assert!(taken <= 2, "a slot came back");
            (self.0)(offers, slot);
        }
        Ok(())
    }

    async fn update(&mut self, _: &Session, _: TaskUpdate) -> Result<()> {
        Ok(())
    }
}

fn valid() -> TaskSpec {
    TaskSpec::command("work", ["true"])
}

async fn one_node() -> TestBroker {
    TestBroker::builder()
        .node("n1", |it| it.cpus(8))
        .start()
        .await
}

#[tokio::test(start_paused = true)]
async fn only_invalid_name_ends_runner() {
    let broker = one_node().await;
    let run = |spec: TaskSpec| {
        broker.run(each(move |offers, slot| {
            drop(offers.launch(slot, spec.clone()))
        }))
    };
    let ended = run(TaskSpec::command("say hello", ["true"]))
        .ended(MINUTE)
        .await;
    let error = ended.expect_err("an invalid name");
    assert!(
        matches!(error, Error::Invalid(_)) && error.to_string().contains("say hello"),
        "{error}"
    );

    let refused = run(TaskSpec::command("work", [""]));
    broker.advance(MINUTE).await;
    assert!(!refused.is_over() && broker.tasks().launched() == 0);
}

#[tokio::test(start_paused = true)]
async fn unused_slots_are_offered_again() {
    let broker = one_node().await;
    let mut invalid = vec![
        TaskSpec::command("a b", ["true"]),
        TaskSpec::command("a", [""]),
    ];
    let run = broker.run(each(move |offers, slot| {
        drop(offers.try_launch(slot, invalid.pop().unwrap_or_else(valid)));
    }));
    broker
        .until("both tasks", || broker.tasks().launched() == 2)
        .await;
    assert!(!run.is_over());
}

#[tokio::test(start_paused = true)]
async fn repeated_offers_are_rate_limited() {
    for reuses_id in [false, true] {
        let broker = TestBroker::builder().nodes("n", 100, |it| it).start().await;
        let slots = Arc::new(AtomicU32::new(0));
        let counter = Arc::clone(&slots);
        let _run = broker.run(each(move |offers, slot| {
            if counter.fetch_add(1, Ordering::SeqCst) > 0 && reuses_id {
                let run = RunId::new(TaskId::new("same").expect("an id"), 1);
                offers.launch_as(slot, Launch::new(run, Arc::new(valid().run)));
            }
        }));
        broker.advance(Duration::from_secs(20)).await;
        // 100 nodes once, then 20 offers a second.
        let offers = slots.load(Ordering::SeqCst) / if reuses_id { 1 } else { 2 };
        assert!((200..=520).contains(&offers), "{offers} offers");
    }
}

#[tokio::test(start_paused = true)]
async fn pool_reports_why_tasks_wait() {
    let broker = one_node().await;
    let pool = TaskPool::new();
    let handle = pool.handle();
    let set = |cpus, spec| handle.set("web", Wanted::new(1, Claim::cpus(cpus), spec));
    assert!(set(1, TaskSpec::command("web", [""])).is_err());
    set(999, valid()).expect("a valid task");
    let _run = broker.run(pool);
    broker
        .until("a reason", || handle.waiting("web").is_some())
        .await;
    let waiting = handle.waiting("web").expect("a reason");
    assert!(waiting.infeasible && waiting.reason.is_some_and(|it| it.is(Code::Infeasible)));

    set(1, valid()).expect("a valid task");
    broker
        .until("no reason", || handle.waiting("web").is_none())
        .await;
}

#[tokio::test(start_paused = true)]
async fn absent_node_is_not_infeasible() {
    let broker = TestBroker::builder().nodes("n", 2, |it| it).start().await;
    broker.stop_leader().await;
    assert!(broker.lose_node("n1").await);
    broker.start_leader().await;
    let pool = TaskPool::new();
    let handle = pool.handle();
    let wanted = Wanted::new(1, Claim::cpus(1).only_where("node=n1"), valid());
    handle.set("web", wanted).expect("a valid task");
    let _run = broker.run(pool);
    broker.advance(Duration::from_secs(4)).await;
    assert_eq!(handle.waiting("web"), None, "it may still reconnect");

    broker
        .until("a reason", || handle.waiting("web").is_some())
        .await;
    let waiting = handle.waiting("web").expect("a reason");
    assert!(
        !waiting.infeasible
            && waiting
                .reason
                .as_ref()
                .is_some_and(|it| it.is(Code::NoAgents)),
        "{waiting:?}"
    );
}
