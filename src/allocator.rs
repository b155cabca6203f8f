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

/// How long free memory is kept, in milliseconds. A busy master frees and reuses the same memory
/// in every loop iteration; returning it sooner makes the kernel zero fresh pages each time.
const PURGE_DELAY_MS: c_long = 5_000;

/// How often memory that has been free for that long is looked for.
const PURGE_INTERVAL: Duration = Duration::from_secs(2);

unsafe extern "C" {
    /// Does not read the block.
    safe fn mi_is_in_heap_region(block: *const u8) -> bool;

    /// Without `force`, returns only the memory whose purge delay has passed.
    safe fn mi_collect(force: bool);

    /// Sets an option unless the environment has set it. Not thread-safe.
    safe fn mi_option_set_default(option: c_int, value: c_long);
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
