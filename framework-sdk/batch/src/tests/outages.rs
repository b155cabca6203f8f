//! Starts that used to work and fail everywhere cost no job, and a job's own mistake costs no other.

use mete_sdk::model::task::ExecFailure;

use super::failed_starts::{nodes, not_started};
use super::*;

/// Three idle nodes, on which a job of ada has run in `/home/ada/a`.
struct Cluster {
    queue: Queue,
    now: Timestamp,
    launches: usize,
}

fn job(user: &str, directory: &str, array: &str) -> wire::JobSpec {
    wire::JobSpec {
        user: user.to_owned(),
        working_directory: directory.to_owned(),
        shape: cpu_shape(100),
        ..spec(array, 0)
    }
}

fn usual(array: &str) -> wire::JobSpec {
    job("ada", "/home/ada/a", array)
}

impl Cluster {
    fn new() -> Self {
        let mut cluster = Self {
            queue: Queue::new(),
            now: NOW,
            launches: 0,
        };
        cluster.queue.set_nodes(nodes("abc"));
        cluster.submit(usual(""));
        cluster.run(1, |_, _| None);
        cluster.pass(1);
        cluster
    }

    fn pass(&mut self, seconds: u64) {
        self.now = Timestamp(self.now.0 + seconds * 1000);
    }

    fn submit(&mut self, spec: wire::JobSpec) -> String {
        let submitted = self.queue.submit(spec, String::new(), self.now);
        submitted.expect("a job").name
    }

    /// Submits jobs, which then wait for a minute.
    fn enqueue(&mut self, specs: impl IntoIterator<Item = wire::JobSpec>) -> Vec<String> {
        let names = specs.into_iter().map(|it| self.submit(it)).collect();
        self.pass(60);
        names
    }

    /// Each second, offers every job one slot on each node. `fault` says why a start fails there.
    fn run(&mut self, seconds: u64, fault: impl Fn(&wire::JobSpec, char) -> Option<ExecFailure>) {
        for _ in 0..seconds {
            self.pass(1);
            let open = self.queue.jobs().filter(|it| !it.is_over());
            for (name, spec) in Vec::from_iter(open.map(|it| (it.name.clone(), it.spec.clone()))) {
                for node in "abc".chars() {
                    self.queue.tick(self.now);
                    self.launch(&name, node, fault(&spec, node));
                }
            }
        }
    }

    fn launch(&mut self, name: &str, node: char, fault: Option<ExecFailure>) {
        let placement = Attempt {
            node: node.into(),
            ..Attempt::default()
        };
        if let Some(start) = self.queue.start_next(name, placement) {
            self.launches += 1;
            self.queue.launched(&start.run, self.now);
            let end = fault.map_or_else(|| finished(&start.run), |it| not_started(&start.run, it));
            self.queue.update(&end, self.now);
        }
    }

    fn report(&self) -> Option<String> {
        self.queue.avoidance.outages.report(true).map(|it| it.1)
    }

    #[track_caller]
    fn assert_all(&self, jobs: &[String], expected: wire::JobState) {
        for name in jobs {
            let row = self.queue.find(name).expect("the job").row();
            assert_eq!(row.state(), expected, "{row:?}");
            assert!(
                row.failed == 0 || expected == wire::JobState::Failed,
                "{row:?}"
            );
        }
    }
}

#[test]
fn outage_keeps_jobs_and_slows_queue() {
    for cause in [
        ExecFailure::Setup,
        ExecFailure::NotFound,
        ExecFailure::UnknownUser,
    ] {
        let mut cluster = Cluster::new();
        let jobs = cluster.enqueue((0..50).map(|it| usual(if it == 5 { "1-50" } else { "" })));
        cluster.run(300, |_, _| Some(cause));
        cluster.assert_all(&jobs, wire::JobState::Pending);
        assert!(cluster.launches < 50, "{}", cluster.launches);
        let report = cluster.report().expect("an outage");
        assert!(
            report.starts_with("the jobs of ada cannot start on"),
            "{report}"
        );
        let last = cluster.queue.find(&jobs[49]).expect("the job").row();
        assert_eq!(last.waits, "STARTS_FAILING");

        // The node that is offered first stays broken.
        cluster.run(400, |_, node| (node == 'a').then_some(cause));
        cluster.assert_all(&jobs, wire::JobState::Completed);
        assert_eq!(cluster.report(), None);
    }
}

#[test]
fn own_mistakes_fail_soon() {
    let mut cluster = Cluster::new();
    let elsewhere = Some(wire::OutputFiles {
        output: "logs/out".to_owned(),
        ..wire::OutputFiles::default()
    });
    let mut jobs = cluster.enqueue([
        job("ada", "/home/ada/typo", ""),
        job("ada", "/home/ada/typo", "1-3"),
        wire::JobSpec {
            files: elsewhere,
            ..usual("")
        },
    ]);
    // Its directory has worked, but was gone when it was submitted.
    jobs.push(cluster.submit(usual("")));
    cluster.run(10, |_, _| Some(ExecFailure::Setup));
    cluster.assert_all(&jobs, wire::JobState::Failed);
    assert_eq!(cluster.report(), None);
}

