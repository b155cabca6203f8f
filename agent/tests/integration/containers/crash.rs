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

/// The number of concurrent runs.
const CONCURRENT_RUNS: usize = 8;
/// How many of them are containers, whose start often outlasts an agent.
const CONTAINERS: usize = 4;
/// The plugin's devices.
const DEVICES: usize = 2;

/// Runs a plugin that re-registers with each new agent, as Kubernetes plugins do. Aborting the task
/// kills it.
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
                // The previous plugin's socket.
                let _missing = std::fs::remove_file(&socket);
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

/// The state of the crash test.
struct Fixture<'a> {
    leader: Leader,
    address: String,
    home: PathBuf,
    work: String,
    containerd: &'a mut Containerd,
    plugin: JoinHandle<()>,
    /// The core that can be granted exclusively.
    core: Option<u32>,
    started: u32,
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
        until(&self.leader, "it is welcomed", |state| state.welcomed > 0).await;
    }

    /// Starts runs up to the limit. Each takes the core and a device if they are free.
    fn top_up(&mut self) {
        loop {
            let state = self.leader.state();
            let live = state.runs.values().filter(|run| !run.phase.is_terminal());
            let live: Vec<&Wanted> = live.map(|run| &run.wanted).collect();
            if live.len() >= CONCURRENT_RUNS {
                return;
            }
            let is_free = |core: &u32| live.iter().all(|wanted| wanted.core != Some(*core));
            let core = self.core.filter(is_free);
            let mut devices = state.devices.iter().filter(|device| {
                let has = |wanted: &&Wanted| wanted.device.as_ref() == Some(*device);
                !live.iter().any(has)
            });
            let device = devices.next().cloned();
            let containers = live.iter().filter(|wanted| wanted.image.is_some()).count();
            drop(state);
            self.started += 1;
            let task = format!("t{}", self.started);
            let wanted = Wanted {
                core,
                device,
                image: (containers < CONTAINERS).then_some(IMAGE),
                mount: Some(self.work.clone()),
                script: String::new(),
            };
            let script = self.script(&task, &wanted);
            self.leader.start(&task, Wanted { script, ..wanted });
        }
    }

    /// A script that leaves a trace, checks its grant, and logs when it acquires and releases it.
    fn script(&mut self, task: &str, wanted: &Wanted) -> String {
        let work = &self.work;
        let (mut begin, mut release) = (String::new(), String::new());
        if let Some(core) = wanted.core {
            begin += &format!(
                "echo + {task} >> {work}/core; \
                 grep -q 'Cpus_allowed_list:.{core}$' /proc/self/status || exit 251; "
            );
            release += &format!("echo - {task} >> {work}/core; ");
        }
        if let Some(device) = &wanted.device {
            let id = device.id.as_str().rsplit('/').next().expect("a name");
            begin += &format!("echo + {task} >> {work}/gpu-{id}; test $CARDS = {id} || exit 252; ");
            release += &format!("echo - {task} >> {work}/gpu-{id}; ");
        }
        let (pause, code) = (self.rng.random_range(0..300_u64), code(task));
        format!("echo ran >> {work}/{task}; {begin}sleep 0.{pause:03}; {release}exit {code}")
    }

    /// Kills one of the runs.
    fn end_one(&mut self) {
        let mut state = self.leader.state();
        let live = state.runs.iter_mut();
        let mut live: Vec<_> = live.filter(|(_, run)| !run.phase.is_terminal()).collect();
        let which = self.rng.random_range(0..CONCURRENT_RUNS);
        if let Some((task, run)) = live.get_mut(which) {
            run.is_killed = true;
            let end = end(task);
            state.send(end);
        }
    }

    /// Runs one agent until it is killed, along with other random kills.
    async fn round(&mut self, round: u32) {
        let agent = self.agent();
        // Some die before they are ready, most in the middle of things.
        if !round.is_multiple_of(5) {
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
        self.leader.state().welcomed = 0;
    }
}

fn code(task: &str) -> u8 {
    let number: u32 = task.trim_start_matches('t').parse().expect("a number");
    u8::try_from(number % 200).expect("small")
}

#[test]
fn crashes_lose_and_leak_nothing() {
    // With each of two container runtimes.
    let rounds = short_or_long(8, 250);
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
        let mut fixture = Fixture {
            address: leader.listen().await,
            leader,
            work: work.display().to_string(),
            plugin: plugin(home.join("device-plugins")),
            home,
            containerd,
            core,
            started: 0,
            rng: Pcg64::seed_from_u64(seed),
        };
        for round in 0..rounds {
            fixture.round(round).await;
        }
        // At its next start, containerd finds what cancelled calls left behind.
        fixture.containerd.kill();
        fixture.containerd.begin();
        finish(&fixture).await;
    });
}

/// With a live agent, all runs end and all resources are freed.
async fn finish(fixture: &Fixture<'_>) {
    let (leader, home) = (&fixture.leader, &fixture.home);
    let agent = fixture.agent();
    fixture.welcomed().await;
    until(leader, "every run ends", |state| {
        state.runs.values().all(|run| run.phase.is_terminal())
    })
    .await;
    until(leader, "its devices are back", |state| {
        state.devices.len() == DEVICES
    })
    .await;
    check(leader, &fixture.work, fixture.containerd);
    let (free, total) = leader.free_and_total().await;
    assert_eq!(free, total, "nothing is leaked");
    assert_eq!(free.devices.len(), DEVICES);
    let containerd = &fixture.containerd;
    wait_for("no container is left", || {
        containerd.containers().is_empty()
    })
    .await;
    wait_for("no process is left", || !is_running(&fixture.work)).await;
    drop(agent);
    fixture.plugin.abort();
    assert!(Checkpoint::identity(&home.join("state")).is_some());
    remove_groups("/proc".as_ref(), &home.join("state"), "killed").await;
}

/// Checks that each run ran once and that its true end was reported.
fn check(leader: &Leader, work: &str, containerd: &Containerd) {
    let state = leader.state();
    assert!(state.wrong.is_empty(), "{:#?}", state.wrong);
    let (mut exact, mut killed, mut unknown) = (0, 0, 0);
    for (task, run) in &state.runs {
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
            // Its runtime was killed during the start, so it may or may not have run.
            let is_unknown = run.reason == Some(Code::ExitUnknown);
            let is_container = run.wanted.image.is_some();
            assert!(
                traces <= 1 && is_unknown && is_container,
                "{task} ran {traces} times: {run:?}"
            );
            unknown += 1;
        }
    }
    for what in ["core", "gpu-0", "gpu-1"] {
        check_exclusive(&Path::new(work).join(what), &state.runs);
    }
    let release = containerd.release();
    eprintln!("{release:?}: {exact} ended by themselves, {killed} as asked, {unknown} unseen");
    assert!(exact > killed + unknown);
}

/// Checks that an exclusive resource is acquired only after its previous holder released it or
/// ended.
fn check_exclusive(notes: &Path, runs: &BTreeMap<String, Run>) {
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
