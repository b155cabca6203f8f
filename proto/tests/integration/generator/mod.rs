//! Generates model values deterministically from a seed.
//!
//! The round-trip and corpus tests use it, both here and for the broker's stored formats.
#![allow(dead_code, reason = "each test binary uses a part of it")]

use std::collections::BTreeMap;
use std::sync::Arc;

use mete_model::container::{
    Action, GroupEnd, GroupNetwork, Hooks, HostKind, HttpGet, LastWord, Mount, Probe, Probes,
    Propagation, PullImage, Resolver, Restart, Security, Shared, Source, Volume,
};
use mete_model::quantity::LARGEST;
use mete_model::quota::{Band, CountedName};
use mete_model::task::FakeTask;
use mete_model::topology::{Core, CoreKind, Node};
use mete_model::{
    AgentId, Align, Bytes, Claim, ClaimId, ClaimTerms, ClassPath, Code, Constraints, Container,
    ContainerGroup, Counters, Counts, CpuSet, Device, DeviceId, DeviceShare, DeviceWant,
    Enforcement, Exit, FrameworkId, Inventory, Keep, Layout, Level, Local, MilliCpu, NodeMemory,
    Pages, Partition, Resources, RolePath, RunId, Shape, Span, Status, StatusSource, TaskId,
    TaskPhase, TaskSpec, Terms, Timestamp, Topology, Usage,
};
use uuid::Uuid;

/// A seeded pseudo-random generator.
pub(crate) struct Generator(u64);

/// Derives licences without a random draw, so the other values of a seed stay the same.
fn counts(number: usize) -> Counts {
    let names = ["ansys", "matlab"].into_iter().take(number % 3);
    let name = |name| CountedName::new(name).expect("a name");
    names.map(|it| (name(it), 1 + number as u64)).collect()
}

impl Generator {
    pub(crate) fn new(seed: u64) -> Self {
        Self(seed ^ 0x9e37_79b9_7f4a_7c15)
    }

    /// Any number (splitmix64).
    pub(crate) fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// A number from 0 to `max`, often at one of the ends.
    pub(crate) fn upto(&mut self, max: u64) -> u64 {
        match self.next_u64() % 8 {
            0 => 0,
            1 => max,
            _ if max == u64::MAX => self.next_u64(),
            _ => self.next_u64() % (max + 1),
        }
    }

    pub(crate) fn small(&mut self, min: u32, max: u32) -> u32 {
        min + u32::try_from(self.upto(u64::from(max - min))).expect("within u32")
    }

    pub(crate) fn yes(&mut self) -> bool {
        self.next_u64().is_multiple_of(2)
    }

    /// Forks the generator. Draws from the fork do not advance this one.
    fn fork(&self) -> Self {
        Self(self.0 ^ 0x9e37_79b9_7f4a_7c15)
    }

    pub(crate) fn of<T: Copy>(&mut self, list: &[T]) -> T {
        let index = usize::try_from(self.next_u64()).expect("64 bits") % list.len();
        list[index]
    }

    pub(crate) fn list<T>(&mut self, max: u32, mut make: impl FnMut(&mut Self) -> T) -> Vec<T> {
        (0..self.small(0, max)).map(|_| make(self)).collect()
    }

    pub(crate) fn maybe<T>(&mut self, make: impl FnOnce(&mut Self) -> T) -> Option<T> {
        if self.yes() { Some(make(self)) } else { None }
    }

    pub(crate) fn uuid(&mut self) -> Uuid {
        Uuid::from_u64_pair(self.next_u64(), self.next_u64())
    }

    pub(crate) fn framework(&mut self) -> FrameworkId {
        FrameworkId(self.uuid())
    }

    pub(crate) fn agent(&mut self) -> AgentId {
        AgentId(self.uuid())
    }

    pub(crate) fn word(&mut self) -> String {
        let letters = "abcdefghijklmnopqrstuvwxyz0123456789-_.";
        (0..self.small(1, 20))
            .map(|_| char::from(self.of(letters.as_bytes())))
            .collect()
    }

