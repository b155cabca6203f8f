//! The global memory allocator: the system's at first, and mimalloc in the processes that ask for it.

#![expect(
    unsafe_code,
    reason = "an allocator is unsafe to implement, and its settings are C functions"
)]

use std::alloc::{GlobalAlloc, Layout, System};
use std::ffi::{c_int, c_long};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mete_proto::exec::SMALL_HEAP;
use mimalloc::MiMalloc;

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

/// Whether mimalloc makes the new blocks.
static IS_LARGE: AtomicBool = AtomicBool::new(false);

/// Whether it ever did, and so may own a block.
static WAS_LARGE: AtomicBool = AtomicBool::new(false);

/// Masters allocate on many threads and free on others, which mimalloc does cheaply. But mimalloc
/// keeps separate pages for each thread and size class. A short command and every forked shim would
/// wait to fault them in, an executor would take them from its task's memory, and an agent would hold
/// them for each thread that waits in the kernel. So these use the system allocator.
struct Allocator;

/// Whether the system allocator owns this block, or makes new ones.
#[inline(always)]
fn is_system(block: Option<*mut u8>) -> bool {
    match block {
        None => !IS_LARGE.load(Ordering::Acquire),
        Some(it) => !(WAS_LARGE.load(Ordering::Relaxed) && mi_is_in_heap_region(it)),
    }
}

macro_rules! by_either {
    ($block:expr, $($call:tt)*) => {
        // SAFETY: the caller's promises are passed on.
        unsafe { if is_system($block) { System.$($call)* } else { MiMalloc.$($call)* } }
    };
}

// SAFETY: each block returns to the allocator that made it. A thread that holds one of mimalloc's
// has also seen `WAS_LARGE`, which is set before `IS_LARGE`.
unsafe impl GlobalAlloc for Allocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        by_either!(None, alloc(layout))
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        by_either!(None, alloc_zeroed(layout))
    }

    unsafe fn dealloc(&self, at: *mut u8, layout: Layout) {
        by_either!(Some(at), dealloc(at, layout));
    }

    unsafe fn realloc(&self, at: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        by_either!(Some(at), realloc(at, layout, size))
    }
}

/// mimalloc's `mi_option_purge_delay`: milliseconds until free memory is returned to the kernel.
const PURGE_DELAY: c_int = 15;

/// Its `mi_option_allow_thp`: whether it asks for transparent huge pages in each new mapping.
const ALLOW_THP: c_int = 43;

/// How long free memory is kept, in milliseconds. A busy master frees and reuses the same memory
/// in every loop iteration; returning it sooner makes the kernel zero fresh pages each time.
const PURGE_DELAY_MS: c_long = 5_000;

/// How often memory that has been free for that long is looked for.
const PURGE_INTERVAL: Duration = Duration::from_secs(2);

/// The part of the heap that is filled first, and has no huge pages. They would make the unused parts
/// of mimalloc's pages resident, 40 to 100 MiB. That matters little in a larger heap, where they save
/// TLB misses and so raise the launch rate.
const SMALL_PAGES_BYTES: usize = 256 << 20;

unsafe extern "C" {
    /// Does not read the block.
    safe fn mi_is_in_heap_region(block: *const u8) -> bool;

    /// Without `force`, returns only the memory whose purge delay has passed.
    safe fn mi_collect(force: bool);

    /// Adds an arena. Those that mimalloc adds itself, once all are full, ask for huge pages.
    safe fn mi_reserve_os_memory(bytes: usize, commit: bool, allow_hugetlb: bool) -> c_int;

    /// Sets an option unless the environment has set it. Not thread-safe.
    safe fn mi_option_set_default(option: c_int, value: c_long);

    safe fn mi_option_set(option: c_int, value: c_long);

    safe fn mi_option_get(option: c_int) -> c_long;

    #[cfg(target_env = "gnu")]
    safe fn malloc_trim(keep: usize) -> c_int;
}

/// Returns the system allocator's free pages to the kernel.
pub fn trim_small_heap() {
    #[cfg(target_env = "gnu")]
    malloc_trim(0);
}

/// Uses the system allocator from now on.
pub fn use_small_heap() {
    IS_LARGE.store(false, Ordering::Relaxed);
}

/// Uses mimalloc from now on, unless an agent has started this process with [`SMALL_HEAP`]. To be
/// called before any thread is started.
pub fn use_large_heap() {
    if std::env::var_os(SMALL_HEAP).is_none() {
        mi_option_set_default(PURGE_DELAY, PURGE_DELAY_MS);
        let allow_thp = mi_option_get(ALLOW_THP);
        mi_option_set(ALLOW_THP, 0);
        // If this fails, the whole heap has huge pages.
        mi_reserve_os_memory(SMALL_PAGES_BYTES, true, false);
        mi_option_set(ALLOW_THP, allow_thp);
        WAS_LARGE.store(true, Ordering::Relaxed);
        IS_LARGE.store(true, Ordering::Release);
    }
}

/// Returns free memory to the kernel. mimalloc itself does that only while it frees more, so a daemon
/// that has become idle would keep its peak.
pub async fn purge_periodically() {
    while IS_LARGE.load(Ordering::Relaxed) {
        mi_collect(false);
        tokio::time::sleep(PURGE_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether the kernel was asked for huge pages in the mapping that holds a block.
    fn wants_huge_pages(block: &[u8]) -> bool {
        let maps = std::fs::read_to_string("/proc/self/smaps").expect("procfs");
        let range = |line: &str| {
            let (start, end) = line.split(' ').next()?.split_once('-')?;
            let [start, end] = [start, end].map(|it| usize::from_str_radix(it, 16).ok());
            Some(start?..end?)
        };
        let holds_block =
            |line: &str| range(line).is_some_and(|it| it.contains(&block.as_ptr().addr()));
        let mut lines = maps.lines().skip_while(|it| !holds_block(it));
        let flags = lines.find_map(|it| it.strip_prefix("VmFlags:"));
        flags.expect("a mapping").contains(" hg")
    }

    #[test]
    fn only_a_large_heap_has_huge_pages() {
        if !std::path::Path::new("/sys/kernel/mm/transparent_hugepage").exists() {
            return mete_test_support::skip("the kernel has no transparent huge pages");
        }
        use_large_heap();
        let block = || Vec::<u8>::with_capacity(SMALL_PAGES_BYTES / 16);
        let blocks: Vec<_> = std::iter::repeat_with(block).take(32).collect();
        use_small_heap();

        assert!(!wants_huge_pages(&blocks[0]));
        assert!(wants_huge_pages(&blocks[31]));
    }
}
