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

/// Submits a job that writes its PID and exits with `code` once `go.NAME` exists. After SIGTERM it
/// waits for the file `end`.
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

fn release(site: &Site, name: &str) {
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

/// Tasks from before and after a backup.
struct Fixture {
    site: Site,
    file: String,
    /// `web` and `long` run from before the backup to the end of the test.
    web: Process,
    long: (String, Process),
    /// Ends after the backup.
    between: String,
    /// Begins after the backup.
    after: (String, Process),
    /// The last revision that the old cluster reported.
    revision: u64,
}

/// Starts a service, a long job and a short job, and waits until the master sees all running.
fn start_workload() -> (Site, [String; 2], [Process; 2]) {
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

/// Takes a backup and checks that `inspect` reports the same metadata.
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
    again.refused(1, "ALREADY_EXISTS").stderr_has("--force");
    let inspected = site.json(&["admin", "snapshot", "inspect", &file]);
    let inspected = inspected.one();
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
        assert_eq!(inspected[field], saved[field], "{field}");
    }
    assert_eq!(
        (&inspected["nodes"], &inspected["frameworks"]),
        (&1.into(), &2.into())
    );
    assert_eq!(inspected["tasks"]["running"], 3, "{inspected}");
    file
}

impl Fixture {
    fn with_backup() -> Self {
        let (site, [long, between], [web, long_process]) = start_workload();
        let file = save(&site);
        // Changes after the backup: a job ends, a job starts, and a role is created.
        release(&site, "between");
        site.wait_for_job(&between, "state", "COMPLETED");
        let after = submit_and_wait(&site, "after", 0);
        let after_process = site.process("pid.after");
        site.mete(&["quota", "set", "forgotten"]).done();
        let refused = site.mete(&["admin", "snapshot", "restore", &file, "--state-dir", "x"]);
        refused.refused(6, "IN_USE").stderr_has("still answers");
        Self {
            revision: revision(&site),
            site,
            file,
            web,
            long: (long, long_process),
            between,
            after: (after, after_process),
        }
    }

    /// Destroys the master and its directory, and restores a new master at the same address.
    fn lose_and_restore(&mut self) {
        let site = &mut self.site;
        site.kill("master");
        std::fs::remove_dir_all(site.path("master")).expect("its directory");
        let directory = site.arg("restored");
        let restore = ["admin", "snapshot", "restore", &self.file, "--state-dir"];
        let restore = [&restore[..], &[&directory, "--hold=false"]].concat();
        let initialized = site.json(&restore);
        let initialized = initialized.one();
        assert_eq!(initialized["id"], 2, "a new master: {initialized}");
        assert_ne!(initialized["cluster_id"], initialized["from_cluster_id"]);
        site.mete(&restore).refused(1, "STATE_DIRECTORY");
        let address = site.address().to_owned();
        start_master(site, "m2", &directory, &address);
    }

    /// Waits for the agent and the frameworks to reconnect.
    fn wait_for_all(&mut self) {
        let site = &mut self.site;
        site.wait_for_node("n1", "ready");
        site.wait_for_batch();
        until("both frameworks to have begun anew", || {
            let log = ["batch", "web"].map(|name| site.daemon(name).log());
            let mut restored = log.iter().map(|log| log.contains("restored from a backup"));
            holds(restored.all(|found| found), || log.join("\n"))
        });
    }

    /// Revisions continue above the old cluster's, and changes after the backup are lost.
    fn check_lost_changes(&self) {
        let site = &self.site;
        assert!(revision(site) > self.revision, "revisions never go back");
        let old = self.revision.to_string();
        let since = site.mete(&["events", "--since", &old]);
        since.refused(1, "COMPACTED");
        assert!(site.find_job(&self.after.0).is_err(), "it is not known");
        let roles = site.json(&["quota", "tree"]);
        assert!(!roles.texts("path").contains(&"forgotten"), "{}", roles.0);
    }

    /// The run that the backup does not know is killed, and its job's number is not used again.
    fn check_unknown_run(&self) {
        let (site, (after, process)) = (&self.site, &self.after);
        std::fs::write(site.path("work/end"), "").expect("a file");
        until("the unknown run to end", || {
            holds(!is_alive(*process), String::new)
        });
        release(site, "after");
        assert_ne!(submit(site, "after", 0), *after);
    }

    /// Only the old cluster saw this job end, so its agent reports the end again.
    fn check_ended_job(&self) {
        let (site, between) = (&self.site, &self.between);
        site.wait_for_job(between, "state", "COMPLETED");
        let shown = site.json(&["batch", "show", between]);
        let element = &shown.one()["elements_list"][0];
        assert_eq!(element["attempt"], 1, "{element}");
    }

