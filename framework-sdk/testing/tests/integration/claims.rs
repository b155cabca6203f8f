//! Tests a claim that changes while its offer is open.

use mete_sdk::{Claim, Code, Event, Offers, Session, SessionConfig, TaskSpec};
use mete_testing::{TestBroker, broker};

#[tokio::test(start_paused = true)]
async fn changed_claim_is_offered_again() {
    let broker = TestBroker::builder().node("n", |node| node.cpus(8));
    let broker = broker.start().await;
    let mut config = SessionConfig::new(vec![broker::ADDRESS.to_owned()], "grows", "dev");
    config.dial = broker.dial();
    let (session, mut events) = Session::open(config).expect("a good configuration");
    session.want("c", Claim::cpus(1)).await.expect("a claim");

    for (cpu_milli, refusal) in [(1000, Some(Code::OfferRescinded)), (4000, None)] {
        let mut offers = loop {
            if let Event::Offers(list) = events.next().await.expect("an event") {
                break Offers::new(&session, list);
            }
        };
        let slot = offers.take("c").expect("a slot");
        assert_eq!(slot.resources.cpu.0, cpu_milli);
        session.want("c", Claim::cpus(4)).await.expect("a claim");
        offers.launch(slot, TaskSpec::command("t", ["work"]));
        let accepting = offers.submit().await.expect("sent").accepting.remove(0);
        let outcome = accepting.verdicts().await.remove(0).outcome;
        match refusal {
            Some(code) => assert!(outcome.expect_err("a refusal").is(code)),
            None => assert!(outcome.is_ok(), "{outcome:?}"),
        }
    }
}
