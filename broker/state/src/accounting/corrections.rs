//! Keeps charges equal to elapsed time across jumps of the clock, outages and lost nodes.

use std::ops::Range;

use mete_model::{Resources, Span, Timestamp};

use super::{Accounting, Changes, DAY, floor};
use crate::record::Run;
use crate::timeline::{Timeline, length};

impl Accounting {
    /// Carries the live runs over a jump of the clock without charging them for it. After a step
    /// back, usage that would lie in the future is dated to the present hour.
    pub(crate) fn move_clock<'a>(
        &mut self,
        live: impl Iterator<Item = &'a Run>,
        from: Timestamp,
        to: Timestamp,
    ) {
        let live: Vec<&Run> = live.collect();
        live.iter().for_each(|run| self.change(run, from, -1));
        if to < from {
            self.fold_future(to);
        }
        live.iter().for_each(|run| self.change(run, to, 1));
    }

    fn fold_future(&mut self, now: Timestamp) {
        let Some(window) = &mut self.window else {
            return;
        };
        let since = window.since;
        window.since = since.min(now);
        window.hourly_since = window.hourly_since.min(floor(now, DAY));
        let (days, hours) = (
            std::mem::take(&mut self.days),
            std::mem::take(&mut self.hours),
        );
        for ((at, account), changes) in days.into_iter().chain(hours) {
            self.add(Some(at.min(now)), account, changes);
        }
        if now < since {
            for (account, net) in std::mem::take(&mut self.opening) {
                let mut changes = Changes {
                    net,
                    ..Changes::default()
                };
                changes.weighted.add_scaled(net, since.0.into());
                self.add(Some(now), account, changes);
            }
        }
    }

    /// Stops charging an ended run at the start of `unseen`, a period that ends now. Outages are
    /// charged as far as the run time that its node measured shows that it ran during them.
    pub(crate) fn end(&mut self, run: &Run, unseen: Range<Timestamp>, timeline: &Timeline) {
        self.stop(run, unseen.start);
        if !unseen.is_empty() {
            self.charge_outages(run, unseen.start, Span(u64::MAX), timeline);
        } else if let Some(usage) = run.end().and_then(|end| end.usage) {
            let charged = timeline.measured(run.launched..unseen.end);
            let missing = Span(usage.wall_ms.saturating_sub(charged.0));
            self.charge_outages(run, run.launched, missing, timeline);
        }
    }

    /// Takes back what a live run was charged during a period that ends now.
    pub(crate) fn refund(&mut self, run: &Run, period: Range<Timestamp>, timeline: &Timeline) {
        let (start, now) = (period.start.max(run.launched), period.end);
        self.take_back(run, start..now, timeline);
        self.recent.refund(run, timeline.measured(start..now), now);
    }

    /// Takes back the bill of a live run so far. Its resources still count as used.
    pub(crate) fn refund_bill(&mut self, run: &mut Run, now: Timestamp, timeline: &Timeline) {
        let billed = run.billed_time(now);
        let open = billed
            .0
            .saturating_sub(std::mem::replace(&mut run.bill.settled, billed).0);
        let only_bill = Run {
            resources: Resources::default(),
            suspension: None,
            ..run.clone()
        };
        self.take_back(
            &only_bill,
            Timestamp(now.0.saturating_sub(open))..now,
            timeline,
        );
    }

    fn take_back(&mut self, run: &Run, period: Range<Timestamp>, timeline: &Timeline) {
        self.change(run, period.start, -1);
        self.change(run, period.end, 1);
        // Outages were never charged.
        self.charge_outages(run, period.start, Span(u64::MAX), timeline);
    }

    fn charge_outages(&mut self, run: &Run, since: Timestamp, mut max: Span, timeline: &Timeline) {
        for outage in timeline.outages_since(since) {
            let span = length(&outage).min(max);
            if span == Span::ZERO {
                return;
            }
            self.change(run, outage.start, 1);
            self.change(run, outage.start.after(span), -1);
            max = Span(max.0.saturating_sub(span.0));
        }
    }
}