    pub(crate) fn text(&mut self) -> String {
        let words = [
            "",
            "ready",
            "größer",
            "a b\tc",
            "✓ done",
            "x=1,y=2",
            "\"quoted\"",
        ];
        self.of(&words).to_owned()
    }

    pub(crate) fn role(&mut self) -> RolePath {
        let mut text = self.word();
        for _ in 0..self.small(0, 3) {
            text = format!("{text}/{}", self.word());
        }
        RolePath::new(&text).expect("words make a path")
    }

    pub(crate) fn claim_id(&mut self) -> ClaimId {
        ClaimId::new(&format!("{}/{}", self.word(), self.word())).expect("printable")
    }

    pub(crate) fn run(&mut self) -> RunId {
        let task = TaskId::new(&format!("{}[{}]", self.word(), self.small(0, 9))).expect("good");
        RunId::new(task, self.small(1, u32::MAX))
    }

    pub(crate) fn labels(&mut self) -> BTreeMap<String, String> {
        self.list(4, |rng| (rng.word(), rng.text()))
            .into_iter()
            .collect()
    }

    pub(crate) fn class(&mut self) -> ClassPath {
        let classes = ["gpu", "gpu/a100", "gpu/t4", "fpga", "nic/ib/hdr"];
        ClassPath::new(self.of(&classes)).expect("a class")
    }

    pub(crate) fn resources(&mut self) -> Resources {
        let cores: CpuSet = self.list(6, |rng| rng.small(0, 255)).into_iter().collect();
        let named = u64::from(cores.len()) * 1000;
        let mut devices: Vec<DeviceShare> = Vec::new();
        for index in 0..self.small(0, 4) {
            devices.push(DeviceShare {
                id: DeviceId::new(&format!("dev-{index}")).expect("an id"),
                class: self.class(),
                milli: self.small(1, 1000),
            });
        }
        let counters = self.fork().counters(&devices, false);
        Resources {
            counters,
            cpu: MilliCpu(named + self.upto(LARGEST - named)),
            memory: Bytes(self.upto(LARGEST)),
            disk: Bytes(self.upto(LARGEST)),
            cores,
            counted: counts(devices.len()),
            local: self.fork().local(),
            devices,
        }
    }

    /// The shared counters of these devices, for a total or for a grant.
    fn counters(&mut self, devices: &[DeviceShare], is_choice: bool) -> Counters {
        let mut counts = |name: &str| {
            let name = CountedName::new(name).expect("a name");
            let counts: Counts = [(name, 1 + self.upto(LARGEST - 1))].into_iter().collect();
            counts
        };
        let draws = devices.iter().skip(1);
        let draws = draws
            .map(|share| (share.id.clone(), counts("slices")))
            .collect();
        if is_choice {
            let broken = DeviceShare {
                id: DeviceId::new("aside").expect("an id"),
                class: ClassPath::new("gpu").expect("a class"),
                milli: 1000,
            };
            Counters::choice(counts("slices"), draws, vec![broken])
        } else {
            Counters::taken(draws)
        }
    }

    pub(crate) fn shape(&mut self) -> Shape {
        let mut devices: Vec<DeviceWant> = Vec::new();
        for class in ["fpga", "gpu", "gpu/t4"] {
            if self.yes() {
                let whole = self.yes();
                devices.push(DeviceWant {
                    class: ClassPath::new(class).expect("a class"),
                    count: if whole { self.small(1, 4096) } else { 1 },
                    milli: if whole { 1000 } else { self.small(1, 1000) },
                });
            }
        }
        let cores = if self.yes() { self.small(0, 64) } else { 0 };
        Shape {
            cpu: MilliCpu(if cores == 0 { self.upto(LARGEST) } else { 0 }),
            memory: Bytes(1 + self.upto(LARGEST - 1)),
            disk: Bytes(self.upto(LARGEST)),
            cores,
            counted: counts(devices.len()),
            devices,
            pages: self.fork().pages(),
            layout: self.fork().layout(cores > 0),
        }
    }