    /// Tasks that outlive the restore are not restarted, and report their own exit codes.
    fn check_adopted_tasks(&self) {
        let (site, (long, long_process)) = (&self.site, &self.long);
        assert!(
            is_alive(self.web) && is_alive(*long_process),
            "the same processes"
        );
        assert_eq!(site.process("pid.web"), self.web, "and no second one");
        until("the service to run as before", || {
            let tasks = site.json(&["task", "list", "--framework", "web", "--state", "running"]);
            holds(tasks.items().len() == 1, || tasks.0.to_string())
        });
        release(site, "long");
        let waited = site.mete(&["batch", "wait", long, "--timeout", "60s"]);
        assert_eq!(waited.code, 7, "{waited}");
        let pids = std::fs::read_to_string(site.path("work/pid.long")).expect("its file");
        assert_eq!(pids.lines().count(), 1, "it ran once: {pids}");
    }
}

#[test]
fn restore_adopts_running_tasks() {
    let mut fixture = Fixture::with_backup();
    fixture.lose_and_restore();
    fixture.wait_for_all();
    fixture.check_lost_changes();
    fixture.check_unknown_run();
    fixture.check_ended_job();
    fixture.check_adopted_tasks();
    let done = fixture.site.mete(&["run", "--cpus", "0.1", "--", "true"]);
    done.done();
    let address = fixture.site.address().to_owned();
    grow(&mut fixture.site, &address);
    assert!(is_alive(fixture.web), "the same process to the end");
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

/// Checks that a follower's backup reports its role and lag. Returns the file and the arguments.
fn save_from_follower(trio: &Trio, follower: u64, leader: u64) -> (String, Vec<String>) {
    trio.wait_until_caught_up(follower);
    let (file, address) = (trio.site.arg("backup"), &trio.listens[&follower]);
    let save = ["admin", "snapshot", "save", &file, "--master", address];
    // Without --local, the request goes to the leader.
    let from_leader = trio.site.json(&save);
    assert_eq!(from_leader.one()["master"], leader, "{}", from_leader.0);
    let local = [&save[..], &["--local", "--force"]].concat();
    let from_follower = trio.site.json(&local);
    let row = from_follower.one();
    assert_eq!(
        (&row["master"], &row["leads"]),
        (&follower.into(), &false.into())
    );
    assert!(row["leader_heard_ms"].is_u64(), "{row}");
    let output = trio.site.mete(&local).done();
    assert!(
        output.contains("is not the leader: it last heard from the leader"),
        "{output}"
    );
    let local = local.into_iter().map(str::to_owned).collect();
    (file, local)
}

#[test]
fn restore_from_follower_fences_old_masters() {
    let mut trio = Trio::start(false);
    trio.site.mete(&["quota", "set", "kept"]).done();
    let leader = trio.wait_for_leader();
    let follower = MASTERS.into_iter().find(|m| *m != leader).expect("another");
    let (file, local) = save_from_follower(&trio, follower, leader);
    let directory = trio.site.arg("restored");
    let restore = ["admin", "snapshot", "restore", &file, "--state-dir"];
    let restore = [&restore[..], &[&directory]].concat();
    // One surviving master is enough to block a restore.
    for master in MASTERS.into_iter().filter(|master| *master != follower) {
        trio.kill(master);
    }
    let refused = trio.site.mete(&restore);
    let refused = refused.refused(6, "IN_USE");
    refused.stderr_has(&format!("m{follower} of cluster"));
    // It can still take a backup without a leader.
    let local: Vec<&str> = local.iter().map(String::as_str).collect();
    trio.site.mete(&local).done();
    trio.kill(follower);
    let initialized = trio.site.json(&restore);
    let row = initialized.one();
    assert_eq!(row["id"], 4, "{row}");
    assert_eq!(row["from_cluster_id"], *trio.cluster, "{row}");
    let listen = trio.listens[&leader].clone();
    start_master(&mut trio.site, "m4", &directory, &listen);
    let list = trio.site.json(&["quota", "tree", "--master", &listen]);
    assert!(list.texts("path").contains(&"kept"), "{}", list.0);

    // An old master that restarts finds the new cluster at its peers' addresses, and exits.
    trio.restart(follower);
    let name = format!("m{follower}");
    until("the old master to end", || {
        let status = trio.site.daemon(&name).status();
        holds(status.is_some_and(|status| !status.success()), String::new)
    });
    let log = trio.site.daemon(&name).log();
    assert!(log.contains("MASTER_REMOVED"), "{log}");
    trio.site.daemon("m4").alive().expect("the new one goes on");
}

#[test]
fn empty_master_refuses_backup() {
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
    refused
        .refused(3, "NOT_FOUND")
        .stderr_has("has not received");
    assert!(!site.path("backup").exists());
}

#[test]
fn bad_files_are_refused_cleanly() {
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
        refused
            .refused(1, "FILE")
            .stderr_has("is not a regular file");
    }
    pipe(&site, &file);
}

/// A piped backup is valid too, and a saved file is readable only by its owner.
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
    let leftovers: Vec<_> = std::fs::read_dir(site.root())
        .expect("the site")
        .flatten()
        .filter(|entry| {
            Path::new(&entry.file_name())
                .extension()
                .is_some_and(|end| end == "new")
        })
        .collect();
    assert!(leftovers.is_empty(), "{leftovers:?}");
    use std::os::unix::fs::PermissionsExt;
    let mode = std::fs::metadata(file)
        .expect("the file")
        .permissions()
        .mode();
    assert_eq!(mode & 0o077, 0, "{mode:o}");
}
