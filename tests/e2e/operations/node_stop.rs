//! A shutdown of a node evicts its running jobs, and keeps the results of those that had ended.

use std::fs;

use mete_test_support::containers::{Containerd, IMAGE, Release};
use rustix::process::{Pid, Signal, kill_process};

use super::show;
use crate::support::reap::{alive_since, entries, processes_of};
use crate::support::{Site, holds, until, wait_for_file};

const SAVES: &str = "trap 'exit 0' TERM";

struct Node {
    /// Set if the jobs are containers.
    containerd: Option<Containerd>,
    site: Site,
}

impl Node {
    /// A node for processes, then one for containers.
    fn both() -> impl Iterator<Item = Self> {
        [false, true].into_iter().filter_map(|has_containers| {
            if !has_containers {
                return Some(Self {
                    containerd: None,
                    site: Site::cluster(),
                });
            }
            let mut site = Site::new();
            let containerd = Some(site.start_with_containers(Release::Packaged)?);
            Some(Self { containerd, site })
        })
    }

    /// Starts a job that exits with `code` once `go.NAME` exists.
    fn start(&self, name: &str, trap: &str, code: u8) -> String {
        let work = self.site.arg("work");
        let mut line = format!("submit --name {name} --cpus 0.1 --memory 64MiB");
        if self.containerd.is_some() {
            line += &format!(" --image {IMAGE} --mount {work}");
        }
        let script = format!(
            "cd {work}; {trap}; echo >> starts.{name}; \
             until [ -e go.{name} ]; do sleep 0.05 & wait; done; exit {code}"
        );
        let job = self.site.sh(&line, &script).done();
        wait_for_file(&self.site.path(&format!("work/starts.{name}")));
        until("the start to be reported", || {
            let shown = show(&self.site, &job);
            holds(!shown["elements_list"][0]["started"].is_null(), || {
                shown.to_string()
            })
        });
        job
    }

    fn release(&self, name: &str) {
        fs::write(self.site.path(&format!("work/go.{name}")), "").expect("a file");
    }

    /// The site's processes that have this text in their arguments.
    fn find(&self, text: &str) -> Vec<i32> {
        let mut pids = processes_of(self.site.root());
        pids.retain(|pid| {
            fs::read_to_string(format!("/proc/{pid}/cmdline")).is_ok_and(|it| it.contains(text))
        });
        assert!(!pids.is_empty(), "no process has {text}");
        pids
    }

    /// Waits until this many runs have an exit record on disk.
    fn wait_for_saved(&self, count: usize) {
        until("the exit records", || {
            let tasks = entries(&self.site.path("n1/tasks"));
            let saved = tasks.iter().filter(|it| it.join("exit").exists());
            holds(saved.count() == count, || format!("{tasks:?}"))
        });
    }

    /// Sends SIGTERM to a job, and only after its exit to the shims or the watchdog.
    fn terminate_job_first(&self, name: &str) {
        let supervisors = self.find("__shim");
        end(&self.find(&format!("go.{name}")), Signal::TERM);
        send(&supervisors, Signal::TERM);
    }

    fn reboot(&mut self) {
        let site = &mut self.site;
        mete_test_support::cleanup::unmount_below(&site.path("run"));
        fs::remove_dir_all(site.path("run")).expect("the run directory");
        if site.may_mount() {
            fs::write(site.path("boot"), "99999999-8888-4777-8666-555555555555\n").expect("a file");
            site.restart_under(
                "n1",
                "mount --bind \"$0\"/boot /proc/sys/kernel/random/boot_id",
            );
        } else {
            site.restart("n1");
        }
        site.wait_for_agent("n1");
    }

    fn finish(&self, job: &str, code: i32, starts: usize) {
        let (name, _) = job.split_once('-').expect("a job id");
        self.release(name);
        let waited = self.site.mete(&["batch", "wait", job]);
        assert_eq!(waited.code, code, "{waited}");
        let lines = fs::read(self.site.path(&format!("work/starts.{name}"))).expect("a file");
        let shown = show(&self.site, job).to_string();
        assert_eq!(lines.len(), starts, "{shown}");
        assert_eq!(shown.contains("EVICTED"), starts > 1, "{shown}");
    }
}

fn send(pids: &[i32], signal: Signal) {
    for pid in pids.iter().copied().filter_map(Pid::from_raw) {
        let _gone = kill_process(pid, signal);
    }
}

fn end(pids: &[i32], signal: Signal) {
    send(pids, signal);
    until("the processes to exit", || {
        let are_gone = pids
            .iter()
            .all(|pid| alive_since(pid.unsigned_abs()).is_none());
        holds(are_gone, || format!("{pids:?}"))
    });
}

#[test]
fn shutdown_evicts_jobs() {
    for mut node in Node::both() {
        let jobs = [
            node.start("first", SAVES, 0),
            node.start("second", "trap 'exit 1' TERM", 0),
        ];
        node.site.daemon("n1").stop();
        node.terminate_job_first("first");
        node.wait_for_saved(2);
        node.site.restart("n1");
        for job in jobs {
            node.finish(&job, 0, 2);
        }
    }
}

#[test]
fn running_agent_sees_eviction() {
    for node in Node::both() {
        let job = node.start("job", "trap 'exit 143' TERM", 0);
        node.terminate_job_first("job");
        node.finish(&job, 0, 2);
    }
}

#[test]
fn lone_sigterm_fails_job() {
    for node in Node::both() {
        let job = node.start("job", "trap 'exit 143' TERM", 0);
        end(&node.find("go.job"), Signal::TERM);
        node.finish(&job, 143, 1);
    }
}

#[test]
fn job_cannot_evict_itself() {
    let site = Site::cluster();
    // The shim reads the signal after its sender has exited.
    let script = "echo >> starts; [ $(wc -l < starts) = 1 ] || exit 0; trap '' TERM; \
                  kill -STOP $PPID; sh -c \"kill $PPID\"; kill -CONT $PPID; exit 3";
    let job = site.sh("submit --cpus 0.1", script).done();
    let waited = site.mete(&["batch", "wait", &job]);
    assert_eq!(waited.code, 3, "{waited}");
}

#[test]
fn ends_survive_reboot() {
    for mut node in Node::both() {
        let (good, bad) = (node.start("good", SAVES, 0), node.start("bad", SAVES, 3));
        let unfinished = [
            node.start("saves", SAVES, 0),
            node.start("slow", "trap '' TERM", 0),
        ];
        node.site.daemon("n1").stop();
        node.release("good");
        node.release("bad");
        node.wait_for_saved(2);
        node.terminate_job_first("saves");
        node.wait_for_saved(4);
        // The service manager's timeout.
        end(
            &[node.find("__shim"), node.find("go.slow")].concat(),
            Signal::KILL,
        );
        node.reboot();
        node.finish(&good, 0, 1);
        node.finish(&bad, 3, 1);
        for job in unfinished {
            node.finish(&job, 0, 2);
        }
    }
}
