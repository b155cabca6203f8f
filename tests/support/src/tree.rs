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
    core_type: String,
}

#[derive(Debug)]
struct Machine {
    cpus: Vec<Cpu>,
    ids: Vec<usize>,
    memory: BTreeMap<usize, u64>,
    /// Total and free pages, by node and page size.
    pages: BTreeMap<(usize, u64), (u64, u64)>,
    device_nodes: Set,
    online: Set,
    isolated: Set,
    split: Set,
    pci: Vec<Vec<String>>,
    has_nodes: bool,
    sockets: usize,
}

/// Writes the machine's `sys` and `proc` below `root`.
///
/// # Panics
/// If the description is invalid or `root` is not writable.
pub fn write(description: &str, root: &Path) {
    let machine = Machine::read(description);
    let write_file = |path: String, content: &str| {
        let path = root.join(path);
        std::fs::create_dir_all(path.parent().expect("below")).expect("a directory");
        std::fs::write(path, format!("{content}\n")).expect("a file");
    };
    machine.write_cpus(&write_file);
    machine.write_nodes(&write_file);
    machine.write_rest(&write_file);
}

/// Parses a list such as `0-3,8`.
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

/// Formats a kernel bit mask: 32-bit words, highest first.
fn mask<'a>(numbers: impl IntoIterator<Item = &'a usize>) -> String {
    let numbers: Set = numbers.into_iter().copied().collect();
    let words = numbers.last().map_or(1, |last| last / 32 + 1);
    let word = |index: usize| {
        let members = numbers.iter().filter(|number| *number / 32 == index);
        format!(
            "{:08x}",
            members.fold(0_u32, |bits, number| bits | 1 << (number % 32))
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
        let nodes_per_socket = number("nodes").unwrap_or(1);
        let nodes = sockets * nodes_per_socket.max(1);
        let ids: Vec<usize> =
            one("ids").map_or((0..nodes).collect(), |ids| set(&ids).into_iter().collect());
        let cpus = cpus(
            sockets,
            nodes_per_socket.max(1),
            number("caches").unwrap_or(1),
            &of("cores"),
            one("threads").as_deref() != Some("together"),
        );
        let on = |line: &[&str]| {
            let on = line.iter().position(|word| *word == "on");
            on.map_or(ids.iter().copied().collect(), |index| set(line[index + 1]))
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
            let free = free.map_or(total, |index| line[index + 1].parse().expect("a count"));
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
            has_nodes: nodes_per_socket > 0,
            sockets,
        }
    }

    /// The online CPUs that are related to `cpu` by `same`.
    fn siblings(&self, cpu: usize, same: impl Fn(&Cpu, &Cpu) -> bool) -> Vec<&usize> {
        let is_sibling = |other: &&usize| same(&self.cpus[cpu], &self.cpus[**other]);
        self.online.iter().filter(is_sibling).collect()
    }

    fn write_cpus(&self, write_file: &impl Fn(String, &str)) {
        let all: Vec<usize> = (0..self.cpus.len()).collect();
        let root = "sys/devices/system/cpu";
        write_file(format!("{root}/online"), &list(&self.online));
        write_file(format!("{root}/present"), &list(&all));
        write_file(
            format!("{root}/possible"),
            &format!("0-{}", all.len().max(8) - 1),
        );
        write_file(format!("{root}/kernel_max"), "8191");
        write_file(format!("{root}/isolated"), &list(&self.isolated));
        for cpu in all {
            let is_online = self.online.contains(&cpu);
            if cpu > 0 {
                write_file(
                    format!("{root}/cpu{cpu}/online"),
                    if is_online { "1" } else { "0" },
                );
            }
            if is_online {
                self.write_cpu(cpu, &format!("{root}/cpu{cpu}"), write_file);
            }
        }
        for (core_type, folder) in [("performance", "cpu_core"), ("efficient", "cpu_atom")] {
            let members = self
                .online
                .iter()
                .filter(|cpu| self.cpus[**cpu].core_type == core_type);
            let members: Vec<&usize> = members.collect();
            if !members.is_empty() {
                write_file(format!("sys/devices/{folder}/cpus"), &list(members));
            }
        }
    }

    fn write_cpu(&self, cpu: usize, folder: &str, write_file: &impl Fn(String, &str)) {
        let own = &self.cpus[cpu];
        let threads = self.siblings(cpu, |one, other| one.core == other.core);
        let package = self.siblings(cpu, |one, other| one.socket == other.socket);
        for (file, content) in [
            ("physical_package_id", own.socket.to_string()),
            ("core_id", own.core_id.to_string()),
            ("die_id", "0".to_owned()),
            ("thread_siblings_list", list(threads.iter().copied())),
            ("thread_siblings", mask(threads.iter().copied())),
            ("core_siblings_list", list(package.iter().copied())),
            ("core_siblings", mask(package)),
        ] {
            write_file(format!("{folder}/topology/{file}"), &content);
        }
        let last = self.siblings(cpu, |one, other| one.cache == other.cache);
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
            write_file(format!("{folder}/level"), level);
            write_file(format!("{folder}/type"), kind);
            write_file(format!("{folder}/size"), size);
            write_file(
                format!("{folder}/shared_cpu_map"),
                &mask(shared.iter().copied()),
            );
            write_file(format!("{folder}/shared_cpu_list"), &list(shared));
        }
    }

    fn write_nodes(&self, write_file: &impl Fn(String, &str)) {
        for (size, totals) in self.sizes() {
            let folder = format!("sys/kernel/mm/hugepages/hugepages-{}kB", size >> 10);
            write_file(format!("{folder}/nr_hugepages"), &totals.0.to_string());
            write_file(format!("{folder}/free_hugepages"), &totals.1.to_string());
        }
        if !self.has_nodes {
            return;
        }
        let root = "sys/devices/system/node";
        let all: Set = self.ids.iter().chain(&self.device_nodes).copied().collect();
        write_file(format!("{root}/online"), &list(&all));
        write_file(format!("{root}/possible"), "0-63");
        for id in &all {
            let folder = format!("{root}/node{id}");
            let index = self.ids.iter().position(|known| known == id);
            let is_local = |cpu: &usize| Some(self.cpus[*cpu].node) == index;
            let cpus: Vec<&usize> = self.online.iter().filter(|cpu| is_local(cpu)).collect();
            write_file(format!("{folder}/cpulist"), &list(cpus.iter().copied()));
            write_file(format!("{folder}/cpumap"), &mask(cpus));
            for cpu in (0..self.cpus.len())
                .filter(is_local)
                .filter(|cpu| !self.online.contains(cpu))
            {
                write_file(format!("{folder}/cpu{cpu}/online"), "0");
            }
            let kib = self.memory.get(id).copied().unwrap_or(0) >> 10;
            write_file(
                format!("{folder}/meminfo"),
                &format!("Node {id} MemTotal: {kib} kB"),
            );
            let distances = all.iter().map(|to| self.distance(*id, *to).to_string());
            write_file(
                format!("{folder}/distance"),
                &distances.collect::<Vec<_>>().join(" "),
            );
            for size in self.sizes().keys() {
                let (total, free) = self.pages.get(&(*id, *size)).copied().unwrap_or_default();
                let folder = format!("{folder}/hugepages/hugepages-{}kB", size >> 10);
                write_file(format!("{folder}/nr_hugepages"), &total.to_string());
                write_file(format!("{folder}/free_hugepages"), &free.to_string());
                write_file(format!("{folder}/surplus_hugepages"), "0");
            }
        }
    }

    /// Total and free huge pages, by page size.
    fn sizes(&self) -> BTreeMap<u64, (u64, u64)> {
        let mut sizes: BTreeMap<u64, (u64, u64)> = BTreeMap::new();
        for ((_, size), (total, free)) in &self.pages {
            let sum = sizes.entry(*size).or_default();
            *sum = (sum.0 + total, sum.1 + free);
        }
        sizes
    }

    /// Device memory nodes are attached to the sockets round-robin.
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

    fn write_rest(&self, write_file: &impl Fn(String, &str)) {
        for device in &self.pci {
            let folder = format!("sys/bus/pci/devices/{}", device[0]);
            write_file(format!("{folder}/class"), &format!("0x{}00", device[1]));
            write_file(format!("{folder}/vendor"), &format!("0x{}", device[2]));
            write_file(format!("{folder}/device"), "0x0001");
            write_file(format!("{folder}/numa_node"), &device[3]);
        }
        let kib: u64 = self.memory.values().map(|bytes| bytes >> 10).sum();
        write_file(
            "proc/meminfo".to_owned(),
            &format!("MemTotal: {kib} kB\nMemFree: 1 kB"),
        );
        write_file("proc/sys/kernel/hostname".to_owned(), "box");
        let boot = "11111111-2222-3333-4444-555555555555";
        write_file("proc/sys/kernel/random/boot_id".to_owned(), boot);
        let mut cpuinfo = String::new();
        for cpu in &self.online {
            writeln!(cpuinfo, "processor\t: {cpu}\nmodel name\t: imagined\n").expect("a text");
        }
        write_file("proc/cpuinfo".to_owned(), &cpuinfo);
    }
}

