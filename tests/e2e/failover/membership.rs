//! Raft membership: replacing lost or corrupted masters, rejecting masters of another cluster, and
//! refusing changes that would lose the quorum.

use std::collections::BTreeSet;

use super::Writes;
use crate::support::trio::{MASTERS, Trio};
use crate::support::{free_port, holds, until};

fn members(trio: &Trio) -> Vec<(u64, bool)> {
    let list = trio.site.json(&["admin", "member", "list"]);
    let rows = list.items().iter();
    rows.map(|row| {
        let voter = row["voter"].as_bool().expect("a vote or none");
        (row["id"].as_u64().expect("a number"), voter)
    })
    .collect()
}

#[test]
fn wiped_master_rejoins_with_new_id() {
    let mut trio = Trio::start(false);
    let mut writes = Writes::default();
    writes.add(&trio);
    let leader = trio.wait_for_leader();
    let lost = MASTERS.into_iter().find(|m| *m != leader).expect("another");
    let (name, address) = (format!("m{lost}"), trio.advertised[&lost].clone());
    trio.kill(lost);
    std::fs::remove_dir_all(trio.site.path(&name)).expect("its directory");
    writes.add(&trio);
    let state = trio.site.arg(&name);
    let join = |trio: &Trio, more: &[&str]| {
        let peer = trio.advertised[&trio.wait_for_leader()].clone();
        let flags = ["master", "init", "--state-dir", &state, "--join", &peer];
        let flags = [&flags[..], &["--advertise", &address], more].concat();
        trio.site.mete(&flags)
    };
    // It must not reuse its old id, having lost its votes and log.
    let refused = join(&trio, &[]);
    refused
        .refused(6, "IN_USE")
        .stderr_has(&format!("--replaces {name}"));
    assert!(!trio.site.path(&name).exists() || members(&trio).len() == 3);
    join(&trio, &["--replaces", &name]).done();
    trio.restart(lost);
    until("the new one to have the vote of the old one", || {
        let members = members(&trio);
        let wanted: BTreeSet<(u64, bool)> = MASTERS
            .into_iter()
            .filter(|m| *m != lost)
            .chain([4])
            .map(|m| (m, true))
            .collect();
        let actual: BTreeSet<(u64, bool)> = members.iter().copied().collect();
        holds(actual == wanted, || format!("{members:?}"))
    });
    // Its vote counts: the two remaining masters have a quorum without the old leader.
    trio.kill(leader);
    writes.add(&trio);
    trio.restart(leader);
    trio.wait_until_caught_up(leader);
    writes.check(&trio);
}

/// Waits until the cluster has recorded the identity of each master's state directory.
fn wait_for_directory_ids(trio: &Trio) {
    let file = trio.site.arg("births");
    until("the births of all masters", || {
        let save = ["admin", "snapshot", "save", &file, "--force"];
        trio.site.mete(&save).done();
        let backup = mete_broker::backup::read(std::path::Path::new(&file));
        let state = backup.expect("a whole backup").state;
        let unknown = state.masters().filter(|master| master.store_id == 0);
        let unknown: Vec<u64> = unknown.map(|master| master.node).collect();
        holds(unknown.is_empty(), || format!("{unknown:?}"))
    });
}

#[test]
fn wiped_master_cannot_reuse_id() {
    let mut trio = Trio::start(false);
    let mut writes = Writes::default();
    writes.add(&trio);
    wait_for_directory_ids(&trio);
    let leader = trio.wait_for_leader();
    let lost = MASTERS.into_iter().find(|m| *m != leader).expect("another");
    let (name, node) = (format!("m{lost}"), lost.to_string());
    let (state, all) = (trio.site.arg(&name), trio.site.address().to_owned());
    let again = |trio: &mut Trio, how: &[&str]| {
        trio.kill(lost);
        std::fs::remove_dir_all(trio.site.path(&name)).expect("its directory");
        let cluster = trio.cluster.clone();
        let init = ["master", "init", "--state-dir", &state, "--node", &node];
        let init = [&init[..], &["--cluster", &cluster], how].concat();
        trio.site.mete(&init).done();
        trio.restart(lost);
        let log = trio.site.daemon(&name).exits(1);
        assert!(log.contains("error[MASTER_REMOVED]"), "{log}");
        let next = format!("--replaces {name}");
        assert!(log.contains(&next), "it says how to come back: {log}");
    };
    // Both as an initial member and as an added one.
    again(&mut trio, &["--masters", &all]);
    writes.add(&trio);
    again(&mut trio, &[]);
    // The other two keep working, and it joins as a replacement.
    writes.add(&trio);
    std::fs::remove_dir_all(trio.site.path(&name)).expect("its directory");
    let (peer, address) = (
        trio.advertised[&leader].clone(),
        trio.advertised[&lost].clone(),
    );
    let join = ["master", "init", "--state-dir", &state, "--join", &peer];
    let more = ["--advertise", &address, "--replaces", &name];
    trio.site.mete(&[&join[..], &more].concat()).done();
    trio.restart(lost);
    until("the new one to have the vote of the old one", || {
        let members = members(&trio);
        let voters = members.iter().filter(|(_, voter)| *voter);
        let voters: BTreeSet<u64> = voters.map(|(node, _)| *node).collect();
        let is_replaced = voters.len() == 3 && voters.contains(&4) && !voters.contains(&lost);
        holds(is_replaced, || format!("{members:?}"))
    });
    writes.check(&trio);
}

