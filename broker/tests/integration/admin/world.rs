//! The fixture of the admin tests: an in-process master and its clients.

use std::collections::BTreeMap;
use std::time::Duration;

use mete_broker::config::{Config, Storage};
use mete_proto::admin::v1 as admin;
use mete_proto::admin::v1::object::Object as Row;
use mete_proto::agent::v1 as agent;
use mete_proto::agent::v1::agent_service_client::AgentServiceClient;
use mete_proto::events::v1 as events;
use mete_proto::events::v1::event_service_client::EventServiceClient;
use mete_proto::explain::v1 as explain;
use mete_proto::explain::v1::explain_service_client::ExplainServiceClient;
use mete_proto::framework::v1 as framework;
use mete_proto::types::v1 as types;
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

pub(crate) use crate::running::{Master, fields, reason};

/// The timeout of every wait.
pub(crate) const DEADLINE: Duration = Duration::from_secs(20);

impl Master {
    /// Starts a master that keeps its state in memory.
    pub(crate) async fn start() -> Self {
        Self::with(Config::single(Storage::Memory)).await
    }

    pub(crate) async fn list(
        &self,
        kind: admin::Kind,
        filter: admin::Filter,
    ) -> Vec<admin::Object> {
        let request = admin::ListRequest {
            kind: kind.into(),
            filter: Some(filter),
            ..admin::ListRequest::default()
        };
        let answer = self.admin().list(request).await.unwrap();
        answer.into_inner().objects
    }

    pub(crate) async fn all(&self, kind: admin::Kind) -> Vec<admin::Object> {
        self.list(kind, admin::Filter::default()).await
    }

    pub(crate) async fn why(
        &self,
        subject: explain::Subject,
        name: &str,
        nodes: bool,
    ) -> Result<explain::ExplainResponse, Status> {
        let request = explain::ExplainRequest {
            subject: subject.into(),
            name: name.to_owned(),
            nodes,
        };
        let mut client = ExplainServiceClient::new(self.channel.clone());
        Ok(client.explain(request).await?.into_inner())
    }

    pub(crate) async fn events(&self, from: u64) -> Vec<events::Event> {
        let request = events::WatchRequest {
            from_revision: Some(from),
            ..events::WatchRequest::default()
        };
        self.watch_events(request).await.unwrap()
    }

    pub(crate) async fn watch_events(
        &self,
        request: events::WatchRequest,
    ) -> Result<Vec<events::Event>, Status> {
        let mut client = EventServiceClient::new(self.channel.clone());
        let stream = client.watch(request).await?.into_inner();
        let responses: Vec<_> = tokio::time::timeout(DEADLINE, stream.collect())
            .await
            .unwrap();
        responses.into_iter().collect()
    }
}

pub(crate) fn role_of(object: &admin::Object) -> String {
    let Row::Role(role) = object.object.as_ref().unwrap() else {
        panic!("not a role: {object:?}");
    };
    role.path.clone()
}

/// Polls until there is a result.
pub(crate) async fn eventually<T, F: Future<Output = Option<T>>>(
    description: &str,
    poll: impl Fn() -> F,
) -> T {
    mete_test_support::wait::eventually(DEADLINE, description, poll).await
}

/// A master with role "ml", node "n07" and framework "batch". The sender keeps the node connected.
pub(crate) async fn cluster(
    cpu_milli: u64,
) -> (
    Master,
    mpsc::Sender<agent::AgentMessage>,
    framework::CallHeader,
) {
    let master = Master::start().await;
    master.set_role("ml").await;
    let agent = join(&master, "n07", cpu_milli).await;
    let header = subscribe(&master, "batch", "ml").await;
    (master, agent, header)
}

