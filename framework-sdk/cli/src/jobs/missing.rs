//! The periods that a report of ended jobs may lack.

use std::collections::BTreeMap;

use mete_proto::batch::v1::MissingPeriod;

use crate::output::display::local_time;

/// The distinct periods from all pages of a report.
#[derive(Clone, Debug, Default)]
pub struct MissingPeriods(BTreeMap<(u64, bool), MissingPeriod>);

impl MissingPeriods {
    /// Adds those of one page. A period may have grown since the previous page.
    pub fn add(&mut self, periods: impl IntoIterator<Item = MissingPeriod>) {
        for period in periods {
            let until_ms = period.until_ms;
            let known = self.0.entry((period.from_ms, period.is_temporary));
            let known = known.or_insert(period);
            known.until_ms = known.until_ms.max(until_ms);
        }
    }

    /// Drops the periods that were over before this time.
    pub fn retain_since(&mut self, since_ms: u64) {
        self.0.retain(|_, it| it.until_ms >= since_ms);
    }

    /// Whether the history database did not answer. Further pages should then not wait for it.
    #[must_use]
    pub fn is_temporary(&self) -> bool {
        self.0.values().any(|it| it.is_temporary)
    }

    /// One sentence for each period, oldest first.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        self.0.values().map(warning).collect()
    }
}

fn warning(period: &MissingPeriod) -> String {
    // Times are printed in whole minutes.
    let until = local_time(period.until_ms.saturating_add(60_000));
    let when = match period.from_ms {
        0 => format!("before {until}"),
        from => format!("between {} and {until}", local_time(from)),
    };
    let advice = if period.is_temporary {
        "; try again later"
    } else {
        ""
    };
    format!(
        "jobs that ended {when} may be missing: {}{advice}",
        period.cause
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn period(from_ms: u64, until_ms: u64, is_temporary: bool) -> MissingPeriod {
        MissingPeriod {
            from_ms,
            until_ms,
            is_temporary,
            cause: "why".to_owned(),
        }
    }

    #[test]
    fn reports_periods_once() {
        let mut missing = MissingPeriods::default();
        missing.add([period(60_000, 120_000, false)]);
        assert!(!missing.is_temporary());
        missing.add([period(60_000, 120_000, false), period(0, 180_000, true)]);
        missing.add([period(0, 240_000, true)]);
        assert!(missing.is_temporary());
        let [first, third, fifth] = [60_000, 180_000, 300_000].map(local_time);
        assert_eq!(
            missing.warnings(),
            [
                format!("jobs that ended before {fifth} may be missing: why; try again later"),
                format!("jobs that ended between {first} and {third} may be missing: why"),
            ]
        );
    }

    #[test]
    fn drops_earlier_periods() {
        let mut missing = MissingPeriods::default();
        missing.add([period(0, 10, false), period(20, 30, false)]);
        missing.retain_since(11);
        assert_eq!(missing.warnings().len(), 1);
    }
}
