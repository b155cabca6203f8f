//! Random scenarios. They are written as scenario files, so that a finding can become a written scenario.

use super::Property;
use mete_simulator::random::Rng;

/// A family of random scenarios.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Workload {
    /// Two to four nodes, on which borrowers meet owners while nodes fail and quotas change.
    Owners,
    /// The same, where most victims can be suspended.
    Suspensions,
    /// The same on 60 mixed nodes.
    Large,
    /// Backlogs of tasks that end, among them a job that needs most of the cluster.
    Backlogs,
}

impl Workload {
    /// The properties to check. Searching a large cluster for better victims takes too long.
    #[must_use]
    pub(crate) fn properties(self) -> &'static [Property] {
        match self {
            Self::Owners | Self::Suspensions | Self::Backlogs => &Property::ALL,
            Self::Large => &[Property::Splitting, Property::Independence],
        }
    }
}

/// The scenario file of a seed.
#[must_use]
pub(crate) fn generate(workload: Workload, seed: u64) -> String {
    let mut generator = Generator {
        rng: Rng::new(seed).fork("properties"),
        costs: Rng::new(seed).fork("costs"),
        suspends: workload == Workload::Suspensions,
        lines: Vec::new(),
        nodes: 0,
        capacity: [0; 4],
        roles: Vec::new(),
        jobs: 0,
        now: 0,
    };
    match workload {
        Workload::Owners | Workload::Suspensions => generator.owners(2 + seed % 3),
        Workload::Large => generator.owners(60),
        Workload::Backlogs => generator.backlogs(),
    }
    format!(
        "until = \"{}s\"\n{}\n",
        generator.now,
        generator.lines.join("\n")
    )
}

/// By the kinds of [`KINDS`].
type Amounts = [u64; 4];

const KINDS: [&str; 4] = ["cpu", "gpu/a100", "gpu/t4", "count/solver"];
const CPU: usize = 0;
const MODELS: [(usize, &str); 2] = [(1, "a100"), (2, "t4")];
const LICENCE: usize = 3;
const MAX_DEPTH: usize = 3;

#[derive(Clone)]
struct Role {
    path: String,
    guarantee: Amounts,
    /// Its GPUs are guaranteed by model.
    names_models: bool,
}

impl Role {
    fn guarantee_key(&self) -> String {
        let mut amounts: Vec<_> = KINDS.into_iter().zip(self.guarantee).collect();
        if !self.names_models {
            let gpus = amounts.drain(CPU + 1..LICENCE).map(|it| it.1).sum();
            amounts.push(("gpu", gpus));
        }
        let set = amounts.iter().filter(|(_, amount)| *amount > 0);
        let set: Vec<_> = set
            .map(|(kind, amount)| format!("\"{kind}\" = {amount}"))
            .collect();
        format!("guarantee = {{ {} }}", set.join(", "))
    }
}

struct Generator {
    rng: Rng,
    costs: Rng,
    suspends: bool,
    lines: Vec<String>,
    nodes: u64,
    capacity: Amounts,
    roles: Vec<Role>,
    jobs: u64,
    /// In seconds.
    now: u64,
}

impl Generator {
    fn pick<T: Clone>(&mut self, from: &[T]) -> T {
        from[self.rng.index(from.len())].clone()
    }

    fn table(&mut self, name: &str, keys: &[String]) {
        self.lines
            .push(format!("{name} = {{ {} }}", keys.join(", ")));
    }

    fn step(&mut self, after: u64) {
        self.now += after;
        self.lines.push(format!("[[then]]\nat = \"{}s\"", self.now));
    }

    fn owners(&mut self, nodes: u64) {
        self.add_nodes(nodes);
        let reclaim = self.pick(&["guarantee", "guarantee", "fair"]);
        self.add_roles(None, reclaim);
        // Some owners get their guarantee only after others have borrowed it.
        let late = self.roles[0].clone();
        let is_late = !self.roles[1].path.contains('/') && self.rng.chance(400);
        if is_late && let Some(line) = self.lines.iter_mut().find(|it| it.starts_with("roles")) {
            *line = line.replace(&late.guarantee_key(), "guarantee = {}");
        }
        for _ in 0..self.rng.between(1, 3) {
            self.step(1);
            let count = self.rng.between(nodes, 4 * nodes);
            self.submit(false, 1, count);
        }
        let mut lost = None;
        for _ in 0..self.rng.between(1, 4) {
            let after = self.pick(&[0, 1, 3, 12, 12]);
            self.step(after);
            self.event(&mut lost);
        }
        if is_late {
            self.step(12);
            self.table(&format!("roles.{}", late.path), &[late.guarantee_key()]);
        }
        self.step(18);
        let count = self.rng.between(2, 6 + nodes);
        self.submit(true, 1, count);
        self.now += self.pick(&[20, 20, 20, 70]);
    }

