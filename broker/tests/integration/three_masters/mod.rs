//! Tests of several masters on real directories and ports: elections, replication, leadership
//! transfer and membership changes.
#![expect(clippy::unwrap_used, reason = "a test may stop at the first surprise")]

mod transfer;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mete_broker::config::{Config, Storage};
use mete_broker::error::RunError;
use mete_broker::server;
use mete_model::Code;
use mete_proto::admin::v1 as admin;
use mete_proto::admin::v1::admin_service_client::AdminServiceClient;
use mete_test_support::SmallDisk;
use tokio::net::TcpListener;
use tonic::transport::{Channel, Endpoint};
use tonic_types::StatusExt;
use uuid::Uuid;

use crate::running::Master;

/// The timeout of every wait.
const DEADLINE: Duration = Duration::from_secs(60);

type Admin = AdminServiceClient<Channel>;

struct World {
    dir: Arc<tempfile::TempDir>,
    running: BTreeMap<u64, Master>,
    addresses: BTreeMap<u64, String>,
    /// Advertised addresses that differ from the listeners' addresses.
    advertised: BTreeMap<u64, String>,
    cluster: Uuid,
}

/// Small limits, so that a few hundred commands see snapshots and trims.
fn config(path: PathBuf) -> Config {
    let mut config = Config::single(Storage::Directory { path, found: false });
    config.founders = Vec::new();
    config.replica.snapshot_entries = 60;
    config.replica.tail_entries = 10;
    config.replica.trim_entries = 10;
    config
}

/// On a reserved port: masters are restarted at the same address.
async fn listener() -> (TcpListener, String) {
    let address = format!("127.0.0.1:{}", mete_test_support::reserve::port());
    (TcpListener::bind(&address).await.unwrap(), address)
}

impl World {
    /// Bootstraps a cluster of `nodes` and starts all of them.
    async fn found(nodes: &[u64]) -> Self {
        Self::bootstrap_in(Arc::new(tempfile::tempdir().unwrap()), nodes).await
    }

    async fn bootstrap_in(dir: Arc<tempfile::TempDir>, nodes: &[u64]) -> Self {
        let mut world = Self {
            dir,
            running: BTreeMap::new(),
            addresses: BTreeMap::new(),
            advertised: BTreeMap::new(),
            cluster: Uuid::from_u128(7),
        };
        let mut listeners = Vec::new();
        for node in nodes {
            let (bound, address) = listener().await;
            world.addresses.insert(*node, address);
            listeners.push((*node, bound));
        }
        for node in nodes {
            let mut config = config(world.path(*node));
            config.node = *node;
            config.founders = nodes.to_vec();
            config.masters = world.addresses.clone();
            server::bootstrap(&config, Some(world.cluster)).unwrap();
        }
        for (node, bound) in listeners {
            world.start_on(node, bound).await;
        }
        world
    }

    fn path(&self, node: u64) -> PathBuf {
        self.dir.path().join(format!("m{node}"))
    }

    async fn start_on(&mut self, node: u64, listener: TcpListener) {
        let mut config = config(self.path(node));
        config.advertise = self.advertised.get(&node).cloned().unwrap_or_default();
        let master = Master::on(listener, config);
        self.addresses.insert(node, master.address.clone());
        self.running.insert(node, master);
    }

    /// Restarts a master at its previous address.
    async fn start(&mut self, node: u64) {
        let address = self.addresses[&node].clone();
        let listener = until("the port is free again", || async {
            TcpListener::bind(&address).await.ok()
        });
        self.start_on(node, listener.await).await;
    }

    async fn stop(&mut self, node: u64) -> Result<(), RunError> {
        let running = self.running.remove(&node).unwrap();
        running.stop_within(DEADLINE).await
    }

    async fn raft(&self, node: u64) -> Option<admin::GetRaftResponse> {
        let mut admin = self.running.get(&node)?.admin();
        let answer = admin.get_raft(admin::GetRaftRequest {}).await.ok()?;
        Some(answer.into_inner())
    }

    /// The node that reports itself as the leader.
    async fn leader(&self) -> u64 {
        until("a leader", || async {
            for node in self.running.keys() {
                let raft = self.raft(*node).await;
                if raft.is_some_and(|raft| raft.leader == *node) {
                    return Some(*node);
                }
            }
            None
        })
        .await
    }

