//! Assumes that a share of a trace's jobs saves its state.

use std::fmt;
use std::str::FromStr;

use mete_model::details::Checkpoint;
use mete_simulator::random::Rng;

use super::Trace;

/// `1h`, `notice` or `50%@1h`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Checkpoints {
    percent: u64,
    when: Checkpoint,
    text: String,
}

impl FromStr for Checkpoints {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (share, when) = text.split_once('@').unwrap_or(("100%", text));
        let percent = share
            .trim()
            .strip_suffix('%')
            .and_then(|it| it.parse().ok());
        Ok(Self {
            percent: percent
                .filter(|it| *it <= 100)
                .ok_or("expected a share from 0% to 100% before the @")?,
            when: when.parse()?,
            text: text.to_owned(),
        })
    }
}

impl fmt::Display for Checkpoints {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl Trace {
    /// Gives checkpoints to a share of the jobs that have none. A larger share includes a smaller one.
    pub fn assume(&mut self, checkpoints: &Checkpoints) {
        let (mut random, mut is_chosen) = (Rng::new(0), false);
        for job in &mut self.jobs {
            if job.element.is_none_or(|it| it.index == 0) {
                is_chosen = random.below(100) < checkpoints.percent;
            }
            job.checkpoint = job.checkpoint.or(is_chosen.then_some(checkpoints.when));
        }
    }
}