    pub(crate) fn claim(&mut self) -> Claim {
        Claim {
            id: self.claim_id(),
            role: self.role(),
            shape: self.shape(),
            count: self.small(1, 100_000),
            priority: self.of(&[0, 1, -1, i32::MAX, i32::MIN]),
            labels: self.labels(),
            expected_runtime: self.maybe(Self::long),
            terms: self.terms(),
        }
    }

    pub(crate) fn terms(&mut self) -> Terms {
        if self.upto(1) == 0 {
            return Terms::default();
        }
        let texts = [
            "zone=a|b",
            "zone!=c",
            "rack",
            "!old",
            "generation>=-3",
            "generation<=5",
        ];
        let nodes = self.list(4, |rng| rng.of(&texts).parse().expect("good"));
        let devices = ["dev/gpu:memory_gib>=40", "dev/gpu/a100:!link"];
        let tolerates = ["*", "gpu", "gpu=only"];
        let spread = self.of(&["zone", "node:2"]);
        Terms::from(ClaimTerms {
            min: self.small(1, 10_000),
            band: self.of(&Band::ALL),
            reserve_after: self.maybe(|rng| Span(rng.upto(LARGEST))),
            stop_time: self.maybe(|rng| Span(rng.upto(LARGEST))),
            no_reclaim: self.upto(1) == 0,
            reserve_in_role: self.upto(1) == 0,
            constraints: Constraints {
                nodes,
                devices: self.list(2, |rng| rng.of(&devices).parse().expect("good")),
                tolerates: self.list(2, |rng| rng.of(&tolerates).parse().expect("good")),
                together: self.list(2, |rng| rng.of(&["rack", "zone?"]).parse().expect("good")),
                spread: self.maybe(|_| spread.parse().expect("good")),
            },
            barrier: self.upto(1) == 0,
            sets: self.maybe(|rng| mete_model::Sets {
                claims: ["a", "b"].map(|id| id.parse().expect("good")).into(),
                needed: rng.small(1, 2),
            }),
            shortest: self.maybe(|rng| Span(rng.upto(LARGEST))),
            image: Default::default(),
            job: Default::default(),
            switches: Default::default(),
        })
    }

    /// A span above zero: on the wire zero means "not given".
    pub(crate) fn long(&mut self) -> Span {
        Span(1 + self.upto(LARGEST - 1))
    }

    pub(crate) fn spec(&mut self) -> TaskSpec {
        let mut command = vec!["/bin/true".to_owned()];
        command.extend(self.list(3, Self::text));
        let fake = FakeTask {
            run: Span(self.upto(LARGEST)),
            exit_code: self.of(&[0, 1, 255]),
        };
        TaskSpec {
            command: if self.yes() { command } else { Vec::new() },
            environment: self.labels(),
            working_directory: self.of(&["", "/", "/tmp/x y"]).to_owned(),
            user: self.of(&["", "nobody"]).to_owned(),
            kill_grace: self.maybe(Self::long),
            launch_timeout: self.maybe(Self::long),
            time_limit: self.maybe(Self::long),
            labels: self.labels(),
            log_file: self.maybe(|rng| Bytes(1 + rng.upto(LARGEST - 1))),
            log_files: self.maybe(|rng| rng.small(1, 1000)),
            fake: if self.yes() {
                fake
            } else {
                FakeTask::default()
            },
            partition: Partition {
                replace_after: self.maybe(Self::long),
                keep: self.of(&[Keep::Newest, Keep::Oldest]),
                stop_if_silent: self.maybe(Self::long),
            },
            // These do not advance the generator, so stored seeds keep their values.
            containers: None,
            stdin: false,
            terminal: false,
            cpu_limit: self.fork().maybe(|rng| MilliCpu(1 + rng.upto(LARGEST - 1))),
            pids_limit: self.fork().maybe(|rng| rng.small(1, 4096)),
            end_with_device: self.fork().yes(),
            ..Default::default()
        }
    }

