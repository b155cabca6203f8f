//! Tests of the offer history and of overcommitted nodes.

use mete_model::OfferId;
use mete_proto::admin::v1 as admin;
use mete_proto::admin::v1::object::Object as Row;
use mete_proto::agent::v1 as agent;
use mete_proto::explain::v1 as explain;
use mete_proto::framework::v1 as framework;
use mete_proto::types::v1 as types;

use crate::admin::world::{accept, claim, cluster, eventually, offered};

fn ids(page: &admin::ListResponse) -> Vec<(String, String, String)> {
    let rows = page.objects.iter().map(|object| match &object.object {
        Some(Row::Offer(row)) => (row.id.clone(), row.state.clone(), row.reason.clone()),
        other => panic!("not an offer: {other:?}"),
    });
    rows.collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ended_offers_are_listed_and_counted() {
    let (master, _agent, header) = cluster(4000).await;
    claim(&master, &header, "fits", 3000).await;
    let mut client = master.frameworks();
    let mut declined = Vec::new();
    for number in 1..=3 {
        let offer: OfferId = offered(&master).await.id.parse().unwrap();
        let reason = format!("too slow {number}");
        declined.insert(
            0,
            (offer.to_string(), "declined".to_owned(), reason.clone()),
        );
        let decline = framework::DeclineRequest {
            header: Some(header.clone()),
            offers: vec![mete_proto::convert::write_offer_id(offer)],
            reason,
            ..framework::DeclineRequest::default()
        };
        client.decline(decline).await.unwrap();
        let revive = framework::ReviveRequest {
            header: Some(header.clone()),
            ..framework::ReviveRequest::default()
        };
        client.revive(revive).await.unwrap();
    }

    let mut request = admin::ListRequest {
        kind: admin::Kind::EndedOffer.into(),
        page_size: 2,
        ..admin::ListRequest::default()
    };
    let first = master.admin().list(request.clone()).await.unwrap();
    let first = first.into_inner();
    request.page_token = first.next_page_token.clone();
    let second = master.admin().list(request).await.unwrap().into_inner();
    assert_eq!([ids(&first), ids(&second)].concat(), declined);

    let get = admin::GetRequest {
        kind: admin::Kind::Offer.into(),
        name: declined[0].0.clone(),
        strict: false,
    };
    let found = master.admin().get(get).await.unwrap().into_inner();
    let Some(Row::Offer(row)) = found.object.and_then(|object| object.object) else {
        panic!("an offer that is over is shown");
    };
    assert_eq!(
        (row.reason.as_str(), row.node.as_str()),
        ("too slow 3", "n07")
    );
    assert!(row.ended_ms > 0);

    let rows = master.all(admin::Kind::Framework).await;
    let Some(Row::Framework(row)) = &rows[0].object else {
        panic!("not a framework: {rows:?}");
    };
    let counts = row.offer_counts.unwrap();
    assert_eq!((counts.declined, counts.accepted), (3, 0));
    assert!(counts.made >= 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shrunk_node_reports_overcommit() {
    let (master, agent, header) = cluster(16_000).await;
    claim(&master, &header, "fits", 16_000).await;
    let offer = offered(&master).await;
    let accepted = accept(&master, &header, &offer, 16_000, &[("t", 1)]).await;
    assert_eq!(accepted.launches[0].verdict.as_ref().unwrap().code, "OK");
    let inventory = types::Inventory {
        total: Some(types::Resources {
            cpu_milli: 8_000,
            ..types::Resources::default()
        }),
        topology_epoch: 2,
        fake: true,
        ..types::Inventory::default()
    };
    let shrunk = agent::AgentMessage {
        message: Some(agent::agent_message::Message::Inventory(inventory)),
    };
    agent.send(shrunk).await.unwrap();

    let excess = eventually("the node to be overcommitted", || async {
        let rows = master.all(admin::Kind::Node).await;
        let Row::Node(node) = rows.into_iter().next()?.object? else {
            return None;
        };
        node.overcommitted
    });
    assert_eq!(excess.await.cpu_milli, 8_000);
    let why = master.why(explain::Subject::Node, "n07", false).await;
    let why = why.unwrap();
    assert_eq!(why.reasons[0].code, "CPU_SHORT");
    let detail = &why.reasons[0].detail;
    assert!(
        detail.contains("hold 8 cpu that it no longer has"),
        "{detail}"
    );
}
