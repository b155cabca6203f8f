//! Backup and restore: after all masters and their directories are lost, a cluster restored from a
//! backup adopts the tasks that still run.

use std::collections::BTreeSet;
use std::path::Path;

use crate::support::reap::alive_since;
use crate::support::trio::{MASTERS, Trio};
use crate::support::{Site, free_port, holds, until};

fn is_alive((pid, since): (u32, u64)) -> bool {
    alive_since(pid) == Some(since)
}

/// A job whose process names itself and ends with this code once it is told to by a file. Told by a
/// signal it waits for another file.
fn submit(site: &Site, name: &str, code: u8) -> String {
    let script = format!(
        "trap 'while [ ! -e end ]; do sleep 0.05; done; exit 1' TERM; echo $$ >> pid.{name}; \
         while [ ! -e go.{name} ]; do sleep 0.05; done; exit {code}"
    );
    let flags = ["submit", "--name", name, "--cpus", "0.1", "--retries", "0"];
    let job = site.mete(&[&flags[..], &["--", "sh", "-c", &script]].concat());
    job.done()
}

fn submit_and_wait(site: &Site, name: &str, code: u8) -> String {
    let job = submit(site, name, code);
    site.wait_for_job(&job, "state", "RUNNING");
    job
}

fn let_go(site: &Site, name: &str) {
    std::fs::write(site.path("work").join(format!("go.{name}")), "").expect("a file");
}

fn revision(site: &Site) -> u64 {
    let list = site.json(&["node", "list"]);
    list.0["revision"].as_u64().expect("a revision")
}

/// Starts a master on a directory, and waits until it leads or follows.
fn start_master(site: &mut Site, name: &str, directory: &str, listen: &str) {
    let flags = ["master", "start", "--state-dir", directory];
    site.spawn(name, &[&flags[..], &["--listen", listen]].concat());
    site.wait_for_log(name, "master listens on");
}

type Process = (u32, u64);

/// What runs when the backup is taken, and what the backup knows nothing of.
struct Fixture {
    site: Site,
    file: String,
    /// Run from before the backup to the end.
    web: Process,
    long: (String, Process),
    /// Ends after the backup.
    between: String,
    /// Begins after the backup.
    after: (String, Process),
    /// The last revision that the old cluster has told.
    revision: u64,
}

/// A service, a job that goes on and one that ends soon; all known to run.
fn begin() -> (Site, [String; 2], [Process; 2]) {
    let mut site = Site::cluster();
    let work = site.arg("work");
    let script = format!("cd {work}; echo $$ > pid.web; exec sleep 10000");
    let flags = ["service", "start", "--name", "web", "--count", "1"];
    let rest = ["--cpus", "0.1", "--", "sh", "-c", &script];
    site.spawn("web", &[&flags[..], &rest].concat());
    let long = submit_and_wait(&site, "long", 7);
    let between = submit_and_wait(&site, "between", 0);
    let processes = [site.process("pid.web"), site.process("pid.long")];
    until("the master to know that all run", || {
        let tasks = site.json(&["task", "list", "--state", "running"]);
        holds(tasks.items().len() == 3, || tasks.0.to_string())
    });
    (site, [long, between], processes)
}

/// Takes a backup, which says the same of itself when it is looked at.
fn save(site: &Site) -> String {
    let file = site.arg("backup");
    let saved = site.json(&["admin", "snapshot", "save", &file]);
    let saved = saved.one();
    assert_eq!(
        (&saved["leads"], &saved["master"]),
        (&true.into(), &1.into())
    );
    let size = std::fs::metadata(&file).expect("the file").len();
    assert_eq!(saved["bytes"], size, "{saved}");
    let again = site.mete(&["admin", "snapshot", "save", &file]);
    again.refused(1, "ALREADY_EXISTS").says("--force");
    let seen = site.json(&["admin", "snapshot", "inspect", &file]);
    let seen = seen.one();
    let same = [
        "cluster_id",
        "index",
        "term",
        "bytes",
        "checksum",
        "digest",
        "taken",
    ];
    for field in same {
        assert_eq!(seen[field], saved[field], "{field}");
    }
    assert_eq!(
        (&seen["nodes"], &seen["frameworks"]),
        (&1.into(), &2.into())
    );
    assert_eq!(seen["tasks"]["running"], 3, "{seen}");
    file
}

