//! Reads the memory of processes from `/proc`.

use std::collections::BTreeMap;

/// The memory of one process, in bytes.
#[derive(Debug, Clone, Copy)]
pub(super) struct ProcessMemory {
    pid: u32,
    parent: u32,
    /// Resident anonymous and shared memory, including pages that others have too.
    pub(super) held: u64,
    /// Resident pages of files.
    pub(super) mapped: u64,
    /// The high-water mark of their sum.
    pub(super) max_rss: u64,
}

impl ProcessMemory {
    /// Leaves out the processes that have exited.
    pub(super) fn of(pids: &[u32]) -> Vec<Self> {
        pids.iter().copied().filter_map(Self::read).collect()
    }

    pub(super) fn read(pid: u32) -> Option<Self> {
        let status = read(pid, "status")?;
        let bytes = |key| Some(number(&status, key)? << 10);
        Some(Self {
            pid,
            parent: number(&status, "PPid:")?.try_into().ok()?,
            held: bytes("RssAnon:")? + bytes("RssShmem:")?,
            mapped: bytes("RssFile:")?,
            max_rss: bytes("VmHWM:")?,
        })
    }

    /// Its proportional share of `held`: a page that n processes have counts 1/n.
    fn share(&self) -> Option<u64> {
        let rollup = read(self.pid, "smaps_rollup")?;
        let bytes = |key| Some(number(&rollup, key)? << 10);
        // Before Linux 5.3, there is only the sum with the share of mapped files.
        let mapped = bytes("Pss_File:").unwrap_or(self.mapped);
        Some(bytes("Pss:")?.saturating_sub(mapped))
    }

    /// Whether both have one address space, as after `vfork`. Each then reports all of it.
    #[expect(unsafe_code, reason = "kcmp has no safe wrapper")]
    fn shares_address_space(&self, other: &Self) -> bool {
        const KCMP_VM: libc::c_int = 1;
        // SAFETY: the call takes only numbers.
        match unsafe { libc::syscall(libc::SYS_kcmp, self.pid, other.pid, KCMP_VM, 0, 0) } {
            // Not every host allows the call. A fork starts with fewer pages of files.
            ..0 => self.mapped == other.mapped,
            order => order == 0,
        }
    }
}

/// The anonymous and shared memory of these processes, with each page counted once.
pub(super) fn held_together(processes: &[ProcessMemory]) -> u64 {
    let largest = processes.iter().map(|it| it.held).max().unwrap_or(0);
    if processes.len() < 2 {
        return largest;
    }
    let by_pid: BTreeMap<u32, &ProcessMemory> = processes.iter().map(|it| (it.pid, it)).collect();
    let has_own_space = |it: &&ProcessMemory| {
        let parent = by_pid.get(&it.parent);
        !parent.is_some_and(|parent| it.shares_address_space(parent))
    };
    let shares: BTreeMap<u32, u64> = (processes.iter().filter(has_own_space))
        .filter_map(|it| Some((it.pid, it.share()?)))
        .collect();
    // A process that exits or executes during the walk leaves its share to those after it, so each
    // counts with no more than it still holds.
    let still_held = |(pid, share): (u32, u64)| Some(share.min(ProcessMemory::read(pid)?.held));
    // The share of a process that is not dumpable is unknown.
    largest.max(shares.into_iter().filter_map(still_held).sum())
}

/// A process's name, which these files contain, need not be UTF-8.
fn read(pid: u32, file: &str) -> Option<String> {
    let bytes = std::fs::read(format!("/proc/{pid}/{file}")).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

fn number(text: &str, key: &str) -> Option<u64> {
    let rest = text.lines().find_map(|line| line.strip_prefix(key))?;
    rest.split_whitespace().next()?.parse().ok()
}
