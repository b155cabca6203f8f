//! A crash test of a whole agent with processes, containers, exclusive cores and a device plugin.
//! The agent, the plugin and the container runtime are killed repeatedly at random moments.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mete_agent::checkpoint::Checkpoint;
use mete_agent::host::remove_groups;
use mete_agent::kubelet::deviceplugin::DevicePluginOptions;
use mete_model::{Code, Exit, TaskPhase};
use mete_test_support::containers::{Containerd, IMAGE};
use mete_test_support::skip;
use rand::{RngExt, SeedableRng};
use rand_pcg::Pcg64;
use tokio::task::JoinHandle;

use crate::containers::node::{both, is_running, wait_for};
use crate::leader::{Leader, Run, Wanted, end, until};
use crate::node::{Agent, short_or_long};
use crate::scripted::{Plugin, device};

/// Runs at one time.
const AT_ONCE: usize = 8;
/// Those of them that are containers, which take longer to begin than many an agent lives.
const CONTAINERS: usize = 4;
/// What the plugin has.
const DEVICES: usize = 2;

/// A plugin's life: it begins anew whenever somebody begins to serve plugins, as those of
/// Kubernetes do. Aborted, it is dead.
fn plugin(directory: PathBuf) -> JoinHandle<()> {
    let served = directory.join("kubelet.sock");
    let served = move || {
        let found = std::fs::metadata(&served).ok()?;
        Some((found.ino(), found.ctime_nsec()))
    };
    tokio::spawn(async move {
        let socket = directory.join("gpu.sock");
        let mut known = None;
        let mut _serving = None;
        loop {
            let now = served();
            if now.is_some() && now != known {
                // Of the one before.
                let _not_there = std::fs::remove_file(&socket);
                let devices = (0..DEVICES).map(|id| device(&id.to_string(), true, &[]));
                let options = DevicePluginOptions::default();
                let plugin = Plugin::begin(socket.clone(), devices.collect(), options);
                if plugin.register("a.com/gpu").await.is_ok() {
                    known = now;
                }
                _serving = Some(plugin);
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    })
}

/// What happens to one agent.
struct Fixture<'a> {
    leader: Leader,
    address: String,
    home: PathBuf,
    work: String,
    containerd: &'a mut Containerd,
    plugin: JoinHandle<()>,
    /// That tasks may have for themselves.
    core: Option<u32>,
    begun: u32,
    rng: Pcg64,
}

impl Fixture<'_> {
    fn agent(&self) -> Agent {
        Agent::whole(&self.home, &self.address, Some(&self.containerd.socket()))
    }

    /// Sleeps for a random time below `max_ms`.
    async fn pause(&mut self, max_ms: u64) {
        tokio::time::sleep(Duration::from_millis(self.rng.random_range(0..max_ms))).await;
    }

    async fn welcomed(&self) {
        until(&self.leader, "it is welcomed", |truth| truth.welcomed > 0).await;
    }

    /// Starts runs until there are enough; each takes the core and a device if they are nobody's.
    fn top_up(&mut self) {
        loop {
            let truth = self.leader.truth();
            let live = truth.runs.values().filter(|run| !run.phase.is_terminal());
            let live: Vec<&Wanted> = live.map(|run| &run.wanted).collect();
            if live.len() >= AT_ONCE {
                return;
            }
            let is_free = |core: &u32| live.iter().all(|wanted| wanted.core != Some(*core));
            let core = self.core.filter(is_free);
            let mut devices = truth.devices.iter().filter(|device| {
                let has = |wanted: &&Wanted| wanted.device.as_ref() == Some(*device);
                !live.iter().any(has)
            });
            let device = devices.next().cloned();
            let containers = live.iter().filter(|wanted| wanted.image.is_some()).count();
            drop(truth);
            self.begun += 1;
            let task = format!("t{}", self.begun);
            let wanted = Wanted {
                core,
                device,
                image: (containers < CONTAINERS).then_some(IMAGE),
                sees: Some(self.work.clone()),
                script: String::new(),
            };
            let script = self.script(&task, &wanted);
            self.leader.start(&task, Wanted { script, ..wanted });
        }
    }

    /// Leaves a trace, checks what it was granted, and says when it has and leaves it.
    fn script(&mut self, task: &str, wanted: &Wanted) -> String {
        let work = &self.work;
        let (mut begin, mut leave) = (String::new(), String::new());
        if let Some(core) = wanted.core {
            begin += &format!(
                "echo + {task} >> {work}/core; \
                 grep -q 'Cpus_allowed_list:.{core}$' /proc/self/status || exit 251; "
            );
            leave += &format!("echo - {task} >> {work}/core; ");
        }
        if let Some(device) = &wanted.device {
            let id = device.id.as_str().rsplit('/').next().expect("a name");
            begin += &format!("echo + {task} >> {work}/gpu-{id}; test $CARDS = {id} || exit 252; ");
            leave += &format!("echo - {task} >> {work}/gpu-{id}; ");
        }
        let (pause, code) = (self.rng.random_range(0..300_u64), code(task));
        format!("echo ran >> {work}/{task}; {begin}sleep 0.{pause:03}; {leave}exit {code}")
    }

    /// Asks for the end of some run.
    fn end_one(&mut self) {
        let mut truth = self.leader.truth();
        let live = truth.runs.iter_mut();
        let mut live: Vec<_> = live.filter(|(_, run)| !run.phase.is_terminal()).collect();
        let which = self.rng.random_range(0..AT_ONCE);
        if let Some((task, run)) = live.get_mut(which) {
            run.is_killed = true;
            let end = end(task);
            truth.say(end);
        }
    }

    /// One agent from its start to its death, and whatever else dies meanwhile.
    async fn turn(&mut self, turn: u32) {
        let agent = self.agent();
        // Some die before they are ready, most in the middle of things.
        if !turn.is_multiple_of(5) {
            self.welcomed().await;
        }
        for _ in 0..self.rng.random_range(0..6_u64) {
            self.top_up();
            self.pause(120).await;
        }
        match self.rng.random_range(0..8_u64) {
            0 | 1 => {
                self.plugin.abort();
                self.pause(60).await;
                self.plugin = plugin(self.home.join("device-plugins"));
                self.pause(60).await;
            }
            2 => {
                self.containerd.kill();
                self.pause(100).await;
                // The agent dies while the container runtime begins.
                let pause = Duration::from_millis(self.rng.random_range(0..600_u64));
                std::thread::scope(|threads| {
                    threads.spawn(|| self.containerd.begin());
                    std::thread::sleep(pause);
                    drop(agent);
                });
            }
            3 => {
                self.containerd.kill();
                self.pause(100).await;
                drop(agent);
                let _the_next = self.agent();
                self.pause(300).await;
                self.containerd.begin();
            }
            4 | 5 => self.end_one(),
            _ => {}
        }
        self.leader.truth().welcomed = 0;
    }
}

