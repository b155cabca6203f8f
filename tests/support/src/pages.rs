//! Huge pages of the host.

/// More huge pages for a test; as many as before when it is over.
#[derive(Debug)]
pub struct Pages(u64);

const POOL: &str = "/sys/kernel/mm/hugepages/hugepages-2048kB/nr_hugepages";

impl Pages {
    /// Sets so many more of 2 MiB aside; `None` = it cannot be done here.
    #[must_use]
    pub fn more(count: u64) -> Option<Self> {
        let read = || {
            std::fs::read_to_string(POOL)
                .ok()?
                .trim()
                .parse::<u64>()
                .ok()
        };
        let before = read()?;
        std::fs::write(POOL, (before + count).to_string()).ok()?;
        let pages = Self(before);
        (read()? >= before + count).then_some(pages)
    }
}

impl Drop for Pages {
    fn drop(&mut self) {
        let _best_effort = std::fs::write(POOL, self.0.to_string());
    }
}
