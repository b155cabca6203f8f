//! A running job looks and behaves the same after the daemons restart.

use super::{finish_job, show, start_job};
use crate::support::Site;

#[test]
fn start_time_survives() {
    let mut site = Site::cluster();
    let job = start_job(&site, &["--time=5m"]);
    let started = |site: &Site| show(site, &job)["elements_list"][0]["started"].clone();
    let before = started(&site);
    site.restart("master");
    site.wait_for_master();
    site.restart("batch");
    site.wait_for_batch();
    assert_eq!(started(&site), before);
    site.mete(&["batch", "signal", "CONT", &job]).done();
    finish_job(&site, &job, 1);
    assert_eq!(started(&site), before);
}
