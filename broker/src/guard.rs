//! A panic guard: turns a panic into an error instead of a process abort.
//!
//! The panic hook aborts the process unless [`thread_is_guarded`]. Only code that reads or works on
//! a copy is guarded: opening a store, dry runs and state checks.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::thread;

thread_local! {
    static GUARDED: Cell<bool> = const { Cell::new(false) };
}

/// True while the calling thread runs inside a guard: its panic will be caught and answered.
#[must_use]
pub fn thread_is_guarded() -> bool {
    GUARDED.with(Cell::get)
}

/// Runs `work` on a thread of its own and turns a panic into its message.
///
/// It gets its own thread because a panic in sled may leave broken thread-local state.
///
/// # Errors
/// The panic's message, or that no thread could be started.
pub fn run_guarded<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, String> {
    let guarded = move || {
        GUARDED.with(|flag| flag.set(true));
        // The closure's captures are not used after a panic.
        catch_unwind(AssertUnwindSafe(work)).map_err(|panic| panic_text(panic.as_ref()))
    };
    let started = thread::Builder::new().name(name.to_owned()).spawn(guarded);
    match started {
        Ok(handle) => handle
            .join()
            .unwrap_or_else(|panic| Err(panic_text(panic.as_ref()))),
        Err(error) => Err(format!("cannot start thread {name}: {error}")),
    }
}

/// Runs `work` on the calling thread and turns a panic into its message.
///
/// Only for read-only work, so that a panic leaves nothing half changed.
pub fn run_guarded_inline<T>(work: impl FnOnce() -> T) -> Result<T, String> {
    let was_guarded = GUARDED.replace(true);
    let done = catch_unwind(AssertUnwindSafe(work));
    GUARDED.set(was_guarded);
    done.map_err(|panic| panic_text(panic.as_ref()))
}

fn panic_text(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic
        .downcast_ref::<&str>()
        .map(|text| (*text).to_owned())
        .or_else(|| panic.downcast_ref::<String>().cloned());
    text.unwrap_or_else(|| "a panic without a message".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn panic_becomes_message() {
        let answer = run_guarded("guard-test", || -> u32 { panic!("page {} is gone", 7) });

        assert_eq!(answer, Err("page 7 is gone".to_owned()));
    }

    #[test]
    fn guard_flag_is_thread_local() {
        let is_guarded = run_guarded("guard-test", thread_is_guarded);

        assert_eq!(is_guarded, Ok(true));
        assert!(!thread_is_guarded());
    }
}
