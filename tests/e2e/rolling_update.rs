//! Repeats a rolling update of a Deployment and each time kills the framework, the agent, the
//! container runtime, the leader, or two of them. The update must complete, each pod must run once,
//! and deleted pods must leave nothing behind.
//!
//! `METE_UPDATE_ROUNDS` sets the number of rounds and `METE_SEED` selects them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::support::command::Envelope;
use crate::support::control_plane::ControlPlane;
use crate::support::trio::Trio;
use crate::support::{Rng, holds, kube, within};
use mete_test_support::containers::{Containerd, IMAGE, Release};
use serde_json::{Value, json};

/// The default number of rounds, enough to kill each component once and two together.
const DEFAULT_ROUNDS: u64 = 5;

/// Pods of the Deployment.
const PODS: usize = 4;

/// The deadline for an update and its cleanup.
const TIMEOUT: Duration = Duration::from_secs(120);

/// The component to kill.
#[derive(Clone, Copy, Debug)]
enum Victim {
    Framework,
    Agent,
    Runtime,
    Leader,
}

const VICTIMS: [Victim; 4] = [
    Victim::Framework,
    Victim::Agent,
    Victim::Runtime,
    Victim::Leader,
];

struct Fixture {
    trio: Trio,
    plane: ControlPlane,
    containerd: Containerd,
}

impl Fixture {
    fn start() -> Option<Self> {
        let mut trio = Trio::init(false);
        let mut plane = ControlPlane::start(&trio.site.path("plane"))?;
        let index = trio.site.path("containerd");
        let containerd = Containerd::start(Release::Packaged, &index)?;
        for master in crate::support::trio::MASTERS {
            trio.start_master(master);
        }
        trio.wait_for_leader();
        let site = &mut trio.site;
        site.until_done(&["quota", "set", "kubernetes"]);
        let socket = containerd.socket().display().to_string();
        let part = ["--cpus", "0-1", "--memory", "1GiB", "--containers", &socket];
        site.start_agent("n1", &part);
        kube::start(site, &mut plane, &["--nodes-listen", "off"]);
        Some(Self {
            trio,
            plane,
            containerd,
        })
    }

    fn kill(&mut self, victim: Victim) -> Option<u64> {
        match victim {
            Victim::Framework => self.trio.site.kill("kube"),
            Victim::Agent => self.trio.site.kill("n1"),
            Victim::Runtime => self.containerd.kill(),
            Victim::Leader => {
                let leader = self.trio.wait_for_leader();
                self.trio.kill(leader);
                return Some(leader);
            }
        }
        None
    }

    fn restart(&mut self, victim: Victim, leader: Option<u64>) {
        match victim {
            Victim::Framework => self.trio.site.restart("kube"),
            Victim::Agent => self.trio.site.restart("n1"),
            Victim::Runtime => self.containerd.begin(),
            Victim::Leader => self.trio.restart(leader.expect("one was killed")),
        }
    }

    fn pods(&self) -> Result<Vec<Value>, String> {
        let output = self.plane.kubectl(&["get", "pods", "-o", "json"]);
        let text = String::from_utf8_lossy(&output.stdout);
        let list: Value = serde_json::from_str(&text).map_err(|_| format!("{output:?}"))?;
        Ok(list["items"].as_array().cloned().unwrap_or_default())
    }

    /// Checks that all pods run this revision, each with its task and containers, and that no other
    /// tasks or containers exist.
    fn check_converged(&self, revision: u64) -> Result<(), String> {
        let pods = self.pods()?;
        let revision = revision.to_string();
        let is_right = |pod: &Value| {
            let labels = &pod["metadata"]["labels"];
            pod["status"]["phase"] == "Running" && labels["revision"] == revision.as_str()
        };
        holds(pods.len() == PODS && pods.iter().all(is_right), || {
            json!(pods).to_string()
        })?;
        let uids = pods
            .iter()
            .filter_map(|pod| pod["metadata"]["uid"].as_str());
        let uids: BTreeSet<String> = uids.map(str::to_owned).collect();
        let listed = self.trio.site.mete(&["task", "list", "-o", "json"]);
        holds(listed.code == 0, || listed.to_string())?;
        let listed = Envelope::read(&listed);
        let tasks = listed.items().iter();
        let live = tasks.filter(|task| task["ended"].is_null());
        let live: Vec<String> = live
            .map(|task| {
                let name = task["name"].as_str().unwrap_or_default();
                name.split('#').next().unwrap_or_default().to_owned()
            })
            .collect();
        let named: BTreeSet<String> = live.iter().cloned().collect();
        holds(live.len() == PODS && named == uids, || {
            format!("tasks {live:?} of pods {uids:?}")
        })?;
        // A sandbox and one container for each pod.
        let containers = self.containerd.containers();
        holds(containers.len() == 2 * PODS, || {
            format!("{} containers are there", containers.len())
        })
    }