/// An agent that registers and keeps its stream open, but starts nothing.
async fn join(master: &Master, name: &str, cpu_milli: u64) -> mpsc::Sender<agent::AgentMessage> {
    let (sender, receiver) = mpsc::channel(8);
    let hello = agent::Hello {
        problems: Vec::new(),
        recalls_ends: false,
        node_key: uuid::Uuid::new_v4().to_string(),
        node_name: name.to_owned(),
        inventory: Some(types::Inventory {
            total: Some(types::Resources {
                cpu_milli,
                memory_bytes: 8 << 30,
                disk_bytes: 8 << 30,
                ..types::Resources::default()
            }),
            labels: BTreeMap::from([("rack".to_owned(), "r1".to_owned())]),
            fake: true,
            ..types::Inventory::default()
        }),
        runs: Vec::new(),
    };
    let message = agent::agent_message::Message::Hello(hello);
    let first = agent::AgentMessage {
        message: Some(message),
    };
    sender.send(first).await.unwrap();
    let mut client = AgentServiceClient::new(master.channel.clone());
    let answers = client.link(ReceiverStream::new(receiver)).await.unwrap();
    let mut answers = answers.into_inner();
    tokio::spawn(async move { while answers.next().await.is_some() {} });
    sender
}

/// A framework that only listens; returns its id and incarnation.
async fn subscribe(master: &Master, name: &str, role: &str) -> framework::CallHeader {
    let request = framework::SubscribeRequest {
        name: name.to_owned(),
        roles: vec![role.to_owned()],
        ..framework::SubscribeRequest::default()
    };
    let mut client = master.frameworks();
    let mut stream = client.subscribe(request).await.unwrap().into_inner();
    let first = tokio::time::timeout(DEADLINE, stream.next())
        .await
        .unwrap()
        .unwrap()
        .unwrap();
    let Some(framework::event::Event::Subscribed(subscribed)) = first.event else {
        panic!("the first event is {first:?}");
    };
    tokio::spawn(async move { while stream.next().await.is_some() {} });
    framework::CallHeader {
        framework_id: subscribed.framework_id,
        incarnation: subscribed.incarnation,
        ..framework::CallHeader::default()
    }
}

/// The first offer that is open.
pub(crate) async fn offered(master: &Master) -> admin::OfferRow {
    eventually("an offer", || async {
        let filter = admin::Filter {
            states: vec!["open".to_owned()],
            ..admin::Filter::default()
        };
        let rows = master.list(admin::Kind::Offer, filter).await;
        rows.into_iter().find_map(|row| match row.object {
            Some(Row::Offer(offer)) => Some(offer),
            _ => None,
        })
    })
    .await
}

pub(crate) async fn claim(
    master: &Master,
    header: &framework::CallHeader,
    id: &str,
    cpu_milli: u64,
) {
    let request = framework::UpdateDemandRequest {
        header: Some(header.clone()),
        version: 1,
        upsert: vec![types::Claim {
            id: id.to_owned(),
            role: "ml".to_owned(),
            shape: Some(types::Shape {
                cpu_milli,
                ..types::Shape::default()
            }),
            count: 3,
            labels: BTreeMap::from([("job".to_owned(), "train-41".to_owned())]),
            ..types::Claim::default()
        }],
        ..framework::UpdateDemandRequest::default()
    };
    let mut client = master.frameworks();
    client.update_demand(request).await.unwrap();
}

/// Launches runs, given by task name and attempt, on an offer.
pub(crate) async fn accept(
    master: &Master,
    header: &framework::CallHeader,
    offer: &admin::OfferRow,
    cpu_milli: u64,
    runs: &[(&str, u32)],
) -> framework::AcceptResponse {
    let id: mete_model::OfferId = offer.id.parse().unwrap();
    let launches = runs.iter().map(|(task, attempt)| framework::Launch {
        run: Some(types::Run {
            task: (*task).to_owned(),
            attempt: *attempt,
        }),
        claim: offer.claim.clone(),
        resources: Some(types::Resources {
            cpu_milli,
            ..types::Resources::default()
        }),
        ..framework::Launch::default()
    });
    let request = framework::AcceptRequest {
        header: Some(header.clone()),
        offers: vec![mete_proto::convert::write_offer_id(id)],
        launches: launches.collect(),
        specs: vec![types::TaskSpec {
            command: vec!["true".to_owned()],
            labels: BTreeMap::from([("job".to_owned(), "train-41".to_owned())]),
            ..types::TaskSpec::default()
        }],
        ..framework::AcceptRequest::default()
    };
    let mut client = master.frameworks();
    client.accept(request).await.unwrap().into_inner()
}