    async fn make_leader(&self, to: u64) {
        let request = admin::TransferLeadershipRequest { to, dry_run: false };
        until("it leads", || async {
            let leader = self.leader().await;
            if leader != to {
                let mut admin = self.running[&leader].admin();
                admin.transfer_leadership(request).await.ok()?;
            }
            (leader == to).then_some(())
        })
        .await;
        self.wait_for_raft(to, "it leads", |raft| raft.leader == to)
            .await;
    }

    async fn set_role(&self, path: &str) {
        until("the role is set", || async {
            let leader = self.leader().await;
            let request = admin::SetRoleRequest {
                path: path.to_owned(),
                ..admin::SetRoleRequest::default()
            };
            let mut admin = self.running[&leader].admin();
            admin.set_role(request).await.ok()
        })
        .await;
    }

    /// Waits until a master's local Raft status satisfies `condition`.
    async fn wait_for_raft(
        &self,
        node: u64,
        description: &str,
        condition: impl Fn(&admin::GetRaftResponse) -> bool,
    ) {
        until(description, || async {
            let raft = self.raft(node).await?;
            condition(&raft).then_some(())
        })
        .await;
    }

    /// Waits until a master reports that exactly these nodes accept no log entries.
    async fn wait_for_full_disks(&self, node: u64, expected: &[u64]) {
        self.wait_for_raft(node, "who takes no entries", |raft| {
            let full = raft.masters.iter().filter(|one| one.takes_no_entries);
            full.map(|one| &one.id).eq(expected)
        })
        .await;
    }

    async fn roles(&self, node: u64) -> Vec<String> {
        let mut admin = self.running[&node].admin();
        let request = admin::ListRequest {
            kind: admin::Kind::Role.into(),
            local: true,
            ..admin::ListRequest::default()
        };
        let listed = admin.list(request).await.unwrap().into_inner();
        let objects = listed.objects.into_iter().filter_map(|row| row.object);
        let mut roles = Vec::new();
        for object in objects {
            if let admin::object::Object::Role(role) = object {
                roles.push(role.path);
            }
        }
        roles
    }

    async fn end(mut self) {
        for node in self.running.keys().copied().collect::<Vec<_>>() {
            self.stop(node).await.unwrap();
        }
    }
}

async fn until<T, F: Future<Output = Option<T>>>(description: &str, poll: impl Fn() -> F) -> T {
    mete_test_support::wait::eventually(DEADLINE, description, poll).await
}

fn voters(raft: &admin::GetRaftResponse) -> Vec<u64> {
    let voters = raft.masters.iter().filter(|master| master.voter);
    voters.map(|master| master.id).collect()
}

fn join(world: &World, node: u64) -> PathBuf {
    let path = world.path(node);
    server::join(Path::new(&path), world.cluster, node).unwrap();
    path
}