    /// Each pod logs its UID at startup, so a duplicate means that it ran twice.
    fn nothing_ran_twice(&self) {
        let log = std::fs::read_to_string(self.trio.site.path("begun/log"));
        let mut counts = BTreeMap::new();
        for uid in log.expect("pods have begun").lines() {
            *counts.entry(uid.to_owned()).or_insert(0) += 1;
        }
        let twice: Vec<_> = counts.iter().filter(|(_, count)| **count > 1).collect();
        assert!(twice.is_empty(), "ran more than once: {twice:?}");
    }

    fn update(&self, revision: u64) {
        let begun = self.trio.site.path("begun");
        let labels = json!({ "app": "web", "revision": revision.to_string() });
        let uid = json!({ "fieldRef": { "fieldPath": "metadata.uid" } });
        let container = json!({
            "name": "main", "image": IMAGE, "imagePullPolicy": "Never",
            "command": ["sh", "-c", "echo $OWN >> /begun/log; exec sleep 100000"],
            "env": [{ "name": "OWN", "valueFrom": uid }],
            "resources": { "requests": { "cpu": "50m", "memory": "16Mi" } },
            "volumeMounts": [{ "name": "begun", "mountPath": "/begun" }],
        });
        let deployment = json!({
            "apiVersion": "apps/v1", "kind": "Deployment", "metadata": { "name": "web" },
            "spec": {
                "replicas": PODS,
                "selector": { "matchLabels": { "app": "web" } },
                "template": { "metadata": { "labels": labels }, "spec": {
                    "terminationGracePeriodSeconds": 1,
                    "containers": [container],
                    "volumes": [{ "name": "begun", "hostPath": { "path": begun } }],
                }},
            },
        });
        self.plane.apply(&deployment.to_string());
    }
}

#[test]
fn completes_despite_crashes() {
    let Some(mut fixture) = Fixture::start() else {
        return;
    };
    std::fs::create_dir(fixture.trio.site.path("begun")).expect("a directory");
    let rounds = mete_test_support::env_number("METE_UPDATE_ROUNDS").unwrap_or(DEFAULT_ROUNDS);
    let seed = mete_test_support::seed();
    let mut rng = Rng::new(seed);
    fixture.update(0);
    within(TIMEOUT, "the first pods to run", || {
        fixture.check_converged(0)
    });
    for round in 1..=rounds {
        let mut pause = || Duration::from_millis(rng.below(1_500));
        let index = usize::try_from(round).expect("a few rounds");
        let mut victims = vec![VICTIMS[index % 4]];
        if index % 5 == 0 {
            victims.push(VICTIMS[(index + index / 5 % 3 + 1) % 4]);
        }
        eprintln!("round {round} of seed {seed}: {victims:?}");
        fixture.update(round);
        let mut killed = Vec::new();
        for victim in &victims {
            std::thread::sleep(pause());
            killed.push((*victim, fixture.kill(*victim)));
        }
        for (victim, leader) in killed {
            std::thread::sleep(pause());
            fixture.restart(victim, leader);
        }
        let what = format!("the update of round {round} to be completed");
        within(TIMEOUT, &what, || fixture.check_converged(round));
        fixture.nothing_ran_twice();
    }
    let deleted = fixture.plane.kubectl(&["delete", "deployment", "web"]);
    assert!(deleted.status.success(), "{deleted:?}");
    within(TIMEOUT, "nothing to be left", || {
        let (pods, containers) = (fixture.pods()?, fixture.containerd.containers());
        holds(pods.is_empty() && containers.is_empty(), || {
            format!("{pods:?}, {containers:?}")
        })
    });
}
