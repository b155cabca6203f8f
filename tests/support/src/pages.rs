//! Temporarily grows the host's huge page pool for a test.

use crate::reserve::Lock;

/// Grows the host's huge page pool for one test at a time, and restores it on drop.
#[derive(Debug)]
pub struct Pages {
    before: u64,
    _lock: Lock,
}

const POOL: &str = "/sys/kernel/mm/hugepages/hugepages-2048kB/nr_hugepages";

impl Pages {
    /// Adds `count` pages of 2 MiB, or returns `None` if this host cannot.
    #[must_use]
    pub fn more(count: u64) -> Option<Self> {
        let read = || {
            std::fs::read_to_string(POOL)
                .ok()?
                .trim()
                .parse::<u64>()
                .ok()
        };
        let lock = Lock::acquire("huge-pages");
        let before = read()?;
        std::fs::write(POOL, (before + count).to_string()).ok()?;
        let pages = Self {
            before,
            _lock: lock,
        };
        (read()? >= before + count).then_some(pages)
    }
}

impl Drop for Pages {
    fn drop(&mut self) {
        let _best_effort = std::fs::write(POOL, self.before.to_string());
    }
}
