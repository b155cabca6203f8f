//! Checks fencing: once a newer incarnation of a framework has subscribed, no call that an older
//! one starts may succeed.

use std::collections::BTreeMap;

use crate::event_queue::Time;

/// When each incarnation's subscription was first answered.
#[derive(Debug, Default)]
pub(crate) struct Fencing {
    answered: BTreeMap<(usize, u64), Time>,
}

impl Fencing {
    pub(crate) fn subscribed(&mut self, framework: usize, incarnation: u64, at: Time) {
        self.answered.entry((framework, incarnation)).or_insert(at);
    }

    /// Checks a successful call that this incarnation started at `began`.
    pub(crate) fn succeeded(
        &self,
        framework: usize,
        incarnation: u64,
        began: Time,
        now: Time,
    ) -> Option<String> {
        let newer = (framework, incarnation + 1)..=(framework, u64::MAX);
        let mut newer = self.answered.range(newer);
        let ((_, by), at) = newer.find(|(_, at)| **at < began)?;
        Some(format!(
            "a call of incarnation {incarnation} of framework {framework}, begun at {began}, \
             succeeded at {now}, though incarnation {by} had subscribed at {at}"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_calls_started_after_fencing() {
        let mut fencing = Fencing::default();
        fencing.subscribed(0, 1, 10);
        fencing.subscribed(0, 2, 100);

        assert_eq!(
            fencing.succeeded(0, 1, 90, 120),
            None,
            "it was begun before"
        );
        assert_eq!(fencing.succeeded(0, 2, 110, 120), None, "it is the newest");
        assert_eq!(fencing.succeeded(1, 1, 110, 120), None, "another framework");
        assert!(fencing.succeeded(0, 1, 110, 120).is_some());
    }
}