fn code(task: &str) -> u8 {
    let number: u32 = task.trim_start_matches('t').parse().expect("a number");
    u8::try_from(number % 200).expect("small")
}

#[test]
fn whatever_is_killed_at_any_moment_no_task_is_lost_or_doubled_and_no_core_or_device_is_leaked() {
    // With each of two container runtimes.
    let turns = short_or_long(8, 250);
    let online = std::fs::read_to_string("/sys/devices/system/cpu/online").expect("sysfs");
    // One is left for those that share.
    let core = (online.trim() != "0").then_some(1);
    if core.is_none() {
        skip("cores to give out: this machine has one CPU");
    }
    let seed = mete_test_support::seed();
    both(async |containerd, directory| {
        let home = directory.join("agent");
        let work = home.join("work");
        std::fs::create_dir_all(&work).expect("writable");
        std::fs::create_dir_all(home.join("device-plugins")).expect("writable");
        let leader = Leader::default();
        let mut story = Fixture {
            address: leader.listen().await,
            leader,
            work: work.display().to_string(),
            plugin: plugin(home.join("device-plugins")),
            home,
            containerd,
            core,
            begun: 0,
            rng: Pcg64::seed_from_u64(seed),
        };
        for turn in 0..turns {
            story.turn(turn).await;
        }
        // What it has forgotten of calls that nobody waited for it finds at its next start.
        story.containerd.kill();
        story.containerd.begin();
        finish(&story).await;
    });
}