    fn add_nodes(&mut self, nodes: u64) {
        self.nodes = nodes;
        let gpu_nodes = self.pick(&[0, 600, 600, 1000]).max(nodes * 10);
        for index in 0..nodes {
            let (cpus, rack) = (self.pick(&[4, 7, 8]), self.rng.below(2));
            self.capacity[CPU] += cpus;
            let mut keys = vec![format!(
                "cpus = {cpus}, memory = \"16GiB\", labels = {{ rack = \"r{rack}\" }}"
            )];
            if self.rng.chance(gpu_nodes) {
                let (gpus, (kind, model)) = (self.pick(&[2, 4]), self.pick(&MODELS));
                self.capacity[kind] += gpus;
                keys.push(format!("gpus = \"{gpus}:{model}\""));
            }
            self.table(&format!("nodes.n{index}"), &keys);
        }
        if self.rng.chance(300) {
            self.capacity[LICENCE] = 2 * nodes;
            self.lines
                .push(format!("root.count.solver = {}", 2 * nodes));
        }
    }

    /// Divides the cluster, or a role's guarantee, among new roles.
    fn add_roles(&mut self, parent: Option<&Role>, reclaim: &str) {
        let mut left = parent.map_or(self.capacity, |it| it.guarantee);
        left[CPU] *= u64::from(self.rng.chance(750));
        let prefix = parent.map_or(String::new(), |it| format!("{}/", it.path));
        for index in 0..self.rng.between(2, 3) {
            let role = Role {
                path: format!("{prefix}r{index}"),
                guarantee: left.each_mut().map(|left| {
                    let part = *left * self.pick(&[0, 0, 1, 2, 3, 4]) / 4;
                    *left -= part;
                    part
                }),
                names_models: parent.map_or(self.rng.chance(500), |it| it.names_models),
            };
            let grace = self.pick(&[5, 5, 5, 9]);
            let mut keys = vec![
                role.guarantee_key(),
                format!("grace = \"{grace}s\", reclaim = \"{reclaim}\", max_band = \"production\""),
            ];
            let limit = role.guarantee[CPU] + self.rng.between(1, 2 * self.nodes);
            let limit = format!("limit = {{ cpu = {limit} }}, limit_delay = \"2s\"");
            self.some_of(
                &mut keys,
                &[
                    (120, &limit),
                    (100, "movable = false"),
                    (80, "strict_owner = true"),
                    (150, "weight = 3"),
                ],
            );
            self.table(&format!("roles.\"{}\"", role.path), &keys);
            self.roles.push(role.clone());
            if role.path.split('/').count() < MAX_DEPTH && self.rng.chance(220) {
                self.add_roles(Some(&role), reclaim);
            }
        }
    }

    /// Adds each option with its probability in a thousand.
    fn some_of(&mut self, keys: &mut Vec<String>, options: &[(u64, &str)]) {
        let chosen = options
            .iter()
            .filter(|(permille, _)| self.rng.chance(*permille));
        keys.extend(chosen.map(|(_, key)| (*key).to_owned()));
    }

    fn event(&mut self, lost: &mut Option<u64>) {
        let (count, job) = (
            self.rng.between(2, 10 + self.nodes),
            self.rng.below(self.jobs),
        );
        match self.rng.below(10) {
            0 => self.lines.push(format!("stop = [\"j{job:03}\"]")),
            1 => match lost.take() {
                Some(node) => self.lines.push(format!("return = [\"n{node}\"]")),
                None => {
                    let node = lost.insert(self.rng.below(self.nodes));
                    self.lines.push(format!("lose = [\"n{node}\"]"));
                    // Long enough for the master to declare it unreachable.
                    self.now += 45;
                }
            },
            2 => {
                let role = self.pick(&self.roles.clone());
                let limit = role.guarantee[CPU] + self.nodes;
                let limit = format!("limit = {{ cpu = {limit} }}, limit_delay = \"2s\"");
                self.table(&format!("roles.\"{}\"", role.path), &[limit]);
            }
            3..6 => self.submit(true, count, 1),
            6..9 => self.submit(true, 1, count),
            _ => self.submit(false, 1, count),
        }
    }