/// The largest file of a master's store.
fn largest(folder: &std::path::Path) -> std::path::PathBuf {
    let mut files = Vec::new();
    let mut folders = vec![folder.to_owned()];
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(&folder).expect("a folder").flatten() {
            let (path, meta) = (entry.path(), entry.metadata().expect("facts"));
            if meta.is_dir() {
                folders.push(path);
            } else if path.file_name().is_some_and(|name| name != "RESERVE") {
                files.push((meta.len(), path));
            }
        }
    }
    files.into_iter().max().expect("a file").1
}

#[test]
fn damaged_store_suggests_replacement() {
    let mut trio = Trio::start(false);
    let mut writes = Writes::default();
    for _ in 0..20 {
        writes.add(&trio);
    }
    let leader = trio.wait_for_leader();
    let victim = MASTERS.into_iter().find(|m| *m != leader).expect("another");
    trio.wait_until_caught_up(victim);
    trio.kill(victim);
    let file = largest(&trio.site.path(&format!("m{victim}")));
    let mut bytes = std::fs::read(&file).expect("the file");
    // Invert every nonzero byte, so that no length or marker is valid.
    for byte in bytes.iter_mut().filter(|byte| **byte != 0) {
        *byte = !*byte;
    }
    std::fs::write(&file, &bytes).expect("the file");
    trio.restart(victim);
    let name = format!("m{victim}");
    let log = trio.site.daemon(&name).exits(1);
    assert!(log.contains("error[STORE_DAMAGED]"), "{log}");
    assert!(
        log.contains("--replaces"),
        "it says how to come back: {log}"
    );
    assert!(!log.contains("panicked"), "{log}");
    writes.add(&trio);
    writes.check(&trio);
}

#[test]
fn invalid_directories_and_addresses_are_refused() {
    let trio = Trio::init(false);
    let all = trio.site.address().to_owned();
    let (m1, junk) = (trio.site.arg("m1"), trio.site.arg("junk"));
    std::fs::create_dir(trio.site.path("junk")).expect("a folder");
    std::fs::write(trio.site.path("junk/file"), "mine").expect("a file");

    let init = ["master", "init", "--masters", &all, "--node", "1"];
    let init = |directory: &str| {
        trio.site
            .mete(&[&init[..], &["--state-dir", directory]].concat())
    };
    init(&m1).refused(1, "STATE_DIRECTORY");
    init(&junk).refused(1, "STATE_DIRECTORY").stderr_has("file");
    let line = format!("master start --state-dir {junk} --listen 127.0.0.1:0");
    trio.site
        .cli(&line)
        .refused(1, "STATE_DIRECTORY")
        .stderr_has("file");
    let twice = format!("{},{}", trio.advertised[&1], trio.advertised[&1]);
    let line = format!("master init --state-dir x --masters {twice} --node 1");
    trio.site.cli(&line).refused(2, "USAGE");
    let line = format!("master init --state-dir x --masters {all} --node 4");
    trio.site.cli(&line).refused(2, "USAGE");
}

