//! The queue and the history of the release in `METE_EARLIER` open whole.

use super::cluster::{
    assert_complete, configure, keeping, read, restart, run, wait_for_large_store, wait_for_stored,
};
use super::database::Database;
use crate::support::{CLIENT, Site};

const HELD: usize = 8;

/// What both releases say about each job.
fn summary(site: &Site) -> Vec<String> {
    let fields = "job state user submitted started ended elements failed exit_code command";
    let jobs = site.json(&["batch", "list", "-A"]);
    let jobs = jobs.items().iter();
    jobs.map(|job| {
        fields
            .split(' ')
            .map(|it| format!("{} ", job[it]))
            .collect()
    })
    .collect()
}

#[test]
fn queue_opens_whole() {
    if std::env::var_os("METE_EARLIER").is_none() {
        return mete_test_support::skip("METE_EARLIER names no earlier release");
    }
    let (database, mut site) = (Database::sqlite(), Site::new());
    // Daemons without a prefix of their own follow the client.
    site.install_earlier(&[CLIENT]);
    // An earlier release that has a history database writes the file that this one then opens.
    let own_database = ["env".to_owned(), database.setting()];
    site.set_prefix("batch", [&own_database, site.machine(CLIENT)].concat());
    site.start_master();
    site.start_agent("n1", &["--share=1,1GiB"]);
    site.start_batch();

    run(&site, &["good"]);
    let bad = site.sh("submit --wait --name bad --array 0-1", "exit 3");
    assert_eq!(bad.code, 3, "{bad}");
    let large = "0123456789".repeat(6_000);
    let script = "#!/bin/sh\necho \"$OWN $LARGE\" > \"out.$OWN\"\n";
    std::fs::write(site.path("work/job.sh"), script).expect("a script");
    let submit = |site: &Site, own: usize, flags: &str| {
        let line = format!("submit --name wait --env LARGE={large} --env OWN={own} {flags} job.sh");
        site.cli(&line).done()
    };
    let mut waiting: Vec<String> = (0..HELD).map(|own| submit(&site, own, "--hold")).collect();
    let dependency = format!(
        "--dependency afterok:good-1,afternotok:bad-2,afterok:{}",
        waiting[0]
    );
    waiting.push(submit(&site, HELD, &dependency));

    site.set_prefix(CLIENT, Vec::new());
    let before = summary(&site);
    site.restart("master");
    site.wait_for_master();
    site.restart("n1");
    site.wait_for_agent("n1");
    configure(&mut site, "batch", &keeping(100, &database));
    restart(&mut site);
    assert_eq!(summary(&site), before);
    database.wait_for(&["good", "bad"]);

    // Records of both releases are then in one store.
    wait_for_large_store(&site);
    waiting.push(submit(&site, HELD + 1, &dependency));
    configure(&mut site, "batch", &keeping(0, &database));
    restart(&mut site);
    let (release, wait) = (waiting[..HELD].join(" "), waiting.join(" "));
    site.cli(&format!("batch release {release}")).done();
    site.cli(&format!("batch wait {wait}")).done();
    for own in 0..waiting.len() {
        assert!(
            read(&site, &format!("out.{own}")) == format!("{own} {large}\n"),
            "job {own}"
        );
    }
    wait_for_stored(&site, &[]);
    assert_complete(
        &site,
        &[&["good", "bad", "bad"][..], &["wait"; HELD + 2]].concat(),
    );
    assert_eq!(site.cli("batch wait bad-2").code, 3);
}
