//! Requests that no mete command sends: members beyond their rights, and clients beyond the limits.

use std::fmt::Debug;
use std::io::{ErrorKind, Write as _};
use std::net::TcpStream;
use std::time::Instant;

use mete_client::Dialer;
use mete_client::security::wire::{MemberKind, Subject};
use mete_client::security::{Credentials, pki};
use mete_proto::agent::v1::agent_service_client::AgentServiceClient;
use mete_proto::agent::v1::{AgentMessage, Hello, Statuses, agent_message, master_message};
use mete_proto::convert::write_inventory;
use mete_proto::framework::v1 as framework;
use mete_proto::types::v1 as types;
use mete_sdk::client::framework_client;
use mete_sdk::{Claim, SessionConfig, TaskSpec};
use rustix::process::{Resource, getrlimit, setrlimit};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Streaming};

use super::fixture::{Cluster, Server, U1, call, text};
use crate::support::DEADLINE;
use crate::support::framework::{Raw, accept, placed, run};

const HEALTH: &str = "grpc.health.v1.Health/Check";
/// An RPC that users may call, for each of [`Cluster::servers`].
const READS: [&str; 3] = [
    "mete.admin.v1.AdminService/GetStatus",
    "mete.node.v1.NodeService/Ledger",
    "mete.batch.v1.BatchService/List",
];

#[track_caller]
fn assert_refused<T>(outcome: Result<T, impl Debug>, reason: &str) {
    let error = format!("{:?}", outcome.err());
    assert!(error.contains(reason), "expected '{reason}': {error}");
}

async fn next<T>(stream: &mut Streaming<T>) -> T {
    let message = tokio::time::timeout(DEADLINE, stream.message()).await;
    message
        .expect("an answer")
        .expect("no error")
        .expect("an open stream")
}

#[tokio::test(flavor = "multi_thread")]
async fn agent_cannot_impersonate() {
    let Some(cluster) = Cluster::small() else {
        return;
    };
    let [master, node, _] = cluster.servers();
    let (job, task) = cluster.task_credentials();
    let n2 = cluster.enrol("n2", "agent");

    let dialer = Dialer::new(Some(n2.clone()));
    assert_refused(
        dialer.dial_as(MemberKind::Master, &node.1).await,
        "NotValidForName",
    );
    if let Ok(peer) = dialer.peer().dial_as(MemberKind::Master, &master.1).await {
        call(&peer, HEALTH, 0)
            .await
            .expect_err("only masters are peers");
    }

    let task = task.subject().expect("a task");
    for (user, run, reason) in [
        ("u2", task.run.as_str(), "is not running on n2"),
        ("u2", "", "not enrolled as a login host"),
        ("root", task.run.as_str(), "cannot vouch for root"),
    ] {
        let subject = Subject {
            user: user.to_owned(),
            run: run.to_owned(),
            owns_master: true,
            ..Subject::default()
        };
        let bundle = pki::vouch(&cluster.bundle("n2"), &subject).expect("a certificate");
        let channel = master
            .connect(Credentials::in_memory(bundle, Vec::new()))
            .await;
        assert_refused(call(&channel, READS[0], 0).await, reason);
    }

    let hello = |name: &str| AgentMessage {
        message: Some(agent_message::Message::Hello(Hello {
            problems: Vec::new(),
            recalls_ends: false,
            node_key: uuid::Uuid::new_v4().to_string(),
            node_name: name.to_owned(),
            inventory: Some(write_inventory(&mete_agent::fake::simulated_node(1))),
            runs: Vec::new(),
        })),
    };
    let mut client = AgentServiceClient::new(master.connect(n2).await);
    assert_refused(
        client.link(tokio_stream::once(hello("n1"))).await,
        "may not register as node",
    );

    let (sender, messages) = mpsc::channel(1);
    sender.send(hello("n2")).await.expect("an open stream");
    let mut link = client
        .link(ReceiverStream::new(messages))
        .await
        .expect("a link")
        .into_inner();
    next(&mut link).await;
    let show = || cluster.json(&format!("mete task show batch/{job}/0"));
    let statuses = vec![types::Status {
        run: Some(types::RunRef {
            framework_id: text(&show().one()["framework_id"]),
            run: Some(types::Run {
                task: format!("{job}/0"),
                attempt: 1,
            }),
        }),
        sequence: 9,
        coalesced: true,
        phase: types::TaskPhase::Failed.into(),
        ..types::Status::default()
    }];
    let message = Some(agent_message::Message::Statuses(Statuses { statuses }));
    sender
        .send(AgentMessage { message })
        .await
        .expect("an open stream");
    while !matches!(
        next(&mut link).await.message,
        Some(master_message::Message::ForgetStatuses(_))
    ) {}
    assert!(show().one()["ended"].is_null());
    cluster.finish("task", &job);
}

