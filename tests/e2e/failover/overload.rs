//! Masters that are short of CPU time.

use crate::support::Site;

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
    assert_eq!(figures["launches"], figures["tasks"]);
    assert!(figures["recovered_s"].is_number(), "{figures}");
}