impl Fixture {
    fn until_the_loss() -> Self {
        let (site, [long, between], [web, of_long]) = begin();
        let file = save(&site);
        // What the backup knows nothing of: a job that ends, one that begins, a role.
        let_go(&site, "between");
        site.wait_for_job(&between, "state", "COMPLETED");
        let after = submit_and_wait(&site, "after", 0);
        let of_after = site.process("pid.after");
        site.mete(&["quota", "set", "forgotten"]).done();
        let refused = site.mete(&["admin", "snapshot", "restore", &file, "--state-dir", "x"]);
        refused.refused(6, "IN_USE").says("still answers");
        Self {
            revision: revision(&site),
            site,
            file,
            web,
            long: (long, of_long),
            between,
            after: (after, of_after),
        }
    }

    /// The master dies, its directory is gone; another one begins with the backup at its address.
    fn lose_and_restore(&mut self) {
        let site = &mut self.site;
        site.kill("master");
        std::fs::remove_dir_all(site.path("master")).expect("its directory");
        let directory = site.arg("restored");
        let restore = ["admin", "snapshot", "restore", &self.file, "--state-dir"];
        let restore = [&restore[..], &[&directory]].concat();
        let founded = site.json(&restore);
        let founded = founded.one();
        assert_eq!(founded["id"], 2, "a new master: {founded}");
        assert_ne!(founded["cluster_id"], founded["from_cluster_id"]);
        site.mete(&restore).refused(1, "STATE_DIRECTORY");
        let address = site.address().to_owned();
        start_master(site, "m2", &directory, &address);
    }

    /// Agent and frameworks come back by themselves.
    fn wait_for_all(&mut self) {
        let site = &mut self.site;
        site.wait_for_node("n1", "ready");
        site.wait_for_batch();
        until("both frameworks to have begun anew", || {
            let said = ["batch", "web"].map(|name| site.daemon(name).said());
            let mut said_so = said
                .iter()
                .map(|said| said.contains("restored from a backup"));
            holds(said_so.all(|anew| anew), || said.join("\n"))
        });
    }

    /// Revisions go on above all that were told, and what came after the backup is not known.
    fn check_what_is_forgotten(&self) {
        let site = &self.site;
        assert!(revision(site) > self.revision, "revisions never go back");
        let old = self.revision.to_string();
        let since = site.mete(&["events", "--since", &old]);
        since.refused(1, "COMPACTED");
        assert!(site.find_job(&self.after.0).is_err(), "it is not known");
        let roles = site.json(&["quota", "tree"]);
        assert!(!roles.texts("path").contains(&"forgotten"), "{}", roles.0);
    }

    /// The run that nobody knows is being ended; its name is free and is given again at once.
    fn give_the_name_again(&self) {
        let (site, (after, of_first)) = (&self.site, &self.after);
        std::fs::remove_file(site.path("work/pid.after")).expect("its file");
        assert_eq!(submit(site, "after", 3), *after, "the same name");
        until("the second one to be launched", || {
            let tasks = site.json(&["task", "list", "--framework", "batch"]);
            tasks.find("task", after).map(drop)
        });
        assert!(is_alive(*of_first), "the first one is still on its way out");
        std::fs::write(site.path("work/end"), "").expect("a file");
        let of_second = site.process("pid.after");
        assert!(!is_alive(*of_first), "one after the other");
        assert_ne!(of_second, *of_first);
        let_go(site, "after");
        let waited = site.mete(&["batch", "wait", after, "--timeout", "60s"]);
        assert_eq!(waited.code, 3, "{waited}");
    }

    /// Its end went to the cluster of before, which nobody remembers: the run is lost, and batch
    /// runs a lost element again.
    fn check_what_ended_between(&self) {
        let (site, between) = (&self.site, &self.between);
        site.wait_for_job(between, "state", "COMPLETED");
        let shown = site.json(&["batch", "show", between]);
        let element = &shown.one()["elements_list"][0];
        assert_eq!(element["attempt"], 2, "{element}");
        let events = site.json(&["events", "--since", "1h"]);
        let lost = events.items().iter().find(|event| {
            let of_it = event["object"] == format!("batch/{between}#1");
            of_it && event["kind"] == "task_ended"
        });
        let told = lost.map(|event| event["message"].to_string());
        let told = told.unwrap_or_else(|| panic!("{}", events.0));
        assert!(told.contains("NOT_ON_NODE"), "{told}");
    }

