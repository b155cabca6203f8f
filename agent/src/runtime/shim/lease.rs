//! The shim's `stop_if_silent` timer, which works even while the agent is down.
//!
//! It uses `CLOCK_BOOTTIME`. When it fires, the shim rereads the agent's contact file, and the
//! lease has expired only if there was no newer contact with a leader.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::path::Path;

use mete_proto::internal::v1::ShimSpec;
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
    timerfd_settime,
};

use crate::contact::BootTime;
use crate::runtime::contact::{ContactFile, now};

#[derive(Debug)]
pub(super) struct LeaseTimer {
    /// Readable when the lease may have expired.
    pub(super) timer: File,
    limit: u64,
    file: Option<ContactFile>,
    /// The last known contact: from the file, or else the shim's start time.
    last_contact: BootTime,
}

impl LeaseTimer {
    /// Returns `None` if the run has no `stop_if_silent`.
    ///
    /// # Errors
    /// The kernel has no such timer: the run must not begin.
    pub(super) fn of(spec: &ShimSpec) -> io::Result<Option<Self>> {
        if spec.stop_if_silent_ms == 0 {
            return Ok(None);
        }
        let flags = TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC;
        let timer: OwnedFd = timerfd_create(TimerfdClockId::Boottime, flags)?;
        let file = ContactFile::at(Path::new(&spec.contact_file), spec.boot_id.clone());
        let last_contact = file.as_ref().and_then(ContactFile::read);
        let lease = Self {
            timer: File::from(timer),
            limit: spec.stop_if_silent_ms,
            last_contact: last_contact.unwrap_or_else(now),
            file,
        };
        lease.arm()?;
        Ok(Some(lease))
    }

    /// Returns whether the lease has expired, and otherwise rearms the timer.
    pub(super) fn is_over(&mut self) -> bool {
        if now() < self.end() {
            return false;
        }
        let mut expired = [0_u8; 8];
        let _not_yet = self.timer.read(&mut expired);
        let last_contact = self.file.as_ref().and_then(ContactFile::read);
        self.last_contact = last_contact.map_or(self.last_contact, |last_contact| {
            last_contact.max(self.last_contact)
        });
        // A timer that cannot be rearmed would never fire. Stopping is safer than running twice.
        now() >= self.end() || self.arm().is_err()
    }

    fn end(&self) -> BootTime {
        BootTime(self.last_contact.0.saturating_add(self.limit))
    }

    fn arm(&self) -> io::Result<()> {
        let end = self.end().0;
        let at = Timespec {
            tv_sec: i64::try_from(end / 1000).unwrap_or(i64::MAX),
            tv_nsec: i64::try_from(end % 1000).unwrap_or(0) * 1_000_000,
        };
        let never = Timespec {
            tv_sec: 0,
            tv_nsec: 0,
        };
        let once = Itimerspec {
            it_interval: never,
            it_value: at,
        };
        timerfd_settime(&self.timer, TimerfdTimerFlags::ABSTIME, &once)?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use rustix::event::{PollFd, PollFlags, poll};

    use super::*;

    fn spec(file: &ContactFile, limit: u64) -> ShimSpec {
        ShimSpec {
            stop_if_silent_ms: limit,
            contact_file: file.path().to_string_lossy().into_owned(),
            boot_id: "b".to_owned(),
            ..ShimSpec::default()
        }
    }

    fn wait_for_timer(lease: &LeaseTimer) {
        let mut ready = [PollFd::new(&lease.timer, PollFlags::IN)];
        let timeout = Timespec {
            tv_sec: 20,
            tv_nsec: 0,
        };
        assert_eq!(poll(&mut ready, Some(&timeout)), Ok(1), "it rings in time");
    }

    #[test]
    fn contact_extends_lease() {
        let home = tempfile::tempdir().expect("a directory");
        let file = ContactFile::below(home.path(), "b".to_owned());
        let started_at = now();
        file.write(started_at).expect("room");
        let mut lease = LeaseTimer::of(&spec(&file, 200))
            .expect("a timer")
            .expect("asked");
        assert!(!lease.is_over(), "not yet");

        let contact_at = BootTime(started_at.0 + 150);
        wait_for_timer(&lease);
        file.write(contact_at).expect("room");
        assert!(!lease.is_over(), "a leader was heard meanwhile");
        wait_for_timer(&lease);
        assert!(lease.is_over());
        assert!(now().0 >= contact_at.0 + 200);
    }

    #[test]
    fn expired_lease_ends_at_once() {
        let home = tempfile::tempdir().expect("a directory");
        let file = ContactFile::below(home.path(), "b".to_owned());
        file.write(BootTime(now().0.saturating_sub(5000)))
            .expect("room");
        let mut lease = LeaseTimer::of(&spec(&file, 1000))
            .expect("a timer")
            .expect("asked");
        wait_for_timer(&lease);
        assert!(lease.is_over());
    }

    #[test]
    fn missing_file_counts_from_start() {
        let home = tempfile::tempdir().expect("a directory");
        let file = ContactFile::below(home.path(), "b".to_owned());
        let started_at = now();
        let mut lease = LeaseTimer::of(&spec(&file, 100))
            .expect("a timer")
            .expect("asked");
        wait_for_timer(&lease);
        assert!(lease.is_over());
        assert!(now().0 >= started_at.0 + 100);
        assert!(
            LeaseTimer::of(&spec(&file, 0))
                .expect("nothing to do")
                .is_none()
        );
    }
}
