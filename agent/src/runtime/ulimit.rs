//! Resource limits of processes as people write them: `nofile=1024:65536`, `memlock=unlimited`.

use std::fmt;
use std::str::FromStr;

use super::ResourceLimit;

const UNLIMITED: &str = "unlimited";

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
        let rule = "it is NAME=LIMIT or NAME=SOFT:HARD: a name of getrlimit(2) such as nofile, \
                    numbers or unlimited, the soft one not above the hard one";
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