#[test]
fn new_directories_share_outage() {
    let mut cluster = Cluster::new();
    let mut submitted_there = job("ada", "/home/ada/b", "1-3");
    let directory = submitted_there.working_directory.clone();
    submitted_there.environment = [("SLURM_SUBMIT_DIR".to_owned(), directory)].into();
    let jobs = cluster.enqueue([submitted_there, job("bob", "/home/bob", "")]);
    let typo = cluster.enqueue([job("eve", "/typo", "")]);
    let is_typo = |spec: &wire::JobSpec| (spec.user == "eve").then_some(ExecFailure::Setup);
    cluster.run(60, |_, _| Some(ExecFailure::Setup));
    cluster.assert_all(&jobs, wire::JobState::Pending);
    cluster.run(300, |spec, _| is_typo(spec));
    cluster.assert_all(&jobs, wire::JobState::Completed);
    cluster.assert_all(&typo, wire::JobState::Failed);
}

#[test]
fn missing_file_system_keeps_first_jobs() {
    let mut cluster = Cluster::new();
    let with_output = wire::JobSpec {
        files: Some(wire::OutputFiles {
            output: "out".to_owned(),
            ..wire::OutputFiles::default()
        }),
        ..usual("")
    };
    let waited = cluster.enqueue([with_output]);
    cluster.run(5, |_, _| Some(ExecFailure::Setup));
    cluster.assert_all(&waited, wire::JobState::Pending);
    cluster.run(30, |_, _| None);

    let jobs = [cluster.submit(job("bob", "/home/bob/new", "1-20"))];
    let never_mounted = [cluster.submit(job("bob", "/data/bob", ""))];
    cluster.run(90, |_, _| Some(ExecFailure::FileSystem));
    cluster.assert_all(&jobs, wire::JobState::Pending);
    cluster.assert_all(&never_mounted, wire::JobState::Failed);
    assert!(cluster.report().is_some());
    cluster.run(45, |_, _| None);
    cluster.assert_all(&jobs, wire::JobState::Completed);
}

#[test]
fn deleted_directory_stalls_no_other() {
    let mut cluster = Cluster::new();
    let is_gone = |spec: &wire::JobSpec, _| {
        (spec.working_directory == "/home/ada/a").then_some(ExecFailure::Setup)
    };
    let array = cluster.enqueue([usual("1-1000")]);
    cluster.run(10, is_gone);
    let others = cluster.enqueue([
        job("bob", "/home/bob", "1-9"),
        job("ada", "/home/ada/b", ""),
    ]);
    cluster.run(3, is_gone);
    cluster.assert_all(&others, wire::JobState::Completed);
    assert!(cluster.report().is_some());

    let cancelled = cluster.queue.cancel(&array[0], false, cluster.now);
    cancelled.expect("it waits");
    cluster.queue.tick(cluster.now);
    assert_eq!(cluster.report(), None);
}

#[test]
fn outage_ends_after_a_day() {
    let mut cluster = Cluster::new();
    let jobs = cluster.enqueue([usual("")]);
    for minute in 0..25 * 60 {
        if minute == 23 * 60 {
            cluster.assert_all(&jobs, wire::JobState::Pending);
        }
        cluster.run(1, |_, _| Some(ExecFailure::Setup));
        cluster.pass(59);
    }
    cluster.assert_all(&jobs, wire::JobState::Failed);
}

#[test]
fn failing_among_working_jobs_ends() {
    let mut cluster = Cluster::new();
    let mut odd = usual("");
    "odd".clone_into(&mut odd.name);
    let odd = cluster.enqueue([odd]);
    let others = cluster.enqueue([usual("1-300")]);
    cluster.run(200, |spec, _| {
        (spec.name == "odd").then_some(ExecFailure::Setup)
    });
    cluster.assert_all(&odd, wire::JobState::Failed);
    cluster.assert_all(&others, wire::JobState::Completed);
}

#[test]
fn restart_recalls_what_worked() {
    let mut cluster = Cluster::new();
    let jobs = cluster.enqueue([usual("")]);
    cluster.queue = reloaded(&mut BTreeMap::new(), &mut cluster.queue);
    cluster.queue.recover(&[], |_| None, cluster.now);
    cluster.queue.set_nodes(nodes("abc"));
    cluster.run(60, |_, _| Some(ExecFailure::Setup));
    cluster.assert_all(&jobs, wire::JobState::Pending);
}

#[test]
fn outage_uses_no_requeues() {
    let mut cluster = Cluster::new();
    let jobs = cluster.enqueue([usual("")]);
    cluster.run(900, |_, _| Some(ExecFailure::Setup));
    assert!(cluster.launches > 12, "{}", cluster.launches);
    cluster.pass(600);
    cluster.queue.tick(cluster.now);
    let run = start(&mut cluster.queue, &jobs[0]).expect("a probe");
    let lost = ended(&run, TaskPhase::Lost, Some(Code::AgentGone), None);
    cluster.queue.update(&lost, cluster.now);
    cluster.assert_all(&jobs, wire::JobState::Pending);
}
