//! Generates a fake `/sys` and `/proc` tree from a short description of a machine.
//!
//! A description has one setting per line. The defaults describe a plain single-core machine.
//!
//! ```text
//! sockets 2                  physical packages
//! nodes 4                    NUMA nodes in each; 0 = the kernel reports none
//! caches 2                   last-level caches in each node
//! cores 4x2 [performance]    cores in each cache, threads in each; repeat for another core type
//! threads apart | together   0 and 8 are one core of 8, or 0 and 1
//! ids 0,8                    NUMA node ids
//! memory 64GiB [on 0-3]      of each node
//! pages 2MiB 512 [free 500] [on 0-3]
//! devices 2-33 96GiB         NUMA nodes of device memory, without CPUs
//! offline 12-23              CPUs
//! isolated 4-7
//! split 5                    CPUs that are missing in their neighbours' cache
//! pci 0000:3b:00.0 0302 10de 1      address, class, vendor, NUMA node
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::path::Path;

type Set = BTreeSet<usize>;

/// One logical CPU.
#[derive(Clone, Debug)]
struct Cpu {
    socket: usize,
    /// Counted over the whole machine.
    node: usize,
    cache: usize,
    core: usize,
    /// Counted within its socket.
    core_id: usize,
    sort: String,
}

#[derive(Debug)]
struct Machine {
    cpus: Vec<Cpu>,
    ids: Vec<usize>,
    memory: BTreeMap<usize, u64>,
    /// By node, size and count.
    pages: BTreeMap<(usize, u64), (u64, u64)>,
    device_nodes: Set,
    online: Set,
    isolated: Set,
    split: Set,
    pci: Vec<Vec<String>>,
    has_nodes: bool,
    sockets: usize,
}

/// Writes the machine below `at`, as `sys` and `proc`.
///
/// # Panics
/// The description has no meaning, or nothing can be written there.
pub fn write(description: &str, at: &Path) {
    let machine = Machine::read(description);
    let put = |path: String, content: &str| {
        let path = at.join(path);
        std::fs::create_dir_all(path.parent().expect("below")).expect("a directory");
        std::fs::write(path, format!("{content}\n")).expect("a file");
    };
    machine.write_cpus(&put);
    machine.write_nodes(&put);
    machine.write_rest(&put);
}

/// The numbers of a kernel list.
fn set(text: &str) -> Set {
    let range = |piece: &str| {
        let (first, last) = piece.split_once('-').unwrap_or((piece, piece));
        first.parse().expect("a number")..=last.parse().expect("a number")
    };
    let pieces = text.trim().split(',').filter(|piece| !piece.is_empty());
    pieces.flat_map(range).collect()
}

fn list<'a>(numbers: impl IntoIterator<Item = &'a usize>) -> String {
    let numbers: Vec<String> = numbers.into_iter().map(ToString::to_string).collect();
    numbers.join(",")
}

/// As the kernel writes sets as bits: words of 32, the highest first.
fn mask<'a>(numbers: impl IntoIterator<Item = &'a usize>) -> String {
    let numbers: Set = numbers.into_iter().copied().collect();
    let words = numbers.last().map_or(1, |last| last / 32 + 1);
    let word = |at: usize| {
        let here = numbers.iter().filter(|number| *number / 32 == at);
        format!(
            "{:08x}",
            here.fold(0_u32, |bits, number| bits | 1 << (number % 32))
        )
    };
    let words: Vec<String> = (0..words).rev().map(word).collect();
    words.join(",")
}

fn bytes(text: &str) -> u64 {
    let units = [("KiB", 10), ("MiB", 20), ("GiB", 30), ("B", 0)];
    let unit = units
        .iter()
        .find_map(|(unit, shift)| Some((text.strip_suffix(unit)?, shift)));
    let (number, shift) = unit.expect("a size with its unit");
    number.parse::<u64>().expect("a size") << shift
}

