//! Times a flush without the time spent waiting for a CPU, so that a master short of CPU time does not
//! blame its disk and hand over the leadership.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::time::{Duration, Instant};

thread_local! {
    static SCHEDSTAT: Option<File> = File::open("/proc/thread-self/schedstat").ok();
}

/// This thread's total time on a run queue; see <https://docs.kernel.org/scheduler/sched-stats.html>.
fn cpu_wait() -> Option<Duration> {
    let mut text = [0; 64];
    let length = SCHEDSTAT.with(|it| it.as_ref()?.read_at(&mut text, 0).ok())?;
    let nanoseconds = str::from_utf8(&text[..length]).ok()?.split(' ').nth(1)?;
    nanoseconds.parse().ok().map(Duration::from_nanos)
}

pub(super) struct IoTimer(Option<Duration>, Instant);

impl IoTimer {
    pub(super) fn start() -> Self {
        Self(cpu_wait(), Instant::now())
    }

    pub(super) fn elapsed(&self) -> Duration {
        let elapsed = self.1.elapsed();
        let waited = cpu_wait()
            .zip(self.0)
            .map(|(now, before)| now.saturating_sub(before));
        elapsed.saturating_sub(waited.unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    #[test]
    fn excludes_waiting_for_cpu() {
        let has_excluded = AtomicBool::new(false);
        let compete = || {
            let timer = IoTimer::start();
            while !has_excluded.load(Ordering::Relaxed) && timer.1.elapsed().as_secs() < 20 {
                let excluded = timer.1.elapsed().saturating_sub(timer.elapsed());
                has_excluded.fetch_or(excluded.as_millis() > 10, Ordering::Relaxed);
            }
        };
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        std::thread::scope(|scope| (0..2 * cores).for_each(|_| drop(scope.spawn(compete))));
        assert_eq!(has_excluded.into_inner(), cpu_wait().is_some());
    }
}
