//! Assumes that a share of a trace's jobs saves its state, or can be suspended.

use std::fmt;
use std::str::FromStr;

use mete_model::task::Checkpoint;
use mete_simulator::random::Rng;

use super::{Job, Trace};

/// A share of the jobs, such as `50%`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Share(u64);

impl FromStr for Share {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let percent = text.trim().strip_suffix('%').and_then(|it| it.parse().ok());
        (percent.filter(|it| *it <= 100).map(Self))
            .ok_or_else(|| "expected a share from 0% to 100%".to_owned())
    }
}

impl fmt::Display for Share {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}%", self.0)
    }
}

/// `1h`, `notice` or `50%@1h`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Checkpoints {
    share: Share,
    when: Checkpoint,
    text: String,
}

impl FromStr for Checkpoints {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (share, when) = text.split_once('@').unwrap_or(("100%", text));
        Ok(Self {
            share: share
                .parse()
                .map_err(|error| format!("{error} before the @"))?,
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
    /// Gives checkpoints to a share of the jobs that have none.
    pub fn assume(&mut self, checkpoints: &Checkpoints) {
        for (job, is_chosen) in self.choose(checkpoints.share, 0) {
            job.checkpoint = job.checkpoint.or(is_chosen.then_some(checkpoints.when));
        }
    }

    /// Lets only a share of the jobs be suspended.
    pub fn limit_suspension(&mut self, share: Share) {
        for (job, is_chosen) in self.choose(share, 1) {
            job.is_suspendable &= is_chosen;
        }
    }

    /// Draws a share of the jobs, and keeps arrays whole. A larger share includes a smaller one.
    fn choose(
        &mut self,
        Share(percent): Share,
        seed: u64,
    ) -> impl Iterator<Item = (&mut Job, bool)> {
        let (mut random, mut is_chosen) = (Rng::new(seed), false);
        self.jobs.iter_mut().map(move |job| {
            if job.element.is_none_or(|it| it.index == 0) {
                is_chosen = random.below(100) < percent;
            }
            (job, is_chosen)
        })
    }
}
