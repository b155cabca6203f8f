//! Tests of snapshot transfer through a proxy that cuts, corrupts and misplaces the data.

use std::sync::Arc;

use mete_proto::framework::v1 as framework;
use mete_proto::framework::v1::framework_service_client::FrameworkServiceClient;
use mete_proto::internal::v1 as wire;
use mete_proto::internal::v1::peer_service_client::PeerServiceClient;
use mete_proto::internal::v1::peer_service_server::{PeerService, PeerServiceServer};
use parking_lot::Mutex;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tonic::{Request, Response, Status, Streaming};

use super::*;

const MEBIBYTE: u64 = 1 << 20;

/// The fault injected into one transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    /// The connection breaks after this number of pieces.
    CutAfter(usize),
    /// This piece is corrupted.
    Damaged(usize),
    /// The declared offset is wrong.
    Misplaced,
}

/// One observed transfer.
#[derive(Clone, Debug)]
struct Transfer {
    announcement: Vec<u8>,
    /// The offset that the receiver requested.
    offset: u64,
    bytes: u64,
    passed: u64,
    refused: Option<String>,
}

/// Listens at the new master's advertised address and forwards all calls.
#[derive(Clone, Debug)]
struct Proxy {
    to: Channel,
    fault: Arc<Mutex<Vec<Fault>>>,
    seen: Arc<Mutex<Vec<Transfer>>>,
}

impl Proxy {
    fn client(&self) -> PeerServiceClient<Channel> {
        let client = PeerServiceClient::new(self.to.clone());
        client
            .max_decoding_message_size(64 << 20)
            .max_encoding_message_size(64 << 20)
    }

    fn seen(&self) -> Vec<Transfer> {
        self.seen.lock().clone()
    }

    /// Forwards a transfer up to its fault, and returns the bytes forwarded.
    async fn pass(
        &self,
        offer: wire::SnapshotOffer,
        mut pieces: Streaming<wire::SnapshotMessage>,
        fault: Option<Fault>,
    ) -> (u64, Result<Response<wire::SnapshotTaken>, Status>) {
        use wire::snapshot_message::Message;
        let of = |message| wire::SnapshotMessage {
            message: Some(message),
        };
        let (sender, stream) = tokio::sync::mpsc::channel(1);
        let mut client = self.client();
        let sent =
            tokio::spawn(async move { client.send_snapshot(ReceiverStream::new(stream)).await });
        let mut first = offer;
        first.offset += u64::from(fault == Some(Fault::Misplaced));
        let _ended = sender.send(of(Message::Offer(first))).await;
        let (mut number, mut passed) = (0, 0);
        while fault != Some(Fault::CutAfter(number)) {
            let Some(Ok(message)) = pieces.next().await else {
                break;
            };
            let Some(Message::Bytes(mut piece)) = message.message else {
                break;
            };
            let length = piece.content.len() as u64;
            if fault == Some(Fault::Damaged(number)) {
                piece.checksum ^= 1;
            }
            if sender.send(of(Message::Bytes(piece))).await.is_err() {
                break;
            }
            (number, passed) = (number + 1, passed + length);
        }
        drop(sender);
        (passed, sent.await.unwrap())
    }
}

#[tonic::async_trait]
impl PeerService for Proxy {
    async fn exchange(
        &self,
        request: Request<Streaming<wire::PeerMessage>>,
    ) -> Result<Response<wire::PeerEnd>, Status> {
        let messages = request.into_inner().map_while(Result::ok);
        self.client().exchange(messages).await
    }

    async fn offer_snapshot(
        &self,
        request: Request<wire::SnapshotOffer>,
    ) -> Result<Response<wire::SnapshotWanted>, Status> {
        self.client().offer_snapshot(request.into_inner()).await
    }

    async fn send_snapshot(
        &self,
        request: Request<Streaming<wire::SnapshotMessage>>,
    ) -> Result<Response<wire::SnapshotTaken>, Status> {
        let mut pieces = request.into_inner();
        let first = pieces.message().await?.and_then(|first| first.message);
        let Some(wire::snapshot_message::Message::Offer(offer)) = first else {
            return Err(Status::internal("a sending begins with its offer"));
        };
        let fault = {
            let mut fault = self.fault.lock();
            (!fault.is_empty()).then(|| fault.remove(0))
        };
        let (passed, result) = self.pass(offer.clone(), pieces, fault).await;
        self.seen.lock().push(Transfer {
            announcement: offer.announcement.to_vec(),
            offset: offer.offset,
            bytes: offer.bytes,
            passed,
            refused: result
                .as_ref()
                .err()
                .map(|status| status.message().to_owned()),
        });
        result
    }
}

/// Fills the store of a framework, so that a snapshot has many pieces.
async fn fill(world: &World, mebibytes: u8) {
    world.set_role("a").await;
    let address = format!("http://{}", world.running[&1].address);
    let channel = Endpoint::from_shared(address)
        .unwrap()
        .connect()
        .await
        .unwrap();
    let mut client = FrameworkServiceClient::new(channel);
    let subscribe = framework::SubscribeRequest {
        name: "f".to_owned(),
        roles: vec!["a".to_owned()],
        ..framework::SubscribeRequest::default()
    };
    let mut events = client.subscribe(subscribe).await.unwrap().into_inner();
    let header = loop {
        let event = events.message().await.unwrap().unwrap();
        if let Some(framework::event::Event::Subscribed(subscribed)) = event.event {
            break framework::CallHeader {
                framework_id: subscribed.framework_id,
                incarnation: subscribed.incarnation,
                ..framework::CallHeader::default()
            };
        }
    };
    for number in 0..mebibytes * 4 {
        let put = framework::StorePut {
            key: vec![number].into(),
            value: vec![number; 256 << 10].into(),
            expected: None,
        };
        let write = framework::StoreWriteRequest {
            header: Some(header.clone()),
            puts: vec![put],
            ..framework::StoreWriteRequest::default()
        };
        client.store_write(write).await.unwrap();
    }
}