/// With an agent that lives, everything ends and is as it was.
async fn finish(story: &Fixture<'_>) {
    let (leader, home) = (&story.leader, &story.home);
    let agent = story.agent();
    story.welcomed().await;
    until(leader, "every run ends", |truth| {
        truth.runs.values().all(|run| run.phase.is_terminal())
    })
    .await;
    until(leader, "its devices are back", |truth| {
        truth.devices.len() == DEVICES
    })
    .await;
    check(leader, &story.work, story.containerd);
    let (free, total) = leader.free_and_total().await;
    assert_eq!(free, total, "nothing is leaked");
    assert_eq!(free.devices.len(), DEVICES);
    let containerd = &story.containerd;
    wait_for("no container is left", || {
        containerd.containers().is_empty()
    })
    .await;
    wait_for("no process is left", || !is_running(&story.work)).await;
    drop(agent);
    story.plugin.abort();
    assert!(Checkpoint::identity(&home.join("state")).is_some());
    remove_groups("/proc".as_ref(), &home.join("state"), "killed").await;
}

/// Each run ran once and ended as it did, whoever was there to see it.
fn check(leader: &Leader, work: &str, containerd: &Containerd) {
    let truth = leader.truth();
    assert!(truth.wrong.is_empty(), "{:#?}", truth.wrong);
    let (mut exact, mut killed, mut unknown) = (0, 0, 0);
    for (task, run) in &truth.runs {
        let traces = std::fs::read_to_string(Path::new(work).join(task));
        let traces = traces.unwrap_or_default().lines().count();
        if traces == 1 && run.exit == Some(Exit::Code(code(task))) {
            exact += 1;
        } else if run.phase == TaskPhase::Killed {
            assert!(
                traces <= 1 && run.is_killed,
                "{task} ran {traces} times: {run:?}"
            );
            killed += 1;
        } else {
            // Its runtime was killed while it began, and nobody can say whether it ran.
            let nobody_knows = run.reason == Some(Code::ExitUnknown);
            let is_container = run.wanted.image.is_some();
            assert!(
                traces <= 1 && nobody_knows && is_container,
                "{task} ran {traces} times: {run:?}"
            );
            unknown += 1;
        }
    }
    for what in ["core", "gpu-0", "gpu-1"] {
        had_by_one(&Path::new(work).join(what), &truth.runs);
    }
    let release = containerd.release();
    eprintln!("{release:?}: {exact} ended by themselves, {killed} as asked, {unknown} unseen");
    assert!(exact > killed + unknown);
}

/// What tasks have for themselves one takes when the one before has left it, or is over.
fn had_by_one(notes: &Path, runs: &BTreeMap<String, Run>) {
    let notes = std::fs::read_to_string(notes).unwrap_or_default();
    let mut has: Option<&str> = None;
    for line in notes.lines() {
        let (what, task) = line.split_once(' ').expect("what and who");
        if what == "-" {
            assert_eq!(has, Some(task), "another one had it:\n{notes}");
            has = None;
            continue;
        }
        if let Some(before) = has {
            let was_ended = runs[before].exit != Some(Exit::Code(code(before)));
            assert!(was_ended, "{task} took it from {before}:\n{notes}");
        }
        has = Some(task);
    }
}