#[test]
fn foreign_and_duplicate_masters_are_refused() {
    let mut trio = Trio::init(false);
    let all = trio.site.address().to_owned();
    let cluster = trio.cluster.clone();
    let (m1, m3) = (trio.site.arg("m1"), trio.site.arg("m3"));
    // A master of another cluster is rejected by its peers, and logs why.
    std::fs::remove_dir_all(trio.site.path("m3")).expect("its directory");
    let other = "00000000-0000-4000-8000-000000000001";
    let init = format!("master init --state-dir {m3} --masters {all} --node 3 --cluster");
    trio.site.cli(&format!("{init} {other}")).done();
    for master in MASTERS {
        trio.start_master(master);
    }
    trio.wait_for_leader();
    until("the stranger to say that it is one", || {
        let log = trio.site.daemon("m3").alive()?;
        holds(log.contains(other) && log.contains(&cluster), || log)
    });
    trio.kill(3);
    std::fs::remove_dir_all(trio.site.path("m3")).expect("its directory");
    trio.site.cli(&format!("{init} {cluster}")).done();

    let taken = &trio.listens[&1];
    let line = format!("master start --state-dir {m3} --listen {taken}");
    trio.site.cli(&line).refused(1, "ADDRESS_IN_USE");
    let line = format!("master start --state-dir {m1} --listen 127.0.0.1:0");
    trio.site.cli(&line).refused(1, "STATE_LOCKED");
}

#[test]
fn changes_cannot_lose_quorum() {
    let mut trio = Trio::init(false);
    for master in [1, 2] {
        trio.start_master(master);
    }
    // m3 is down, so it cannot lead and neither of the others can be removed.
    let admin = |args: &[&str]| trio.site.mete(&[&["admin"], args].concat());
    let leader = format!("m{}", trio.wait_for_leader());
    admin(&["raft", "transfer", "--to", "m3"])
        .refused(1, "BUSY")
        .stderr_has("master 3");
    admin(&["raft", "transfer", "--to", "m7"]).refused(3, "NOT_FOUND");
    admin(&["member", "rm", &leader, "--yes"])
        .refused(1, "QUORUM_LOSS")
        .stderr_has("silent: 3");
    admin(&["member", "rm", "m7", "--yes"]).refused(3, "NOT_FOUND");
    admin(&["member", "promote", "m7"]).refused(3, "NOT_FOUND");
    admin(&["member", "add", &trio.advertised[&1]])
        .refused(6, "IN_USE")
        .stderr_has("--replaces m1");
    // Adding a master again before it has started returns the same id.
    let fourth = format!("127.0.0.1:{}", free_port());
    let add = || trio.site.json(&["admin", "member", "add", &fourth]);
    assert_eq!(add().one()["id"], 4);
    assert_eq!(add().one()["id"], 4);
    assert!(members(&trio).iter().any(|(id, voter)| *id == 4 && !voter));
    admin(&["member", "rm", "m4", "--yes"]).done();
    until("it to be gone", || {
        let members = members(&trio);
        holds(members.len() == 3, || format!("{members:?}"))
    });
    down_to_one(&trio, &leader);
}

#[test]
fn new_leader_decides_pending_changes() {
    let mut trio = Trio::start(false);
    // Both remaining masters are needed, and the dead one cannot lead.
    type Call = fn(&Trio, u64, u64) -> Result<(), tonic::Status>;
    let calls: [(Call, &str); 2] = [
        (
            |trio, follower, _| trio.remove(follower, follower),
            "silent: ",
        ),
        (
            |trio, follower, dead| trio.transfer(follower, dead),
            "does not answer",
        ),
    ];
    for (call, why) in calls {
        let (dead, answers) = trio.call_during_election(call);
        let errors = answers.into_iter().map(|answer| {
            let refused = answer.expect_err("it is refused");
            refused.message().to_owned()
        });
        let errors: Vec<String> = errors.collect();
        let matching = errors.iter().filter(|errors| errors.contains(why));
        assert_eq!(
            matching.count(),
            1,
            "by the one that leads then: {errors:?}"
        );
        trio.restart(dead);
        trio.wait_until_caught_up(dead);
        assert!(members(&trio).iter().all(|(_, voter)| *voter));
    }
}

/// Removes all masters but the leader, which cannot be removed.
fn down_to_one(trio: &Trio, leader: &str) {
    let admin = |args: &[&str]| trio.site.mete(&[&["admin"], args].concat());
    admin(&["member", "rm", "m3", "--yes"]).done();
    until("two to be left", || {
        let members = members(trio);
        holds(members.len() == 2, || format!("{members:?}"))
    });
    let follower = if leader == "m1" { "m2" } else { "m1" };
    admin(&["member", "rm", follower, "--yes"]).done();
    until("one to be left", || {
        let members = members(trio);
        holds(members.len() == 1, || format!("{members:?}"))
    });
    admin(&["member", "rm", leader, "--yes"]).refused(1, "QUORUM_LOSS");
    admin(&["raft", "transfer"]).refused(1, "QUORUM_LOSS");
    trio.site.mete(&["quota", "set", "alone"]).done();
}
