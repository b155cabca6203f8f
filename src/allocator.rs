//! The global memory allocator: mimalloc with a long purge delay, or the system allocator in agents,
//! shims and executors.

#![expect(
    unsafe_code,
    reason = "an allocator is unsafe to implement, and its settings are C functions"
)]

use std::alloc::{GlobalAlloc, Layout, System};
use std::ffi::{CStr, c_char, c_int, c_long};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering};

use mimalloc::MiMalloc;

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

/// The environment variable that an agent sets for its shims and for batch executors.
const SMALL_HEAP: &CStr = c"METE_SMALL_HEAP";

/// Evaluated on the first allocation, so it must not allocate.
// SAFETY: the name ends with NUL, and nothing in this program changes its environment.
static IS_SMALL: LazyLock<bool> =
    LazyLock::new(|| unsafe { !getenv(SMALL_HEAP.as_ptr()).is_null() });

/// Set once the process has left mimalloc, which may still hold earlier blocks.
static HAS_SWITCHED: AtomicBool = AtomicBool::new(false);

/// Masters allocate on many threads and free on others, which mimalloc does cheaply. But mimalloc
/// keeps separate pages for each thread and size class, on huge pages. Every forked shim would fault
/// those in again, an executor would take 10 MiB of its task's memory, and an agent some 3 MiB for
/// each thread that waits in the kernel. So these use the system allocator.
struct Allocator;

/// Whether the system allocator owns this block, or makes new ones.
#[inline(always)]
fn is_system(block: Option<*mut u8>) -> bool {
    *IS_SMALL
        || HAS_SWITCHED.load(Ordering::Relaxed) && block.is_none_or(|it| !mi_is_in_heap_region(it))
}

macro_rules! by_either {
    ($block:expr, $($call:tt)*) => {
        // SAFETY: the caller's promises are passed on.
        unsafe { if is_system($block) { System.$($call)* } else { MiMalloc.$($call)* } }
    };
}

// SAFETY: each block returns to the allocator that made it. A thread that holds a block from after
// the switch has also seen the switch.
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
const PURGE_DELAY_MS: c_long = 60_000;

unsafe extern "C" {
    fn getenv(name: *const c_char) -> *const c_char;

    /// Does not read the block.
    safe fn mi_is_in_heap_region(block: *const u8) -> bool;

    /// Sets an option unless the environment has set it. Not thread-safe.
    safe fn mi_option_set_default(option: c_int, value: c_long);
}

/// Uses the system allocator from now on.
pub fn use_small_heap() {
    HAS_SWITCHED.store(true, Ordering::Relaxed);
}

/// Keeps free memory for a minute. To be called before any thread is started.
pub fn keep_free_memory() {
    mi_option_set_default(PURGE_DELAY, PURGE_DELAY_MS);
}
