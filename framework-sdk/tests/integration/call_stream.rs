//! Tests multiplexed calls and their fallback to unary RPCs.

use crate::scripted::*;
use mete_sdk::Session;

/// Returns whether the call arrived on the call stream.
async fn suppress_on_stream(session: &Session, broker: &mut Broker) -> bool {
    let before = broker.unary_calls();
    let caller = session.clone();
    let suppress = tokio::spawn(async move { caller.suppress(&[]).await });
    let call = broker.call().await;
    assert_eq!(call.name(), "Suppress");
    call.pass();
    let result = soon("the answer", suppress).await;
    result.expect("no panic").expect("suppressed");
    broker.unary_calls() == before
}

#[tokio::test]
async fn calls_fall_back_to_unary() {
    let mut broker = Broker::start().await;
    let (session, _events, _stream) = broker.connected().await;
    soon("a call on the stream", async {
        while !suppress_on_stream(&session, &mut broker).await {}
    })
    .await;

    broker.streams.send_replace(false);
    soon("a call beside the stream that has ended", async {
        while suppress_on_stream(&session, &mut broker).await {}
    })
    .await;
    session.sever();

    // An older master, which has no call stream.
    let (session, _events, _stream) = broker.connected().await;
    for _ in 0..3 {
        assert!(!suppress_on_stream(&session, &mut broker).await);
    }
}