    /// A spec of containers.
    pub(crate) fn spec_of_containers(&mut self) -> TaskSpec {
        TaskSpec {
            command: Vec::new(),
            containers: Some(Box::new(self.group())),
            stdin: self.yes(),
            terminal: self.yes(),
            ..self.spec()
        }
    }

    pub(crate) fn size(&mut self) -> mete_model::Size {
        let group = mete_model::GroupSize::of(&self.group());
        let names = group.containers.iter().map(|it| it.name.clone());
        mete_model::Size {
            restart: names.filter(|_| self.yes()).collect(),
            resources: self.resources(),
            group,
        }
    }

    fn group(&mut self) -> ContainerGroup {
        let (steps, extra) = (self.upto(2), self.upto(2));
        let restarts = [Restart::Never, Restart::OnFailure, Restart::Always];
        let of_volume = |name: &str, source| Volume {
            name: name.to_owned(),
            source,
        };
        let host = Source::Host {
            path: "/srv".to_owned(),
            kind: self.of(&HostKind::ALL),
        };
        let empty = Source::Empty {
            memory: self.yes(),
            size: Bytes(self.upto(LARGEST)),
            page: Bytes(self.upto(LARGEST)),
        };
        let resolver = Resolver {
            servers: vec!["10.0.0.10".to_owned()],
            searches: self.list(2, Self::text),
            options: self.list(2, Self::text),
        };
        ContainerGroup {
            init: (0..steps)
                .map(|at| self.container(&format!("init-{at}"), &restarts[..1]))
                .collect(),
            containers: (0..=extra)
                .map(|at| {
                    self.container(&format!("c{at}"), &restarts[..if at == 0 { 1 } else { 3 }])
                })
                .collect(),
            network: self.of(&[GroupNetwork::Host, GroupNetwork::Own]),
            end: self.of(&[GroupEnd::First, GroupEnd::All]),
            volumes: vec![
                of_volume("host", host),
                of_volume("empty", empty),
                of_volume("keys", Source::Supplied),
            ],
            shared: Shared {
                node_processes: self.yes(),
                group_processes: self.yes(),
                node_ipc: self.yes(),
            },
            hostname: self.of(&["", "web-0"]).to_owned(),
            resolver: self.maybe(|_| resolver.clone()),
            hosts: self.text(),
            sysctls: self.labels(),
            files_group: self.maybe(|rng| rng.small(0, 9)),
            awaits_supplies: self.yes(),
            memory_limit: self.maybe(|rng| Bytes(rng.upto(LARGEST))),
            // These do not advance the generator either.
            handler: String::new(),
            ports: self.fork().list(2, |rng| mete_model::container::HostPort {
                protocol: rng.of(&["TCP", "UDP"]).to_owned(),
                port: 80,
                host_port: 8080,
                host_address: rng.of(&["", "127.0.0.1"]).to_owned(),
            }),
        }
    }

    fn container(&mut self, name: &str, restarts: &[Restart]) -> Container {
        let mount = Mount {
            source: "/srv/data".to_owned(),
            target: "/data".to_owned(),
            read_only: self.yes(),
            ..Mount::default()
        };
        let part = Mount {
            target: "/keys".to_owned(),
            volume: self.of(&["host", "empty", "keys"]).to_owned(),
            path: self.of(&["", "a/b"]).to_owned(),
            propagation: self.of(&[
                Propagation::None,
                Propagation::FromNode,
                Propagation::BothWays,
            ]),
            ..Mount::default()
        };
        Container {
            name: name.to_owned(),
            image: self.of(&["busybox", "example/a:1"]).to_owned(),
            pull: self.of(&[PullImage::Missing, PullImage::Always, PullImage::Never]),
            command: self.list(2, Self::text),
            arguments: self.list(2, Self::text),
            environment: self.labels(),
            working_directory: self.of(&["", "/data"]).to_owned(),
            user: self.of(&["", "1000:1000"]).to_owned(),
            cpu: MilliCpu(self.upto(LARGEST)),
            cpu_limit: self.maybe(|rng| MilliCpu(1 + rng.upto(LARGEST - 1))),
            memory: Bytes(self.upto(LARGEST)),
            cores: self.small(0, 8),
            mounts: if self.yes() {
                vec![mount, part]
            } else {
                Vec::new()
            },
            restart: self.of(restarts),
            security: self.security(),
            probes: Probes {
                startup: self.maybe(Self::probe),
                liveness: self.maybe(Self::probe),
                readiness: self.maybe(Self::probe),
            },
            hooks: Hooks {
                post_start: self.maybe(Self::action),
                pre_stop: self.maybe(Self::action),
            },
            last_word: LastWord {
                path: self.of(&["", "/dev/termination-log"]).to_owned(),
                or_output: self.yes(),
            },
            stdin: self.yes(),
            terminal: self.yes(),
            stdin_once: self.yes(),
            oom_score: self.small(0, 1000),
            devices: self.fork().shape().devices,
            pages: self.fork().pages(),
        }
    }

