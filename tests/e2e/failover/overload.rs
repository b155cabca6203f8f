//! Masters that are short of CPU time.

use rustix::process::Signal;

use crate::support::Site;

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