    /// What ran at the backup and runs on was never started anew, and ends with its own code.
    fn check_what_runs_on(&self) {
        let (site, (long, of_long)) = (&self.site, &self.long);
        assert!(
            is_alive(self.web) && is_alive(*of_long),
            "the same processes"
        );
        assert_eq!(site.process("pid.web"), self.web, "and no second one");
        until("the service to run as before", || {
            let tasks = site.json(&["task", "list", "--framework", "web", "--state", "running"]);
            holds(tasks.items().len() == 1, || tasks.0.to_string())
        });
        let_go(site, "long");
        let waited = site.mete(&["batch", "wait", long, "--timeout", "60s"]);
        assert_eq!(waited.code, 7, "{waited}");
        let pids = std::fs::read_to_string(site.path("work/pid.long")).expect("its file");
        assert_eq!(pids.lines().count(), 1, "it ran once: {pids}");
    }
}

#[test]
fn a_restored_cluster_takes_over_the_running_tasks() {
    let mut story = Fixture::until_the_loss();
    story.lose_and_restore();
    story.wait_for_all();
    story.check_what_is_forgotten();
    story.give_the_name_again();
    story.check_what_ended_between();
    story.check_what_runs_on();
    let done = story.site.mete(&["run", "--cpus", "0.1", "--", "true"]);
    done.done();
    let address = story.site.address().to_owned();
    grow(&mut story.site, &address);
    assert!(is_alive(story.web), "the same process to the end");
}

/// Two more masters join, and the cluster can lose one.
fn grow(site: &mut Site, address: &str) {
    for name in ["m3", "m4"] {
        let (directory, listen) = (site.arg(name), format!("127.0.0.1:{}", free_port()));
        let init = format!("master init --state-dir {directory} --join {address}");
        site.cli(&format!("{init} --advertise {listen}")).done();
        start_master(site, name, &directory, &listen);
    }
    until("three voters", || {
        let list = site.json(&["admin", "member", "list"]);
        let voters: BTreeSet<&str> = list
            .items()
            .iter()
            .filter(|row| row["voter"] == true)
            .filter_map(|row| row["name"].as_str())
            .collect();
        holds(voters == BTreeSet::from(["m2", "m3", "m4"]), || {
            list.0.to_string()
        })
    });
}

/// A backup from one that follows says so, and how it stands; gives its file, and how it was asked.
fn save_of_a_follower(trio: &Trio, follower: u64, leader: u64) -> (String, Vec<String>) {
    trio.wait_until_caught_up(follower);
    let (file, at) = (trio.site.arg("backup"), &trio.listens[&follower]);
    let save = ["admin", "snapshot", "save", &file, "--master", at];
    // Without --local it is sent on to the leader.
    let of_leader = trio.site.json(&save);
    assert_eq!(of_leader.one()["master"], leader, "{}", of_leader.0);
    let local = [&save[..], &["--local", "--force"]].concat();
    let of_follower = trio.site.json(&local);
    let row = of_follower.one();
    assert_eq!(
        (&row["master"], &row["leads"]),
        (&follower.into(), &false.into())
    );
    assert!(row["leader_heard_ms"].is_u64(), "{row}");
    let said = trio.site.mete(&local).done();
    assert!(
        said.contains("is not the leader: it last heard from the leader"),
        "{said}"
    );
    let local = local.into_iter().map(str::to_owned).collect();
    (file, local)
}

#[test]
fn a_backup_of_a_follower_says_its_lag_and_old_masters_do_not_live_on_beside_what_it_begins() {
    let mut trio = Trio::start(false);
    trio.site.mete(&["quota", "set", "kept"]).done();
    let leader = trio.wait_for_leader();
    let follower = MASTERS.into_iter().find(|m| *m != leader).expect("another");
    let (file, local) = save_of_a_follower(&trio, follower, leader);
    let directory = trio.site.arg("restored");
    let restore = ["admin", "snapshot", "restore", &file, "--state-dir"];
    let restore = [&restore[..], &[&directory]].concat();
    // One that is left of three is enough to be asked what the operator means.
    for master in MASTERS.into_iter().filter(|master| *master != follower) {
        trio.kill(master);
    }
    let refused = trio.site.mete(&restore);
    let refused = refused.refused(6, "IN_USE");
    refused.says(&format!("m{follower} of cluster"));
    // But it gives its backup without a leader.
    let local: Vec<&str> = local.iter().map(String::as_str).collect();
    trio.site.mete(&local).done();
    trio.kill(follower);
    let founded = trio.site.json(&restore);
    let row = founded.one();
    assert_eq!(row["id"], 4, "{row}");
    assert_eq!(row["from_cluster_id"], *trio.cluster, "{row}");
    let listen = trio.listens[&leader].clone();
    start_master(&mut trio.site, "m4", &directory, &listen);
    let list = trio.site.json(&["quota", "tree", "--master", &listen]);
    assert!(list.texts("path").contains(&"kept"), "{}", list.0);

    // An old one that wakes up finds the new cluster where the others were, and ends.
    trio.restart(follower);
    let name = format!("m{follower}");
    until("the old master to end", || {
        let status = trio.site.daemon(&name).status();
        holds(status.is_some_and(|status| !status.success()), String::new)
    });
    let said = trio.site.daemon(&name).said();
    assert!(said.contains("MASTER_REMOVED"), "{said}");
    trio.site.daemon("m4").alive().expect("the new one goes on");
}