impl Machine {
    fn read(description: &str) -> Self {
        let lines = description.lines().map(str::split_whitespace);
        let lines: Vec<Vec<&str>> = lines.map(Iterator::collect).collect();
        let of = |word: &str| {
            let lines = lines.iter().filter(|line| line.first() == Some(&word));
            lines.map(|line| line[1..].to_vec()).collect::<Vec<_>>()
        };
        let one = |word: &str| of(word).first().map(|line| line[0].to_owned());
        let number = |word: &str| one(word).map(|text| text.parse::<usize>().expect("a number"));
        let sockets = number("sockets").unwrap_or(1);
        let named = number("nodes").unwrap_or(1);
        let nodes = sockets * named.max(1);
        let ids: Vec<usize> =
            one("ids").map_or((0..nodes).collect(), |ids| set(&ids).into_iter().collect());
        let cpus = cpus(
            sockets,
            named.max(1),
            number("caches").unwrap_or(1),
            &of("cores"),
            one("threads").as_deref() != Some("together"),
        );
        let on = |line: &[&str]| {
            let on = line.iter().position(|word| *word == "on");
            on.map_or(ids.iter().copied().collect(), |at| set(line[at + 1]))
        };
        let mut memory: BTreeMap<usize, u64> = ids.iter().map(|id| (*id, 4 << 30)).collect();
        for line in of("memory") {
            memory.extend(on(&line).into_iter().map(|node| (node, bytes(line[0]))));
        }
        let mut device_nodes = Set::new();
        for line in of("devices") {
            device_nodes.extend(set(line[0]));
            memory.extend(set(line[0]).into_iter().map(|node| (node, bytes(line[1]))));
        }
        let mut pages = BTreeMap::new();
        for line in of("pages") {
            let total: u64 = line[1].parse().expect("a count");
            let free = line.iter().position(|word| *word == "free");
            let free = free.map_or(total, |at| line[at + 1].parse().expect("a count"));
            let nodes = on(&line).into_iter();
            pages.extend(nodes.map(|node| ((node, bytes(line[0])), (total, free))));
        }
        let cpus_of = |word: &str| one(word).map_or(Set::new(), |text| set(&text));
        let offline = cpus_of("offline");
        Self {
            online: (0..cpus.len())
                .filter(|cpu| !offline.contains(cpu))
                .collect(),
            cpus,
            ids,
            memory,
            pages,
            device_nodes,
            isolated: cpus_of("isolated"),
            split: cpus_of("split"),
            pci: of("pci")
                .iter()
                .map(|line| line.iter().map(|word| (*word).to_owned()).collect())
                .collect(),
            has_nodes: named > 0,
            sockets,
        }
    }

    /// Online CPUs that are like this one in some way.
    fn like(&self, cpu: usize, same: impl Fn(&Cpu, &Cpu) -> bool) -> Vec<&usize> {
        let like = |other: &&usize| same(&self.cpus[cpu], &self.cpus[**other]);
        self.online.iter().filter(like).collect()
    }

    fn write_cpus(&self, put: &impl Fn(String, &str)) {
        let all: Vec<usize> = (0..self.cpus.len()).collect();
        let root = "sys/devices/system/cpu";
        put(format!("{root}/online"), &list(&self.online));
        put(format!("{root}/present"), &list(&all));
        put(
            format!("{root}/possible"),
            &format!("0-{}", all.len().max(8) - 1),
        );
        put(format!("{root}/kernel_max"), "8191");
        put(format!("{root}/isolated"), &list(&self.isolated));
        for cpu in all {
            let is_online = self.online.contains(&cpu);
            if cpu > 0 {
                put(
                    format!("{root}/cpu{cpu}/online"),
                    if is_online { "1" } else { "0" },
                );
            }
            if is_online {
                self.write_cpu(cpu, &format!("{root}/cpu{cpu}"), put);
            }
        }
        for (sort, folder) in [("performance", "cpu_core"), ("efficient", "cpu_atom")] {
            let here = self
                .online
                .iter()
                .filter(|cpu| self.cpus[**cpu].sort == sort);
            let here: Vec<&usize> = here.collect();
            if !here.is_empty() {
                put(format!("sys/devices/{folder}/cpus"), &list(here));
            }
        }
    }