    /// Submits equal jobs of `count` tasks: small ones of a likely owner, or large ones of a
    /// likely borrower.
    fn submit(&mut self, is_owner: bool, jobs: u64, mut count: u64) {
        let mut roles = [0; 2].map(|_| self.pick(&self.roles.clone()));
        roles.sort_by_key(|role| role.guarantee.iter().sum::<u64>());
        let role = &roles[usize::from(is_owner)].path;
        let sizes = if is_owner {
            [1, 1, 1, 2, 3]
        } else {
            [1, 2, 2, 4, 4]
        };
        let (cpus, memory) = (self.pick(&sizes), self.pick(&[1, 1, 2, 6]));
        let mut keys = vec![format!(
            "role = \"{role}\", cpus = {cpus}, memory = \"{memory}GiB\""
        )];
        let (kind, model) = self.pick(&MODELS);
        if self.capacity[kind] > 0 && self.rng.chance(800) {
            let whole = self.pick(&sizes).to_string();
            let gpus = self.pick(&[whole.as_str(), &whole, &whole, &whole, "0.5", "0.6"]);
            let named = if self.rng.chance(400) {
                format!(":{model}")
            } else {
                String::new()
            };
            keys.push(format!("gpus = \"{gpus}{named}\""));
        }
        if count > 1 && self.rng.chance(200) {
            let min = self.rng.between(2, count.min(4));
            count = self.pick(&[min, min, count]);
            keys.push(format!("min = {min}"));
            self.some_of(&mut keys, &[(300, "together = \"rack\"")]);
        }
        let band = self.pick(&["band = \"production\"", "band = \"spill\""]);
        let licensed = self.capacity[LICENCE].min(1) * 500;
        let short = if jobs > 1 { 200 } else { 0 };
        let options = [
            (250, band),
            (licensed, "licences = { solver = 1 }"),
            (short, "runs = \"3s\""),
            (100, "pinned = true"),
            (100, "constraint = \"rack=r0\""),
            (400, "stops = \"2s\""),
        ];
        self.some_of(&mut keys, &options);
        keys.push(format!("count = {count}"));
        let costs = [
            "cost = {}",
            "cost = { protected = true }",
            "cost = { keeps_work = true }",
        ];
        let cost = costs.get(self.costs.index(6)).copied();
        let suspendable = self.suspends.then_some("cost = { suspendable = true }");
        keys.extend(cost.or(suspendable).map(str::to_owned));
        for _ in 0..jobs {
            self.table(&format!("claims.j{:03}", self.jobs), &keys);
            self.jobs += 1;
        }
    }

    fn backlogs(&mut self) {
        let (nodes, roles) = (self.rng.between(1, 3), self.rng.between(2, 3));
        self.lines
            .push(format!("nodes.n = {{ count = {nodes}, cpus = 4 }}"));
        let reclaim = self.pick(&["never", "fair"]);
        for role in 0..=roles {
            let mut keys = vec![format!(
                "reclaim = \"{reclaim}\", grace = \"2s\", starve_after = \"10s\""
            )];
            self.some_of(&mut keys, &[(200, "weight = 5")]);
            self.table(&format!("roles.r{role}"), &keys);
        }
        for role in 0..=roles {
            self.step(3);
            let (runs, wide) = (
                self.rng.between(11, 20),
                self.rng.between(nodes.div_ceil(2), nodes),
            );
            let mut keys = vec![format!("role = \"r{role}\", runs = \"{runs}s\"")];
            keys.push(match role < roles {
                true => format!("count = 1000, cpus = {}", self.pick(&[1, 2, 4, 4])),
                false => format!("count = {wide}, min = {wide}, cpus = 4"),
            });
            self.some_of(&mut keys, &[(700, "time_limit = \"25s\"")]);
            self.table(&format!("claims.j{role}"), &keys);
        }
        self.now += 180;
    }
}
