//! Watches on a master that is cut off from the others, while its clients still reach it.

use mete_proto::admin::v1::{Kind, WatchRequest};

use crate::support::trio::{MASTERS, Trio, rpc};
use crate::support::{DEADLINE, holds, until};

/// Cuts the links between one master and the others.
fn isolate(trio: &Trio, master: u64) {
    for other in MASTERS.into_iter().filter(|it| *it != master) {
        let (from, to) = (format!("m{master}"), format!("m{other}"));
        trio.relay().cut_both(&from, &to);
    }
}

#[test]
fn leaderless_master_ends_its_watches() {
    let trio = Trio::start(true);
    let leader = trio.wait_for_leader();
    let follower = MASTERS.into_iter().find(|it| *it != leader).expect("one");
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let watch = || {
        let request = WatchRequest {
            kinds: vec![Kind::Role.into()],
            ..WatchRequest::default()
        };
        let address = &trio.listens[&follower];
        rpc(&runtime, address, async |mut it| it.watch(request).await)
    };
    let mut stream = until("a watch", || watch().map_err(|it| it.to_string()));

    isolate(&trio, follower);

    let end = runtime.block_on(async {
        let reading = async {
            while stream.message().await?.is_some() {}
            Ok::<(), tonic::Status>(())
        };
        tokio::time::timeout(DEADLINE, reading).await
    });
    let ended = end.expect("the watch ends").expect_err("with an error");
    for status in [ended, watch().expect_err("a new watch is refused")] {
        let error = mete_client::admin::Error::Status(status);
        assert_eq!(error.code(), mete_model::Code::NoLeader, "{error}");
    }
    let events = ["events", "--master", &trio.listens[&follower], "--local"];
    trio.site.mete(&events).done();

    trio.relay().heal();
    until("a new watch", || watch().map_err(|it| it.to_string()));
}

#[test]
fn watchers_leave_a_leaderless_master() {
    let mut trio = Trio::start(true);
    let old = trio.wait_for_leader();
    let others = MASTERS.into_iter().filter(|it| *it != old);
    let others = Vec::from_iter(others.map(|it| trio.listens[&it].clone())).join(",");
    let all = format!("{},{others}", trio.listens[&old]);
    trio.site.until_done(&["quota", "set", "early"]);
    trio.site.spawn(
        "events",
        &["events", "-f", "--since", "1h", "--master", &all],
    );
    trio.site
        .spawn("roles", &["quota", "tree", "--watch", "--master", &all]);
    for watcher in ["events", "roles"] {
        trio.site.wait_for_log(watcher, "early");
    }

    isolate(&trio, old);
    trio.wait_for_leader_but(old);
    trio.site.set_address(&others);
    trio.site.until_done(&["quota", "rm", "early", "--yes"]);
    trio.site.until_done(&["quota", "set", "late"]);

    trio.site.wait_for_log("roles", "early  removed");
    let log = until("the last event", || {
        let log = trio.site.daemon("events").alive()?;
        holds(log.contains("late"), || log.clone()).map(|()| log)
    });
    let lines = Vec::from_iter(log.lines().filter(|it| it.contains("early")));
    assert_eq!(lines.len(), 2, "set and removed, once each: {log}");
    assert!(lines[1].contains("role_removed"), "{log}");
}
