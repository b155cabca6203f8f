//! Tests multiplexed calls and their fallback to unary RPCs.

use crate::scripted::*;
use mete_sdk::Session;

/// Says whether the call came on a stream of calls.
async fn suppress_on_stream(session: &Session, broker: &mut Broker) -> bool {
    let before = broker.alone();
    let caller = session.clone();
    let suppress = tokio::spawn(async move { caller.suppress(&[]).await });
    let asked = broker.call().await;
    assert_eq!(asked.name(), "Suppress");
    asked.pass();
    let answered = soon("the answer", suppress).await;
    answered.expect("no panic").expect("suppressed");
    broker.alone() == before
}

#[tokio::test]
async fn calls_share_a_stream_where_there_is_one_and_go_alone_where_there_is_none() {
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

    // A master of a release that knows no such stream.
    let (session, _events, _stream) = broker.connected().await;
    for _ in 0..3 {
        assert!(!suppress_on_stream(&session, &mut broker).await);
    }
}
