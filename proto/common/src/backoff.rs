//! Exponential backoff for retry loops that do their own sleeping.

use std::time::Duration;

use backon::{BackoffBuilder, ExponentialBuilder};

/// An endless sequence of retry delays that double up to a maximum.
#[derive(Clone, Debug)]
pub struct Backoff {
    first: Duration,
    max: Duration,
    /// The next delay before jitter. It is doubled here because backon multiplies in `f32`, which is not exact.
    next: Duration,
    jitter: bool,
}

impl Backoff {
    /// Starts at `first` and never exceeds `max`.
    pub fn new(first: Duration, max: Duration) -> Self {
        let first = first.min(max);
        Self {
            first,
            max,
            next: first,
            jitter: false,
        }
    }

    /// Makes each delay random, between half and all of its nominal value, so that clients do not retry in step.
    #[must_use]
    pub fn with_jitter(self) -> Self {
        Self {
            jitter: true,
            ..self
        }
    }

    /// Returns the delay before the next attempt.
    pub fn next_delay(&mut self) -> Duration {
        let nominal = self.next;
        self.next = nominal.saturating_mul(2).min(self.max);
        if !self.jitter {
            return nominal;
        }
        // backon's jitter adds up to the whole delay, so it starts from half.
        let mut jittered = ExponentialBuilder::new()
            .with_min_delay(nominal / 2)
            .without_max_delay()
            .with_jitter()
            .build();
        jittered.next().map_or(nominal, |delay| delay.min(nominal))
    }

    /// Returns to the first delay, typically after a success.
    pub fn reset(&mut self) {
        self.next = self.first;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn doubles_until_max_or_reset() {
        let mut backoff = Backoff::new(100 * MS, 500 * MS);
        assert_eq!(
            [(); 5].map(|()| backoff.next_delay()),
            [100, 200, 400, 500, 500].map(|n| n * MS)
        );
        backoff.reset();
        assert_eq!(backoff.next_delay(), 100 * MS);
    }

    #[test]
    fn jitter_is_bounded() {
        let mut backoff = Backoff::new(100 * MS, 100 * MS).with_jitter();
        let delays = [(); 100].map(|()| backoff.next_delay());
        assert!(
            delays
                .iter()
                .all(|delay| (50 * MS..=100 * MS).contains(delay)),
            "{delays:?}"
        );
        assert!(delays.iter().any(|delay| *delay != delays[0]), "{delays:?}");
    }
}
