//! Test hooks for the simulator: a deliberate bug that it must catch, and a behaviour that differs
//! between feature levels, for testing mixed releases.
//!
//! Release builds omit this module. Elsewhere the hooks are off until a test enables them for its
//! thread.

use std::cell::Cell;

use mete_model::{Span, Timestamp};

/// What selects the level-dependent test behaviour.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trial {
    /// The behaviour is disabled.
    Off,
    /// The replicated level, which is correct.
    ByState,
    /// The applying release's own level, which makes replicas diverge.
    ByRelease(u32),
}

thread_local! {
    static TRIAL: Cell<Trial> = const { Cell::new(Trial::Off) };
    static LAUNCHES_UNCHECKED: Cell<bool> = const { Cell::new(false) };
}

/// Makes this thread grant launches without checking free resources, or check them again.
pub fn leave_launches_unchecked(unchecked: bool) {
    LAUNCHES_UNCHECKED.set(unchecked);
}

/// Whether launches skip the check of free resources.
pub(crate) fn launches_are_unchecked() -> bool {
    LAUNCHES_UNCHECKED.get()
}

/// Sets the level-dependent test behaviour for this thread.
pub fn try_levels(trial: Trial) {
    TRIAL.set(trial);
}

/// At the newest level, a framework counts as disconnected one millisecond later.
pub(crate) fn away_since(level: u32, at: Timestamp) -> Timestamp {
    let level = match TRIAL.get() {
        Trial::Off => 0,
        Trial::ByState => level,
        Trial::ByRelease(release) => release,
    };
    if level < crate::LEVEL {
        at
    } else {
        at.after(Span(1))
    }
}
