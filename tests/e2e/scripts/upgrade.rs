//! This batch framework with daemons of an earlier release, which `METE_EARLIER` names.

use crate::compatibility::earlier_is_first_release;
use crate::support::{METE, Site, wait_for_file};

const SCRIPT: &str = "#!/bin/bash\n#BATCH --cpus 0.1 --out out\nhead -n 1 \"${BASH_SOURCE[0]}\"\n";

/// A cluster in which these daemons are of the earlier release.
fn cluster(earlier: &[&str]) -> Option<Site> {
    if std::env::var_os("METE_EARLIER").is_none() {
        mete_test_support::skip("METE_EARLIER names no earlier release");
        return None;
    }
    let mut site = Site::new();
    site.install_earlier(earlier);
    site.start_master();
    site.start_agent("n1", &["--share=1,1GiB"]);
    site.start_batch();
    std::fs::write(site.path("work/job.sh"), SCRIPT).expect("a script");
    Some(site)
}

fn running_job(site: &Site) -> String {
    let script = "touch ready; until [ -e go ]; do sleep 0.05; done";
    let job = site.sh("submit --cpus=0.1 --time=1h", script);
    wait_for_file(&site.path("work/ready"));
    job.done()
}

fn finishes_as_a_file(site: &Site, job: &str) {
    site.mete(&["batch", "wait", job]).done();
    let output = std::fs::read_to_string(site.path("work/out")).expect("the output");
    assert_eq!(output, "#!/bin/bash\n");
}

fn check_new_limit(site: &Site, job: &str) {
    site.mete(&["batch", "set", job, "--time=2h"]).done();
}

#[test]
fn stored_script_keeps_behavior() {
    let Some(mut site) = cluster(&["batch"]) else {
        return;
    };
    let script = "#!/usr/bin/env python3\n#BATCH --cpus 0.1 --out out\n\
                  try: import helper\nexcept ImportError: print('missing')\n";
    std::fs::write(site.path("work/job.py"), script).expect("a script");
    std::fs::write(site.path("work/helper.py"), "print('found')").expect("a module");
    let stored = site.mete(&["submit", "--hold", "job.py"]).done();
    site.install(METE);
    site.restart("batch");
    site.wait_for_batch();
    site.mete(&["batch", "release", &stored]).done();
    site.mete(&["batch", "wait", &stored]).done();
    let output = std::fs::read_to_string(site.path("work/out")).expect("the output");
    // Only the first release ran scripts with the working directory on Python's module path.
    let expected = if earlier_is_first_release() {
        "found\n"
    } else {
        "missing\n"
    };
    assert_eq!(output, expected);
}

#[test]
fn scripts_with_an_older_agent() {
    let Some(mut site) = cluster(&["n1", "batch"]) else {
        return;
    };
    let running = running_job(&site);
    site.install(METE);
    site.restart("batch");
    site.wait_for_batch();
    let waiting = site.mete(&["submit", "job.sh"]).done();
    finishes_as_a_file(&site, &waiting);
    check_new_limit(&site, &running);

    site.restart("n1");
    site.wait_for_agent("n1");
    // Its shim is still the old one.
    check_new_limit(&site, &running);
    std::fs::write(site.path("work/go"), "").expect("a file");
    site.mete(&["batch", "wait", &running]).done();
}

#[test]
fn scripts_with_an_older_master() {
    let Some(site) = cluster(&["master"]) else {
        return;
    };
    check_new_limit(&site, &running_job(&site));
    finishes_as_a_file(&site, &site.mete(&["submit", "job.sh"]).done());
}
