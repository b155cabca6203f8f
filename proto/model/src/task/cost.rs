//! What a framework says that preempting a task would cost.

use std::str::FromStr;

use crate::{Span, Timestamp};

/// When a task saves its state, so that a later attempt can go on from there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Checkpoint {
    /// At this interval, counted from its start.
    Every(Span),
    /// On the notice of its preemption.
    OnNotice,
}

impl FromStr for Checkpoint {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.trim().parse::<Span>() {
            Ok(interval) if (Span::seconds(1)..=Span::days(365)).contains(&interval) => {
                Ok(Self::Every(interval))
            }
            _ if text.trim().eq_ignore_ascii_case("notice") => Ok(Self::OnNotice),
            _ => Err("expected notice, or an interval from 1s to 365d, such as 30m".to_owned()),
        }
    }
}

/// Advice for the masters' choice of victims. The default is a task that runs again from its start.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub struct PreemptionCost {
    /// The task would not run again, or must not be disrupted now. It still yields to owners.
    pub protected: bool,
    /// Lower goes first. Priorities compare only within a role.
    pub priority: i32,
    /// The live tasks of one framework and role that name the same group end together. A name has
    /// 1 to [`Self::MAX_GROUP_LEN`] bytes and no control characters.
    pub group: Option<String>,
    /// Ending the task loses none of the work that it has done.
    pub keeps_work: bool,
    /// The task saves its state at this interval, counted from its start or from `saved_at`.
    pub checkpoint_interval: Option<Span>,
    /// When it last saved its state.
    pub saved_at: Option<Timestamp>,
    /// The task can be suspended instead of ended, unless the site policy forbids that.
    pub suspendable: bool,
}

impl PreemptionCost {
    /// Bytes of a group's name.
    pub const MAX_GROUP_LEN: usize = 256;

    /// Sets whether the task is protected.
    #[must_use]
    pub fn protected(mut self, protected: bool) -> Self {
        self.protected = protected;
        self
    }

    /// Sets the priority.
    #[must_use]
    pub fn priority(mut self, priority: i32) -> Self {
        self.priority = priority;
        self
    }

    /// Sets the group that ends with the task.
    #[must_use]
    pub fn group(mut self, group: impl Into<String>) -> Self {
        self.group = Some(group.into());
        self
    }

    /// Sets whether the task keeps its work.
    #[must_use]
    pub fn keeps_work(mut self, keeps_work: bool) -> Self {
        self.keeps_work = keeps_work;
        self
    }

    /// Sets when the task saves its state.
    #[must_use]
    pub fn checkpoint(mut self, checkpoint: Option<Checkpoint>) -> Self {
        match checkpoint {
            Some(Checkpoint::Every(interval)) => self.checkpoint_interval = Some(interval),
            Some(Checkpoint::OnNotice) => self.keeps_work = true,
            None => {}
        }
        self
    }

    /// Sets when the task last saved its state.
    #[must_use]
    pub fn saved_at(mut self, at: Option<Timestamp>) -> Self {
        self.saved_at = at;
        self
    }

    /// Sets whether the task can be suspended.
    #[must_use]
    pub fn suspendable(mut self, suspendable: bool) -> Self {
        self.suspendable = suspendable;
        self
    }

    /// The work that a task of this age loses if it ends `now`.
    #[must_use]
    pub fn unsaved(&self, age: Span, now: Timestamp) -> Span {
        if self.keeps_work {
            return Span::ZERO;
        }
        let since = self.saved_at.map_or(age, |at| now.since(at).min(age));
        let in_interval = self
            .checkpoint_interval
            .and_then(|it| since.0.checked_rem(it.0));
        in_interval.map_or(since, Span)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loses_work_since_last_save() {
        let lost = |text: &str, saved_at: Option<u64>| {
            let cost = PreemptionCost::default().checkpoint(text.parse().ok());
            cost.saved_at(saved_at.map(Timestamp))
                .unsaved(Span(25_000), Timestamp(100_000))
                .0
        };
        assert_eq!(
            ["", "10s", "1h", "Notice"].map(|it| lost(it, None)),
            [25_000, 5_000, 25_000, 0]
        );
        // An earlier attempt's save, this one's, and one by a clock that is ahead.
        assert_eq!(
            [1, 88_000, 200_000].map(|it| lost("", Some(it))),
            [25_000, 12_000, 0]
        );
        assert_eq!(lost("10s", Some(88_000)), 2_000);
    }
}
