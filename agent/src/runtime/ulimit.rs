//! Parses and formats resource limits such as `nofile=1024:65536` and `memlock=unlimited`.

use std::fmt;
use std::str::FromStr;

use rustix::process::getrlimit;
use rustix::thread::{CapabilitySet, capabilities};

use super::ResourceLimit;

const UNLIMITED: &str = "unlimited";

impl ResourceLimit {
    /// The hard limit that tasks of this process get instead, if it may not give them this one.
    pub(crate) fn lowered_to(&self) -> Option<u64> {
        let own = getrlimit(super::shim::resource(&self.name)?).maximum?;
        let may_raise =
            capabilities(None).is_ok_and(|it| it.effective.contains(CapabilitySet::SYS_RESOURCE));
        // No kernel lets open files be without a limit.
        let is_possible = may_raise && (self.name != "nofile" || self.hard < u64::MAX);
        (own < self.hard && !is_possible).then_some(own)
    }
}

impl FromStr for ResourceLimit {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let number = |text: &str| {
            if text == UNLIMITED {
                Some(u64::MAX)
            } else {
                text.parse().ok()
            }
        };
        let read = || {
            let (name, both) = text.split_once('=')?;
            super::shim::resource(name)?;
            let (soft, hard) = both.split_once(':').unwrap_or((both, both));
            let (soft, hard) = (number(soft)?, number(hard)?);
            (soft <= hard).then(|| Self {
                name: name.to_owned(),
                soft,
                hard,
            })
        };
        let rule = "expected NAME=LIMIT or NAME=SOFT:HARD, where NAME is a getrlimit(2) resource \
                    such as nofile, each limit is a number or unlimited, and SOFT does not exceed \
                    HARD";
        read().ok_or_else(|| rule.to_owned())
    }
}

impl fmt::Display for ResourceLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = |number: u64| {
            if number == u64::MAX {
                UNLIMITED.to_owned()
            } else {
                number.to_string()
            }
        };
        write!(f, "{}={}:{}", self.name, text(self.soft), text(self.hard))
    }
}
