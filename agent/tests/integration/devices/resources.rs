//! Checks that the pod resources API matches the agent's ledger.

use std::path::Path;
use std::time::Duration;

use mete_agent::api::podresources;
use mete_agent::driver::{LedgerSnapshot, Query};
use mete_agent::kubelet::podresources::pod_resources_lister_client::PodResourcesListerClient;
use mete_agent::kubelet::podresources::{
    AllocatableResourcesRequest, ContainerDevices, GetPodResourcesRequest, ListPodResourcesRequest,
};
use tokio::sync::mpsc;
use tonic::transport::{Channel, Endpoint};

use super::churn::{Step, World};
use super::until;

/// A client of an agent whose loop answers from this world.
async fn client(socket: &Path, world: &World) -> PodResourcesListerClient<Channel> {
    let (query_sender, mut queries) = mpsc::channel(4);
    let (rows, inventory) = (world.core.ledger(), world.core.inventory().clone());
    let free = world.core.free();
    tokio::spawn(async move {
        while let Some(Query::Ledger(reply)) = queries.recv().await {
            let (rows, inventory, free) = (rows.clone(), inventory.clone(), free.clone());
            let answer = LedgerSnapshot {
                agent: None,
                rows,
                inventory,
                free,
            };
            drop(reply.send(answer));
        }
    });
    let own = socket.to_owned();
    tokio::spawn(async move { podresources::serve(&own, query_sender, None).await });
    until("the socket", || socket.exists().then_some(())).await;
    let endpoint = Endpoint::from_shared(format!("unix://{}", socket.display()));
    let endpoint = endpoint.expect("a path").timeout(Duration::from_secs(10));
    let channel = endpoint.connect().await.expect("somebody serves");
    PodResourcesListerClient::new(channel)
}

fn ids(devices: &[ContainerDevices]) -> Vec<String> {
    let name = |entry: &ContainerDevices| {
        format!("{} {}", entry.resource_name, entry.device_ids.join(" "))
    };
    devices.iter().map(name).collect()
}

#[tokio::test]
async fn lists_started_runs_and_healthy_devices() {
    let home = tempfile::tempdir().expect("a directory");
    let mut world = World::begin();
    world.step(Step::Start(1, vec![0]));
    world.step(Step::Discard(1));
    world.step(Step::Start(2, vec![0]));
    world.step(Step::Start(3, vec![1]));
    world.step(Step::Offer(vec![0, 1], false));
    let mut client = client(&home.path().join("deep/kubelet.sock"), &world).await;

    let list = client
        .list(ListPodResourcesRequest {})
        .await
        .expect("a list");
    let list = list.into_inner().pod_resources;
    let listed = list.iter().map(|pod| {
        let devices = pod.containers.iter().flat_map(|it| ids(&it.devices));
        (pod.name.as_str(), devices.collect::<Vec<_>>())
    });
    let wanted = [("t1", "a.com/gpu 0"), ("t3", "a.com/gpu 1")];
    let wanted = wanted.map(|(pod, device)| (pod, vec![device.to_owned()]));
    assert_eq!(
        listed.collect::<Vec<_>>(),
        wanted,
        "the second waits for the first"
    );

    let all = client.get_allocatable_resources(AllocatableResourcesRequest {});
    let all = all.await.expect("an answer").into_inner();
    assert_eq!(
        ids(&all.devices),
        ["a.com/gpu 0", "a.com/gpu 1"],
        "the third is not healthy"
    );

    let pod = |name: &str| GetPodResourcesRequest {
        pod_name: name.to_owned(),
        pod_namespace: String::new(),
    };
    let one = client.get(pod("t3")).await.expect("it runs").into_inner();
    assert_eq!(one.pod_resources.as_ref(), list.get(1));
    client.get(pod("t2")).await.expect_err("it has nothing yet");
}