    fn write_cpu(&self, cpu: usize, folder: &str, put: &impl Fn(String, &str)) {
        let own = &self.cpus[cpu];
        let threads = self.like(cpu, |one, other| one.core == other.core);
        let package = self.like(cpu, |one, other| one.socket == other.socket);
        for (file, content) in [
            ("physical_package_id", own.socket.to_string()),
            ("core_id", own.core_id.to_string()),
            ("die_id", "0".to_owned()),
            ("thread_siblings_list", list(threads.iter().copied())),
            ("thread_siblings", mask(threads.iter().copied())),
            ("core_siblings_list", list(package.iter().copied())),
            ("core_siblings", mask(package)),
        ] {
            put(format!("{folder}/topology/{file}"), &content);
        }
        let last = self.like(cpu, |one, other| one.cache == other.cache);
        let is_split = |cpu: usize| self.split.contains(&cpu);
        let last = last
            .into_iter()
            .filter(|other| is_split(cpu) || !is_split(**other));
        let caches = [
            ("1", "Data", "32K", threads.clone()),
            ("1", "Instruction", "32K", threads.clone()),
            ("2", "Unified", "1024K", threads),
            ("3", "Unified", "16384K", last.collect()),
        ];
        for (index, (level, kind, size, shared)) in caches.into_iter().enumerate() {
            let folder = format!("{folder}/cache/index{index}");
            put(format!("{folder}/level"), level);
            put(format!("{folder}/type"), kind);
            put(format!("{folder}/size"), size);
            put(
                format!("{folder}/shared_cpu_map"),
                &mask(shared.iter().copied()),
            );
            put(format!("{folder}/shared_cpu_list"), &list(shared));
        }
    }

    fn write_nodes(&self, put: &impl Fn(String, &str)) {
        for (size, totals) in self.sizes() {
            let folder = format!("sys/kernel/mm/hugepages/hugepages-{}kB", size >> 10);
            put(format!("{folder}/nr_hugepages"), &totals.0.to_string());
            put(format!("{folder}/free_hugepages"), &totals.1.to_string());
        }
        if !self.has_nodes {
            return;
        }
        let root = "sys/devices/system/node";
        let all: Set = self.ids.iter().chain(&self.device_nodes).copied().collect();
        put(format!("{root}/online"), &list(&all));
        put(format!("{root}/possible"), "0-63");
        for id in &all {
            let folder = format!("{root}/node{id}");
            let index = self.ids.iter().position(|known| known == id);
            let here = |cpu: &usize| Some(self.cpus[*cpu].node) == index;
            let cpus: Vec<&usize> = self.online.iter().filter(|cpu| here(cpu)).collect();
            put(format!("{folder}/cpulist"), &list(cpus.iter().copied()));
            put(format!("{folder}/cpumap"), &mask(cpus));
            for cpu in (0..self.cpus.len())
                .filter(here)
                .filter(|cpu| !self.online.contains(cpu))
            {
                put(format!("{folder}/cpu{cpu}/online"), "0");
            }
            let kib = self.memory.get(id).copied().unwrap_or(0) >> 10;
            put(
                format!("{folder}/meminfo"),
                &format!("Node {id} MemTotal: {kib} kB"),
            );
            let distances = all.iter().map(|to| self.distance(*id, *to).to_string());
            put(
                format!("{folder}/distance"),
                &distances.collect::<Vec<_>>().join(" "),
            );
            for size in self.sizes().keys() {
                let (total, free) = self.pages.get(&(*id, *size)).copied().unwrap_or_default();
                let folder = format!("{folder}/hugepages/hugepages-{}kB", size >> 10);
                put(format!("{folder}/nr_hugepages"), &total.to_string());
                put(format!("{folder}/free_hugepages"), &free.to_string());
                put(format!("{folder}/surplus_hugepages"), "0");
            }
        }
    }

