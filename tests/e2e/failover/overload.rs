//! Masters that are short of CPU time.

use std::time::Duration;

use mete_client::admin::{Cluster, Error};
use mete_proto::admin::v1::{Filter, Kind};
use rustix::process::Signal;

use crate::support::Site;
use crate::support::trio::Trio;

/// The keepalive of a client with several masters gives up after eight seconds.
#[test]
fn command_waits_for_stalled_single_master() {
    let site = Site::with_master();
    site.signal("master", Signal::STOP);
    let answer = site.cli("node list --timeout 12s");
    site.signal("master", Signal::CONT);
    answer.stderr_has("error[TIMED_OUT]");
}

#[test]
fn client_of_one_follower_leaves_stalled_leader() {
    let trio = Trio::start(false);
    let leader = trio.wait_for_leader();
    let followers = trio.advertised.iter().filter(|(id, _)| **id != leader);
    let one = followers.take(1).map(|(_, it)| it.clone()).collect();
    let client = Cluster::new(one, Duration::from_secs(45));
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let roles = || runtime.block_on(client.list(Kind::Role, Filter::default()));
    let (_, before) = roles().expect("the leader answers");
    trio.site.signal(&format!("m{leader}"), Signal::STOP);
    // The call on the old connection fails by its keepalive, not by the timeout.
    assert!(matches!(roles(), Err(Error::Status(_))));
    let after = roles();
    trio.site.signal(&format!("m{leader}"), Signal::CONT);
    assert_eq!(
        after.expect("the next leader answers").1.len(),
        before.len()
    );
}

#[test]
fn limited_masters_lose_nothing() {
    if !rustix::process::geteuid().is_root() {
        return mete_test_support::skip("limiting CPU time needs root");
    }
    let flags = ["bench", "overload", "--agents", "100", "--seconds", "25"];
    let report = Site::new().json(&flags);
    let figures = report.one();
    for name in ["agents_dropped", "elections", "tasks_lost"] {
        assert_eq!(figures[name], 0, "{figures}");
    }
    assert!(figures["launches_per_s"].as_f64() > Some(0.0), "{figures}");
    assert_eq!(figures["launches"], figures["tasks"]);
    assert!(figures["recovered_s"].is_number(), "{figures}");
}