/// Checks that a follower's local read reports how stale it may be.
async fn check_freshness(world: &World, follower: u64, leader: u64) {
    let request = admin::ListRequest {
        kind: admin::Kind::Role.into(),
        local: true,
        ..admin::ListRequest::default()
    };
    let of = |node: u64| world.running[&node].admin();
    let (mut on_follower, mut on_leader) = (of(follower), of(leader));
    let listed = on_follower
        .list(request.clone())
        .await
        .unwrap()
        .into_inner();
    let freshness = listed.freshness.unwrap();
    assert!(!freshness.leads && freshness.committed >= listed.revision);
    assert!(
        freshness
            .leader_heard_ms
            .is_some_and(|elapsed| elapsed < 10_000)
    );
    let listed = on_leader.list(request).await.unwrap().into_inner();
    assert!(listed.freshness.unwrap().leads);
    let status = admin::GetStatusRequest { local: true };
    let status = on_follower.get_status(status).await.unwrap().into_inner();
    let warnings = status.warnings.join("; ");
    assert!(
        warnings.contains("this answer is from a follower"),
        "{warnings}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn masters_elect_replicate_and_transfer() {
    let mut world = World::found(&[1, 2, 3]).await;
    let first = world.leader().await;
    world.set_role("eng/one").await;
    let follower = *world.running.keys().find(|node| **node != first).unwrap();

    // A follower names the leader, and has what was written.
    let mut admin = world.running[&follower].admin();
    let request = admin::SetRoleRequest {
        path: "eng/never".to_owned(),
        ..admin::SetRoleRequest::default()
    };
    let refused = admin.set_role(request).await.unwrap_err();
    let info = refused.get_details_error_info().unwrap();
    assert_eq!(info.reason, "NOT_LEADER");
    let leader_address = &world.running[&first].address;
    assert_eq!(&info.metadata["leader_address"], leader_address);
    until("the follower has it", || async {
        let roles = world.roles(follower).await;
        roles.contains(&"eng/one".to_owned()).then_some(())
    })
    .await;
    check_freshness(&world, follower, first).await;
    world
        .wait_for_raft(first, "all answer", |raft| {
            raft.answering == 3 && raft.masters.iter().all(|master| master.lag == 0)
        })
        .await;

    // A stopping leader transfers leadership first, so no election timeout passes.
    world.stop(first).await.unwrap();
    let second = world.leader().await;
    assert_ne!(second, first);
    world.set_role("eng/two").await;
    world.start(first).await;
    until("the old leader has caught up", || async {
        let roles = world.roles(first).await;
        roles.contains(&"eng/two".to_owned()).then_some(())
    })
    .await;
    let mut admin = world.running[&second].admin();
    let moved = admin::TransferLeadershipRequest {
        to: first,
        dry_run: false,
    };
    until("it may lead again", || async {
        admin.clone().transfer_leadership(moved).await.ok()
    })
    .await;
    world
        .wait_for_raft(first, "it leads", |raft| raft.leader == first)
        .await;
    let unknown = admin::TransferLeadershipRequest {
        to: 77,
        dry_run: false,
    };
    admin = world.running[&first].admin();
    let refused = until("a leader refuses", || async {
        let refused = admin.clone().transfer_leadership(unknown).await.err()?;
        let reason = refused.get_details_error_info()?.reason;
        (reason != "NOT_LEADER").then_some(reason)
    });
    assert_eq!(refused.await, "NOT_FOUND");
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_grows_and_removes_founder() {
    let mut world = World::found(&[1]).await;
    for number in 0..200 {
        world.set_role(&format!("eng/r{number}")).await;
    }
    for node in [2, 3] {
        let (bound, address) = listener().await;
        let request = admin::AddMasterRequest {
            address: address.clone(),
            ..admin::AddMasterRequest::default()
        };
        let mut admin = world.running[&1].admin();
        let added = admin
            .add_master(request.clone())
            .await
            .unwrap()
            .into_inner();
        assert_eq!(added.id, node);
        assert_eq!(added.cluster_id, world.cluster.to_string());
        // Repeating the call returns the same master.
        let repeated = admin.add_master(request).await.unwrap().into_inner();
        assert_eq!(repeated.id, node);
        join(&world, node);
        world.start_on(node, bound).await;
        world
            .wait_for_raft(1, "it has its vote", |raft| voters(raft).contains(&node))
            .await;
    }
    assert_eq!(world.roles(3).await.len(), 200);

    // Remove the leader: it transfers leadership, leaves the membership and exits.
    let request = admin::RemoveMasterRequest {
        id: 1,
        dry_run: false,
    };
    let mut admin = world.running[&1].admin();
    admin.remove_master(request).await.unwrap();
    let removed = world.running.remove(&1).unwrap();
    let ended = tokio::time::timeout(DEADLINE, removed.ended).await.unwrap();
    let error = ended.unwrap().unwrap_err();
    assert_eq!(error.code, Code::MasterRemoved, "{error}");
    world.set_role("eng/after").await;
    let leader = world.leader().await;
    world
        .wait_for_raft(leader, "two are left", |raft| {
            voters(raft) == [2, 3] && raft.masters.len() == 2
        })
        .await;

    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_master_is_replaced() {
    let mut world = World::found(&[1, 2, 3]).await;
    let leader = world.leader().await;
    let lost = *world.running.keys().find(|node| **node != leader).unwrap();
    world.stop(lost).await.unwrap();
    for number in 0..100 {
        world.set_role(&format!("eng/r{number}")).await;
    }

    // With one of three unreachable, neither of the others may be removed.
    let leader = world.leader().await;
    let admin = world.running[&leader].admin();
    let request = admin::RemoveMasterRequest {
        id: leader,
        dry_run: true,
    };
    let reason = until("it is missed", || async {
        let refused = admin.clone().remove_master(request).await.err()?;
        Some(refused.get_details_error_info()?.reason)
    });
    assert_eq!(reason.await, "QUORUM_LOSS");
    // A master with its address and an empty disk does not get its node id.
    let request = admin::AddMasterRequest {
        address: world.addresses[&lost].clone(),
        ..admin::AddMasterRequest::default()
    };
    let refused = admin.clone().add_master(request).await.unwrap_err();
    assert_eq!(refused.get_details_error_info().unwrap().reason, "IN_USE");
    let (bound, address) = listener().await;
    let request = admin::AddMasterRequest {
        address,
        replaces: lost,
        ..admin::AddMasterRequest::default()
    };
    let mut admin = world.running[&leader].admin();
    let added = admin.add_master(request).await.unwrap().into_inner();
    join(&world, added.id);
    world.start_on(added.id, bound).await;
    world
        .wait_for_raft(
            leader,
            "the new one votes and the lost one is gone",
            |raft| {
                let voters = voters(raft);
                let removed = raft.masters.iter().all(|master| master.id != lost);
                voters.contains(&added.id) && voters.len() == 3 && removed
            },
        )
        .await;

    // The lost master returns, learns of its removal and exits.
    world.start(lost).await;
    let returned = world.running.remove(&lost).unwrap();
    let ended = tokio::time::timeout(DEADLINE, returned.ended)
        .await
        .unwrap();
    assert_eq!(ended.unwrap().unwrap_err().code, Code::MasterRemoved);
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn moved_master_is_found_without_leader() {
    let mut world = World::found(&[1, 2, 3]).await;
    let leader = world.leader().await;
    world.set_role("eng/one").await;
    let moved = *world.running.keys().find(|node| **node != leader).unwrap();

    // Two are left and one has moved, so there is no leader to record the new address.
    world.stop(moved).await.unwrap();
    world.stop(leader).await.unwrap();
    let (bound, _) = listener().await;
    world.start_on(moved, bound).await;
    let transferee = world.leader().await;
    world.set_role("eng/two").await;
    world
        .wait_for_raft(transferee, "both are heard", |raft| raft.answering == 2)
        .await;
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_leader_transfers_and_recovers() {
    // The directory can be removed only after the disk is unmounted.
    let dir = Arc::new(tempfile::tempdir().unwrap());
    let state = dir.path().join("m1");
    let Some(disk) = SmallDisk::mount(&state, 256 << 10) else {
        return;
    };
    let has_reserve = || state.join("RESERVE").exists();
    let world = World::bootstrap_in(Arc::clone(&dir), &[1, 2, 3]).await;
    world.make_leader(1).await;
    world.set_role("eng/before").await;

    // Writes continue under another leader. The full master reports it and releases its reserve.
    disk.take_all_but(0, "snap-first");
    world
        .wait_for_raft(1, "it hands over", |raft| ![0, 1].contains(&raft.leader))
        .await;
    world.set_role("eng/led-elsewhere").await;
    until("the reserve is given up", || async {
        (!has_reserve()).then_some(())
    })
    .await;
    until("the full one has it too", || async {
        let roles = world.roles(1).await;
        roles
            .contains(&"eng/led-elsewhere".to_owned())
            .then_some(())
    })
    .await;
    let leader = world.leader().await;
    let admin = world.running[&leader].admin();
    let warned = |admin: &Admin, description: &'static str| {
        let mut admin = admin.clone();
        async move {
            let request = admin::GetStatusRequest::default();
            let status = admin.get_status(request).await.ok()?.into_inner();
            let warnings = status.warnings.join("; ");
            (warnings.contains("master 1 at") && warnings.contains(description)).then_some(())
        }
    };
    until("the leader says so", || warned(&admin, "is nearly full")).await;

    // With no space left, it accepts no entries but keeps running.
    disk.take_all_but(4 << 20, "snap-second");
    world.set_role("eng/without-the-first").await;
    until("it takes no entries", || {
        warned(&admin, "accepts no log entries")
    })
    .await;
    world.wait_for_full_disks(leader, &[1]).await;
    for number in 0..130 {
        world.set_role(&format!("eng/r{number}")).await;
    }
    let raft = world.raft(1).await.unwrap();
    assert_eq!((raft.leader, raft.answered_by), (leader, 1));
    assert!(!world.roles(1).await.contains(&"eng/r129".to_owned()));

    disk.give_back("snap-first");
    disk.give_back("snap-second");
    until("it is back by itself", || async {
        let roles = world.roles(1).await;
        roles.contains(&"eng/r129".to_owned()).then_some(())
    })
    .await;
    world.wait_for_full_disks(leader, &[]).await;
    until("its reserve is made again", || async {
        has_reserve().then_some(())
    })
    .await;
    world.end().await;
}
