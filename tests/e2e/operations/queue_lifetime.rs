//! Only an operator deletes a queue, and its job numbers are never used again.

use crate::support::Site;

#[test]
fn numbers_survive_teardown() {
    let mut site = Site::with_master();
    site.start_batch();
    assert_eq!(
        site.json(&["framework", "show", "batch"]).one()["never_expires"],
        true
    );
    assert_eq!(site.cli("submit --name a -- true").done(), "a-1");

    site.kill("batch");
    let plan = site.cli("framework rm batch --dry-run").to_string();
    assert!(plan.contains("unfinished jobs as cancelled"), "{plan}");
    site.cli("framework rm batch --yes").done();
    site.restart("batch");
    site.wait_for_batch();

    assert_eq!(site.cli("submit --name a -- true").done(), "a-2");
}