/// Adds a master that advertises the proxy's address.
async fn add_behind_proxy(world: &mut World, fault: Vec<Fault>) -> Proxy {
    let (outside, address) = listener().await;
    let (bound, real_address) = listener().await;
    let request = admin::AddMasterRequest {
        address: address.clone(),
        ..admin::AddMasterRequest::default()
    };
    let mut admin = world.running[&1].admin();
    let added = admin.add_master(request).await.unwrap().into_inner();
    let proxy = Proxy {
        to: Endpoint::from_shared(format!("http://{real_address}"))
            .unwrap()
            .connect_lazy(),
        fault: Arc::new(Mutex::new(fault)),
        seen: Arc::default(),
    };
    let service = PeerServiceServer::new(proxy.clone())
        .max_decoding_message_size(64 << 20)
        .max_encoding_message_size(64 << 20);
    let server = tonic::transport::Server::builder().add_service(service);
    tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(outside)));
    join(world, added.id);
    world.advertised.insert(added.id, address);
    world.start_on(added.id, bound).await;
    proxy
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn interrupted_transfer_resumes() {
    let mut world = World::found(&[1]).await;
    fill(&world, 6).await;
    for number in 0..80 {
        world.set_role(&format!("eng/r{number}")).await;
    }
    let fault = vec![Fault::CutAfter(2), Fault::Damaged(1), Fault::Misplaced];
    let proxy = add_behind_proxy(&mut world, fault).await;
    world
        .wait_for_raft(1, "it has its vote", |raft| voters(raft) == [1, 2])
        .await;

    let seen = proxy.seen();
    let [cut, damaged, misplaced, complete] = &seen[..] else {
        panic!("four sendings: {seen:#?}");
    };
    let same = |transfer: &&Transfer| transfer.announcement == cut.announcement;
    assert_eq!(seen.iter().filter(same).count(), 4, "one snapshot");
    assert!(cut.bytes > 6 * MEBIBYTE && cut.offset == 0);
    assert_eq!(
        damaged.offset,
        2 * MEBIBYTE,
        "what came before the cut is kept"
    );
    let why = damaged.refused.clone().unwrap();
    assert!(why.contains("a piece arrived damaged"), "{why}");
    assert_eq!(
        misplaced.offset,
        3 * MEBIBYTE,
        "what came before the damage is kept"
    );
    let why = misplaced.refused.clone().unwrap();
    assert!(
        why.contains("offset") && why.contains("but this master has received"),
        "{why}"
    );
    assert_eq!((complete.offset, &complete.refused), (3 * MEBIBYTE, &None));
    assert_eq!(
        complete.passed,
        complete.bytes - complete.offset,
        "nothing is sent twice"
    );
    assert_eq!(world.roles(2).await.len(), 81);
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transfer_resumes_after_receiver_restart() {
    let mut world = World::found(&[1]).await;
    fill(&world, 6).await;
    for number in 0..80 {
        world.set_role(&format!("eng/r{number}")).await;
    }
    // Transfers make no progress until the restart.
    let mut fault = vec![Fault::CutAfter(0); 60];
    fault[0] = Fault::CutAfter(3);
    let proxy = add_behind_proxy(&mut world, fault).await;
    until("a part of it is there", || async {
        (!proxy.seen().is_empty()).then_some(())
    })
    .await;
    world.stop(2).await.unwrap();
    world.start(2).await;
    proxy.fault.lock().clear();
    world
        .wait_for_raft(1, "it has its vote", |raft| voters(raft) == [1, 2])
        .await;

    let seen = proxy.seen();
    let last = seen.last().unwrap();
    assert_eq!(last.announcement, seen[0].announcement, "one snapshot");
    assert_eq!(last.offset, 3 * MEBIBYTE, "{seen:#?}");
    assert_eq!(last.passed, last.bytes - last.offset);
    assert_eq!(world.roles(2).await.len(), 81);
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn newer_snapshot_discards_partial_one() {
    let mut world = World::found(&[1]).await;
    fill(&world, 3).await;
    for number in 0..80 {
        world.set_role(&format!("eng/r{number}")).await;
    }
    // Repeat until there is a newer snapshot.
    let proxy = add_behind_proxy(&mut world, vec![Fault::CutAfter(1); 200]).await;
    let mut number = 0;
    while proxy
        .seen()
        .iter()
        .all(|seen| seen.announcement == proxy.seen()[0].announcement)
    {
        world.set_role(&format!("eng/later{number}")).await;
        number += 1;
        assert!(
            number < 20_000,
            "no newer snapshot: {:?}",
            proxy.seen().len()
        );
    }
    proxy.fault.lock().clear();
    world
        .wait_for_raft(1, "it has its vote", |raft| voters(raft) == [1, 2])
        .await;

    let seen = proxy.seen();
    let newer = seen
        .iter()
        .find(|transfer| transfer.announcement != seen[0].announcement);
    assert_eq!(newer.unwrap().offset, 0, "it begins anew: {seen:#?}");
    let last = seen.last().unwrap();
    assert_eq!(last.passed, last.bytes - last.offset);
    let all = world.roles(1).await.len();
    let behind = until("it has everything", || async {
        let roles = world.roles(2).await;
        (roles.len() == all).then_some(roles)
    });
    assert!(behind.await.len() > 81);
    world.end().await;
}