    fn security(&mut self) -> Security {
        let profiles = ["", "runtime/default", "unconfined", "localhost/a.json"];
        Security {
            group: self.maybe(|rng| rng.small(0, 9)),
            groups: self.list(2, |rng| rng.small(0, 9)),
            non_root: self.yes(),
            privileged: self.yes(),
            read_only_root: self.yes(),
            no_new_privileges: self.yes(),
            add_capabilities: self.list(2, Self::text),
            drop_capabilities: self.list(2, Self::text),
            seccomp: self.of(&profiles).to_owned(),
            apparmor: self.of(&profiles).to_owned(),
            unmasked: self.yes(),
        }
    }

    fn action(&mut self) -> Action {
        let (host, port) = ("localhost".to_owned(), 80);
        match self.upto(4) {
            0 => Action::Exec(vec!["true".to_owned()]),
            1 => Action::Http(HttpGet {
                host,
                port,
                path: "/healthz?a=b".to_owned(),
                headers: vec![("Accept".to_owned(), "*/*".to_owned())],
                tls: self.yes(),
            }),
            2 => Action::Tcp { host, port },
            _ => Action::Grpc {
                port,
                service: "mete".to_owned(),
            },
        }
    }

    fn probe(&mut self) -> Probe {
        Probe {
            delay: self.long(),
            grace: self.maybe(Self::long),
            failures: self.small(1, 9),
            ..Probe::new(self.action())
        }
    }

    pub(crate) fn phase(&mut self) -> TaskPhase {
        self.of(&TaskPhase::ALL)
    }

    pub(crate) fn exit(&mut self) -> Exit {
        if self.yes() {
            Exit::Code(self.of(&[0, 7, 255]))
        } else {
            Exit::Signal(self.of(&[1, 9, 127]))
        }
    }

    pub(crate) fn status(&mut self) -> Status {
        let mut status = Status {
            run: self.run(),
            sequence: 1 + self.upto(1 << 40),
            phase: self.phase(),
            reason: self.maybe(|rng| rng.of(Code::ALL)),
            message: self.text(),
            source: self.of(&[
                StatusSource::Agent,
                StatusSource::Master,
                StatusSource::Framework,
                StatusSource::Operator,
            ]),
            at: Timestamp(self.upto(LARGEST)),
            exit: self.maybe(Self::exit),
            usage: self.maybe(|rng| Usage {
                cpu_ms: rng.upto(LARGEST),
                memory_peak: Bytes(rng.upto(LARGEST)),
                wall_ms: rng.upto(LARGEST),
            }),
            coalesced: self.yes(),
            resized: if self.yes() { self.next_u64() } else { 0 },
            details: Default::default(),
        };
        if status.reason == Some(Code::ExecFailed) {
            status.details.exec_failure = Some(mete_model::task::ExecFailure::NotExecutable);
        }
        status
    }