#[test]
fn a_master_that_has_received_nothing_gives_no_backup_of_nothing() {
    let mut site = Site::new();
    let (directory, listen) = (site.arg("m2"), format!("127.0.0.1:{}", free_port()));
    let cluster = "00000000-0000-4000-8000-000000000001";
    let flags = ["master", "init", "--state-dir", &directory, "--node", "2"];
    site.mete(&[&flags[..], &["--cluster", cluster]].concat())
        .done();
    start_master(&mut site, "m2", &directory, &listen);
    let file = site.arg("backup");
    let save = ["admin", "snapshot", "save", &file, "--local", "--master"];
    let refused = site.mete(&[&save[..], &[&listen]].concat());
    refused.refused(3, "NOT_FOUND").says("has not received");
    assert!(!site.path("backup").exists());
}

#[test]
fn files_that_are_no_good_are_refused_with_a_code_and_nothing_is_left_behind() {
    let site = Site::with_master();
    let file = site.arg("backup");
    site.mete(&["admin", "snapshot", "save", &file]).done();
    let good = std::fs::read(&file).expect("the file");
    let inspect = |bytes: &[u8]| {
        let bad = site.path("bad");
        std::fs::write(&bad, bytes).expect("a file");
        let (bad, nothing) = (site.arg("bad"), site.arg("nothing"));
        let restore = format!("admin snapshot restore {bad} --state-dir {nothing}");
        let answers = [
            site.mete(&["admin", "snapshot", "inspect", &bad]),
            site.cli(&restore),
        ];
        assert!(
            !site.path("nothing").exists(),
            "nothing is made of a bad file"
        );
        answers
    };
    let mut flipped = good.clone();
    let middle = flipped.len() / 2;
    flipped[middle] ^= 1;
    for damaged in [&good[..good.len() - 3], &good[..40], &flipped] {
        for answer in inspect(damaged) {
            answer.refused(1, "SNAPSHOT_DAMAGED");
        }
    }
    let mut newer = good.clone();
    newer[8] += 1;
    for foreign in [&b"not a backup"[..], &[], &newer] {
        for answer in inspect(foreign) {
            answer.refused(1, "SNAPSHOT_FOREIGN");
        }
    }
    let missing = site.mete(&["admin", "snapshot", "inspect", "/nowhere"]);
    missing.refused(1, "FILE");
    let nowhere = site.mete(&["admin", "snapshot", "save", "/nowhere/backup"]);
    nowhere.refused(1, "FILE");
    for no_file in ["/dev/null", &site.arg("master")] {
        let refused = site.mete(&["admin", "snapshot", "save", no_file, "--force"]);
        refused.refused(1, "FILE").says("is not a regular file");
    }
    pipe(&site, &file);
}

/// Through a pipe it is the same file; nobody else may read the one that was written.
fn pipe(site: &Site, file: &str) {
    let script = format!(
        "{} admin snapshot save - > {}",
        crate::support::METE,
        site.arg("piped")
    );
    let mut piping = crate::support::daemon::program(site, "sh");
    let piped = piping.args(["-c", &script]).output().expect("a shell");
    assert!(piped.status.success(), "{piped:?}");
    site.mete(&["admin", "snapshot", "inspect", &site.arg("piped")])
        .done();
    let left: Vec<_> = std::fs::read_dir(site.root())
        .expect("the site")
        .flatten()
        .filter(|entry| {
            Path::new(&entry.file_name())
                .extension()
                .is_some_and(|end| end == "new")
        })
        .collect();
    assert!(left.is_empty(), "{left:?}");
    use std::os::unix::fs::PermissionsExt;
    let mode = std::fs::metadata(file)
        .expect("the file")
        .permissions()
        .mode();
    assert_eq!(mode & 0o077, 0, "{mode:o}");
}