fn cpus(
    sockets: usize,
    nodes: usize,
    caches: usize,
    core_types: &[Vec<&str>],
    are_threads_apart: bool,
) -> Vec<Cpu> {
    let plain = vec![vec!["1x1"]];
    let core_types = if core_types.is_empty() {
        &plain
    } else {
        core_types
    };
    let mut cores: Vec<(Cpu, usize)> = Vec::new();
    for cache in 0..sockets * nodes * caches {
        let (node, socket) = (cache / caches, cache / caches / nodes);
        for core_type in core_types {
            let (count, threads) = core_type[0].split_once('x').expect("COREStxTHREADS");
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
                    core_type: core_type.get(1).copied().unwrap_or_default().to_owned(),
                };
                cores.push((cpu, threads.parse().expect("a number")));
            }
        }
    }
    if !are_threads_apart {
        let threads = |(cpu, threads): (Cpu, usize)| std::iter::repeat_n(cpu, threads);
        return cores.into_iter().flat_map(threads).collect();
    }
    let max_threads = cores.iter().map(|(_, threads)| *threads).max().unwrap_or(0);
    let thread = |thread: usize| cores.iter().filter(move |(_, threads)| thread < *threads);
    (0..max_threads)
        .flat_map(thread)
        .map(|(cpu, _)| cpu.clone())
        .collect()
}