    /// Sizes of huge pages, with how many there are and are free in all.
    fn sizes(&self) -> BTreeMap<u64, (u64, u64)> {
        let mut sizes: BTreeMap<u64, (u64, u64)> = BTreeMap::new();
        for ((_, size), (total, free)) in &self.pages {
            let sum = sizes.entry(*size).or_default();
            *sum = (sum.0 + total, sum.1 + free);
        }
        sizes
    }

    /// Memory of devices hangs on the sockets in turn.
    fn distance(&self, from: usize, to: usize) -> usize {
        let socket = |id: usize| match self.ids.iter().position(|known| *known == id) {
            Some(index) => index * self.sockets / self.ids.len(),
            None => id % self.sockets,
        };
        let is_device = |id| self.device_nodes.contains(&id);
        match (from == to, socket(from) == socket(to)) {
            (true, _) => 10,
            (false, true) if is_device(from) || is_device(to) => 80,
            (false, true) => 12,
            (false, false) if is_device(from) || is_device(to) => 120,
            (false, false) => 32,
        }
    }

    fn write_rest(&self, put: &impl Fn(String, &str)) {
        for device in &self.pci {
            let folder = format!("sys/bus/pci/devices/{}", device[0]);
            put(format!("{folder}/class"), &format!("0x{}00", device[1]));
            put(format!("{folder}/vendor"), &format!("0x{}", device[2]));
            put(format!("{folder}/device"), "0x0001");
            put(format!("{folder}/numa_node"), &device[3]);
        }
        let kib: u64 = self.memory.values().map(|bytes| bytes >> 10).sum();
        put(
            "proc/meminfo".to_owned(),
            &format!("MemTotal: {kib} kB\nMemFree: 1 kB"),
        );
        put("proc/sys/kernel/hostname".to_owned(), "box");
        let boot = "11111111-2222-3333-4444-555555555555";
        put("proc/sys/kernel/random/boot_id".to_owned(), boot);
        let mut cpuinfo = String::new();
        for cpu in &self.online {
            writeln!(cpuinfo, "processor\t: {cpu}\nmodel name\t: imagined\n").expect("a text");
        }
        put("proc/cpuinfo".to_owned(), &cpuinfo);
    }
}

fn cpus(
    sockets: usize,
    nodes: usize,
    caches: usize,
    sorts: &[Vec<&str>],
    are_threads_apart: bool,
) -> Vec<Cpu> {
    let plain = vec![vec!["1x1"]];
    let sorts = if sorts.is_empty() { &plain } else { sorts };
    let mut cores: Vec<(Cpu, usize)> = Vec::new();
    for cache in 0..sockets * nodes * caches {
        let (node, socket) = (cache / caches, cache / caches / nodes);
        for sort in sorts {
            let (count, threads) = sort[0].split_once('x').expect("COREStxTHREADS");
            for _ in 0..count.parse().expect("a number") {
                let core = cores.len();
                let before = cores
                    .iter()
                    .filter(|(other, _)| other.socket == socket)
                    .count();
                let cpu = Cpu {
                    socket,
                    node,
                    cache,
                    core,
                    core_id: before,
                    sort: sort.get(1).copied().unwrap_or_default().to_owned(),
                };
                cores.push((cpu, threads.parse().expect("a number")));
            }
        }
    }
    if !are_threads_apart {
        let threads = |(cpu, threads): (Cpu, usize)| std::iter::repeat_n(cpu, threads);
        return cores.into_iter().flat_map(threads).collect();
    }
    let most = cores.iter().map(|(_, threads)| *threads).max().unwrap_or(0);
    let turn = |turn: usize| cores.iter().filter(move |(_, threads)| turn < *threads);
    (0..most)
        .flat_map(turn)
        .map(|(cpu, _)| cpu.clone())
        .collect()
}