#[tokio::test(flavor = "multi_thread")]
async fn framework_cannot_impersonate() {
    let Some(cluster) = Cluster::small() else {
        return;
    };
    let [master, ..] = cluster.servers();
    let batch = text(&cluster.json("mete framework list").one()["id"]);
    let credentials = cluster.enrol("own", "framework --name own --run-as u1,u3");
    let mut config = SessionConfig::new(vec![master.1.clone()], "own", "batch");
    config.dial = credentials.dialer();
    let mut raw = Raw::open_with(config).await;
    for (name, user, refusal) in [
        ("a", "root", Some("would run as root")),
        ("b", "0", Some("would run as root")),
        ("c", "", Some("names no user")),
        ("d", "u2", Some("not u1 or u3")),
        ("e", "u1", None),
    ] {
        let claim = Claim::cpu_milli(50).memory_mib(64).count(1);
        raw.session.want(name, claim).await.expect("a claim");
        let offer = raw.offer(name).await;
        let spec = TaskSpec::command(name, ["/run/bin/element", name]).user(user);
        let launches = vec![placed(&offer, &run(name, 1), &spec)];
        let outcome = raw.session.accept(accept(&offer, launches)).await;
        match refusal {
            Some(reason) => assert_refused(outcome, reason),
            None => drop(outcome.expect("a launch")),
        }
        raw.session.withdraw([name]).await.expect("no claim");
    }
    cluster.wait_for_elements(&["e 0 u1"]);

    // The stream's first call is its own, so a check that is made only once would pass.
    let own = raw.session.framework_id().expect("an id");
    let mut client = framework_client(master.connect(credentials).await);
    let (sender, calls) = mpsc::channel(1);
    let mut answers = client
        .calls(ReceiverStream::new(calls))
        .await
        .expect("a stream")
        .into_inner();
    for (id, framework_id, is_denied) in [(1, own, false), (2, batch, true)] {
        let request = Some(framework::call::Request::Suppress(
            framework::SuppressRequest {
                header: Some(framework::CallHeader {
                    framework_id,
                    incarnation: 1,
                    ..framework::CallHeader::default()
                }),
                roles: vec!["batch".to_owned()],
            },
        ));
        sender
            .send(framework::Call { id, request })
            .await
            .expect("an open stream");
        let answer = format!("{:?}", next(&mut answers).await);
        assert_eq!(
            answer.contains("may not act as framework"),
            is_denied,
            "{answer}"
        );
    }
    cluster.assert_audited("m1", "framework:own", "Calls", "DENIED");
    let request = framework::SubscribeRequest {
        name: "batch".to_owned(),
        roles: vec!["batch".to_owned()],
        ..framework::SubscribeRequest::default()
    };
    assert_refused(client.subscribe(request).await, "may not subscribe as");
}

#[tokio::test(flavor = "multi_thread")]
async fn task_credentials_end_with_task() {
    let Some(cluster) = Cluster::small() else {
        return;
    };
    assert_eq!(
        cluster.run(U1, "-- /run/bin/mete run --cpus 50m -- id -un"),
        "u1"
    );
    let ((job, task), servers) = (cluster.task_credentials(), cluster.servers());
    let open = servers[0].connect(task.clone()).await;
    call(&open, READS[0], 0).await.expect("the task runs");
    cluster.finish("task", &job);
    call(&open, READS[0], 0)
        .await
        .expect_err("the task has ended");
    for (server, rpc) in servers.iter().zip(READS) {
        let channel = server.connect(task.clone()).await;
        assert_refused(call(&channel, rpc, 0).await, "is not running");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn oversized_messages_are_refused() {
    let Some(cluster) = Cluster::small() else {
        return;
    };
    let [master, node, batch] = cluster.servers();
    let user = cluster.enrol("u3", "user --name u3");
    for (server, rpc, limit) in [
        (&master, "mete.access.v1.AccessService/Join", 64 << 10),
        (&master, READS[0], 4 << 20),
        (&node, READS[1], 4 << 20),
        (&batch, "mete.batch.v1.BatchService/Submit", 20 << 20),
    ] {
        let channel = server.connect(user.clone()).await;
        let status = call(&channel, rpc, limit).await.expect_err(rpc);
        assert_eq!(status.code(), Code::OutOfRange, "{rpc}: {status}");
        assert!(
            status.message().contains(&limit.to_string()),
            "{rpc}: {status}"
        );
    }
    assert_eq!(cluster.run(U1, "-- id -un"), "u1");
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_handshakes_do_not_block_commits() {
    // Nothing, the header of a TLS record, and the same on a connection between masters.
    const STARTS: [&[u8]; 3] = [
        b"",
        b"\x16\x03\x01\x02\x00",
        b"mete-master/1\n\x16\x03\x01\x02\x00",
    ];
    let Some(cluster) = Cluster::with(&["m2", "m3"]) else {
        return;
    };
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    setrlimit(Resource::Nofile, limit).expect("more descriptors");
    let term = || {
        cluster.json("mete status").one()["term"]
            .as_u64()
            .expect("a term")
    };
    let leader = Server(
        MemberKind::Master,
        cluster.masters[cluster.leader()].clone(),
    );
    let (before, started) = (term(), Instant::now());
    // A slow machine may reach the handshake timeout before the commit, and then tries again.
    for round in 0_u32.. {
        let mut stalled = Vec::new();
        for start in STARTS.into_iter().cycle().take(1_000) {
            let mut stream = TcpStream::connect(&leader.1).expect("a connection");
            stream.write_all(start).expect("an open connection");
            stream.set_nonblocking(true).expect("a socket");
            stalled.push(stream);
            // An answer proves that the connections before it have left the listen backlog.
            if stalled.len().is_multiple_of(100) {
                let channel = leader.connect(cluster.credentials("m1")).await;
                call(&channel, HEALTH, 0).await.expect("an answer");
            }
        }
        cluster.admin(&format!(
            "for role in a b c; do mete quota set $role-{round}; done"
        ));
        stalled.retain(|it| {
            it.peek(&mut [0])
                .is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
        });
        if stalled.len() == 1_000 {
            break;
        }
        assert!(
            started.elapsed() < DEADLINE,
            "only {} outlasted the commits",
            stalled.len()
        );
    }
    assert_eq!(term(), before);
}