    pub(crate) fn inventory(&mut self) -> Inventory {
        let mut total = self.resources();
        total.counted = Counts::NONE;
        total.counters = self.fork().counters(&total.devices, true);
        let devices = total.devices.iter().map(|share| Device {
            id: share.id.clone(),
            class: share.class.clone(),
            attributes: BTreeMap::from([("memory_mib".to_owned(), "16384".to_owned())]),
            healthy: true,
        });
        let broken = Device {
            id: DeviceId::new("broken").expect("an id"),
            class: self.class(),
            attributes: BTreeMap::new(),
            healthy: false,
        };
        let kinds = ["cpu", "memory", "disk", "cores"];
        Inventory {
            devices: devices.chain([broken]).collect(),
            labels: self.labels(),
            topology_epoch: self.next_u64(),
            boot_id: self.text(),
            enforcement: kinds
                .iter()
                .map(|kind| {
                    let value = self.of(&[
                        Enforcement::Enforced,
                        Enforcement::AffinityOnly,
                        Enforcement::AccountedOnly,
                    ]);
                    ((*kind).to_owned(), value)
                })
                .collect(),
            version: self.text(),
            fake: self.yes(),
            node_address: self.of(&["", "127.0.0.1:7444", "[::1]:1"]).to_owned(),
            topology: self.fork().maybe(|rng| Arc::new(rng.topology())),
            total,
        }
    }

    fn local(&mut self) -> Local {
        let amounts = self.list(3, |rng| {
            let page = rng.maybe(|rng| Bytes(1 << rng.small(12, 40)));
            let node = rng.small(0, 70);
            (NodeMemory { node, page }, 1 + rng.upto(LARGEST - 1))
        });
        amounts.into_iter().collect()
    }

    fn pages(&mut self) -> Pages {
        let pages = self.list(2, |rng| {
            let size = Bytes(1 << rng.small(12, 40));
            (size, 1 + rng.upto(LARGEST - 1))
        });
        pages.into_iter().collect()
    }

    fn layout(&mut self, has_cores: bool) -> Layout {
        Layout {
            whole_cores: has_cores && self.yes(),
            align: self.maybe(|rng| Align {
                level: rng.of(&Level::ALL),
                required: rng.yes(),
            }),
            spread: self.maybe(|rng| rng.of(&Level::ALL)).filter(|_| has_cores),
        }
    }

    fn topology(&mut self) -> Topology {
        let kinds = [CoreKind::Plain, CoreKind::Performance, CoreKind::Efficient];
        let cores = self.list(4, |rng| Core {
            threads: [rng.small(0, 255)].into_iter().collect(),
            socket: rng.small(0, 3),
            die: rng.small(0, 3),
            core: rng.small(0, 255),
            cache: rng.small(0, 255),
            node: rng.maybe(|rng| rng.small(0, 70)),
            kind: rng.of(&kinds),
            isolated: rng.yes(),
        });
        let nodes = self.list(3, |rng| Node {
            id: rng.small(0, 70),
            memory: Bytes(rng.upto(LARGEST)),
            distances: rng.list(3, |rng| rng.small(10, 255)),
        });
        let devices = self.list(2, |rng| {
            let id = DeviceId::new(&format!("dev-{}", rng.small(0, 9)));
            (id.expect("an id"), rng.list(2, |rng| rng.small(0, 70)))
        });
        Topology {
            cores,
            nodes,
            devices: devices.into_iter().collect(),
            reserved: self.list(2, |rng| rng.small(0, 255)).into_iter().collect(),
            links: self.fork().list(1, |_| mete_model::topology::Link {
                pair: ["a", "b"].map(|id| DeviceId::new(id).expect("an id")),
                weight: 1,
            }),
            disks: self
                .fork()
                .list(2, |rng| mete_model::topology::BlockDevice {
                    name: "sda".to_owned(),
                    size: Bytes(rng.upto(LARGEST)),
                    rotational: rng.yes(),
                    node: rng.maybe(|rng| rng.small(0, 7)),
                }),
            offline: self.list(2, |rng| rng.small(0, 255)).into_iter().collect(),
        }
    }
}
