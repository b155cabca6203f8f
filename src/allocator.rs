//! The global memory allocator: mimalloc with a long purge delay, or the system allocator in shims
//! and executors.

#![expect(
    unsafe_code,
    reason = "an allocator is unsafe to implement, and its settings are C functions"
)]

use std::alloc::{GlobalAlloc, Layout, System};
use std::ffi::{CStr, c_char, c_int, c_long};
use std::sync::LazyLock;

use mimalloc::MiMalloc;

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

/// The environment variable that an agent sets for its shims and for batch executors.
const SMALL_HEAP: &CStr = c"METE_SMALL_HEAP";

/// Evaluated on the first allocation, so it must not allocate.
// SAFETY: the name ends with NUL, and nothing in this program changes its environment.
static IS_SMALL: LazyLock<bool> =
    LazyLock::new(|| unsafe { !getenv(SMALL_HEAP.as_ptr()).is_null() });

/// Masters and agents allocate on many threads and free on others, which mimalloc does cheaply. But
/// mimalloc keeps separate pages for each size class, which every forked shim would fault in again,
/// so shims use the system allocator. So do executors, where its huge pages would take 10 MiB of
/// the task's memory.
struct Allocator;

macro_rules! by_either {
    ($($call:tt)*) => {
        // SAFETY: the caller's promises are passed on.
        unsafe { if *IS_SMALL { System.$($call)* } else { MiMalloc.$($call)* } }
    };
}

// SAFETY: all calls of a process go to the same allocator.
unsafe impl GlobalAlloc for Allocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        by_either!(alloc(layout))
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        by_either!(alloc_zeroed(layout))
    }

    unsafe fn dealloc(&self, at: *mut u8, layout: Layout) {
        by_either!(dealloc(at, layout));
    }

    unsafe fn realloc(&self, at: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        by_either!(realloc(at, layout, size))
    }
}

/// mimalloc's `mi_option_purge_delay`: milliseconds until free memory is returned to the kernel.
const PURGE_DELAY: c_int = 15;

/// How long free memory is kept, in milliseconds. A busy master frees and reuses the same memory
/// in every loop iteration; returning it sooner makes the kernel zero fresh pages each time.
const PURGE_DELAY_MS: c_long = 60_000;

unsafe extern "C" {
    fn getenv(name: *const c_char) -> *const c_char;

    /// Sets an option unless the environment has set it. Not thread-safe.
    safe fn mi_option_set_default(option: c_int, value: c_long);
}

/// Keeps free memory for a minute. To be called before any thread is started.
pub fn keep_free_memory() {
    mi_option_set_default(PURGE_DELAY, PURGE_DELAY_MS);
}
