//! Usage accounting: the integral over time of what each user was granted in each role.
//!
//! Only changes are stored. A grant that changes by `d` at time `t` adds `d * (T - t)` to the usage
//! up to any later `T`, so an hourly bucket needs two sums, of `d` and of `d * t`. A launch, resize
//! or end updates one bucket, and a task that keeps running needs neither timers nor space.
//! Reports are exact between bucket boundaries. Buckets merge by addition.

mod budgets;
mod corrections;

use std::collections::BTreeMap;
use std::ops::Range;

use mete_model::policy::Scope;
use mete_model::{Code, Span, Status, TaskPhase, Timestamp};

pub use crate::account::{Account, Amounts};
use crate::bill::{Bill, BudgetMeter};
use crate::cow_map::CowMap;
use crate::limits::{MAX_NAME_LEN, USAGE_BUCKETS};
use crate::recent_usage::RecentUsage;
use crate::record::{Restored, Run};

const HOUR: Span = Span::minutes(60);
const DAY: Span = Span::days(1);

impl Account {
    /// Reads only fields that never change, so a run's launch and end meet in one account.
    #[must_use]
    pub fn of(run: &Run) -> Self {
        let mut account = Self::of_user(run);
        if let Some(job) = run.terms.job().filter(|_| run.bill.has_partition) {
            account.partition = job.partition.as_str().into();
        }
        if let Some(job) = run.terms.job().filter(|_| run.bill.has_qos) {
            account.qos = job.qos.as_str().into();
        }
        account
    }

    /// The same without the partition and QOS.
    pub(crate) fn of_user(run: &Run) -> Self {
        let user = run.spec.submitter().unwrap_or_default();
        let ends = 0..=user.len().min(MAX_NAME_LEN);
        let user = ends.rev().find_map(|end| user.get(..end));
        Self::new(user.unwrap_or_default().into(), run.role.clone())
    }
}

/// The changes of one account's grants within one bucket.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Changes {
    /// Their sum.
    pub net: Amounts,
    /// The sum of each multiplied by its timestamp.
    pub weighted: Amounts,
    /// The time in which granted GPUs were idle.
    pub idle_gpu_ms: u64,
}

/// Which time the records cover, and how finely.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct UsageWindow {
    /// How long records are kept.
    pub retention: Span,
    /// Earlier usage was deleted or never recorded.
    pub since: Timestamp,
    /// A UTC midnight. Earlier buckets are days, later ones hours.
    pub hourly_since: Timestamp,
    /// The clock of the backup from which the cluster was last restored.
    pub backup: Option<Timestamp>,
}

impl UsageWindow {
    /// The start of the bucket that contains `at`.
    fn bucket(&self, at: Timestamp) -> Timestamp {
        floor(at, if at < self.hourly_since { DAY } else { HOUR })
    }
}

fn floor(at: Timestamp, width: Span) -> Timestamp {
    Timestamp(at.0.saturating_sub(at.0.checked_rem(width.0).unwrap_or(0)))
}

/// One account's share of a bucket, as snapshots store it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct UsageRecord {
    /// The bucket's start; `None` for what the account held at [`UsageWindow::since`].
    pub bucket: Option<Timestamp>,
    /// The account that is charged.
    pub account: Account,
    /// The sums.
    pub changes: Changes,
}

/// Usage during a period.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UsageReport<'a> {
    /// What is recorded.
    pub window: UsageWindow,
    /// The requested period, limited to what is recorded. Past times are rounded down to a bucket
    /// boundary, so that adjacent periods never overlap.
    pub period: Range<Timestamp>,
    /// Amounts multiplied by milliseconds. Accounts that held nothing are left out.
    pub accounts: BTreeMap<&'a Account, Amounts>,
    /// The time in which granted GPUs were idle.
    pub idle_gpu_ms: BTreeMap<&'a Account, u64>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Accounting {
    /// `None` below [`crate::ACCOUNTING_LEVEL`], where nothing is recorded.
    pub(crate) window: Option<UsageWindow>,
    /// What each account held at the start of the window.
    opening: CowMap<Account, Amounts>,
    days: CowMap<(Timestamp, Account), Changes>,
    hours: CowMap<(Timestamp, Account), Changes>,
    /// The decayed usage for fair share, which follows the same changes.
    pub(crate) recent: RecentUsage,
    /// One for each budget of the policy. They follow the same changes too.
    pub(crate) budgets: CowMap<Scope, BudgetMeter>,
    /// The first of their renewals.
    pub(crate) next_renewal: Option<Timestamp>,
}

impl Accounting {
    /// Charges the run's resources from `at` on.
    pub(crate) fn start(&mut self, run: &Run, at: Timestamp) {
        self.change(run, at, 1);
        self.recent.change(run, at, u64::saturating_add);
    }

    /// Stops charging them.
    pub(crate) fn stop(&mut self, run: &Run, at: Timestamp) {
        self.change(run, at, -1);
        self.recent.change(run, at, u64::saturating_sub);
    }

    /// Until when a run that `status` ends is charged. A restored run that turns out lost ended at
    /// an unknown time, and is charged only until its backup.
    pub(crate) fn charged_until(
        &self,
        run: &Run,
        status: &Status,
        restored: Option<Restored>,
        now: Timestamp,
    ) -> Timestamp {
        let is_missing = status.reason == Some(Code::NotOnNode)
            && restored.is_some_and(|it| is_as_restored(run, it));
        let ended_unseen = status.phase == TaskPhase::Lost
            && (is_missing || may_end_at_backup(run, restored, now));
        let backup = self.window.and_then(|window| window.backup);
        backup.filter(|_| ended_unseen).unwrap_or(now)
    }

    /// The time of a status from between the backup and the restore, up to which the run is charged.
    pub(crate) fn recalled_end(
        &self,
        run: &Run,
        status: &Status,
        restored: Option<Restored>,
    ) -> Option<Timestamp> {
        let (backup, restored) = (self.window?.backup?, restored?);
        let is_recalled = run.revision <= restored.revision
            && status.phase != TaskPhase::Lost
            && (backup..restored.at).contains(&status.at);
        is_recalled.then_some(status.at)
    }

    fn change(&mut self, run: &Run, at: Timestamp, sign: i128) {
        let Some(window) = self.window else {
            return;
        };
        let (account, mut changes) = (Account::of(run), Changes::default());
        changes.net.add_scaled(amounts_of(run), sign);
        self.change_budgets(&account, changes.net.for_budgets(), at);
        let at = at.max(window.since);
        changes.weighted.add_scaled(changes.net, at.0.into());
        self.add(Some(at), account, changes);
    }

    /// Adds to the bucket that contains `at`, or else to the opening balance.
    pub(crate) fn add(&mut self, at: Option<Timestamp>, account: Account, changes: Changes) {
        let Some((at, window)) = at.zip(self.window) else {
            let mut held = self.opening.remove(&account).unwrap_or_default();
            held.add_scaled(changes.net, 1);
            if held != Amounts::default() {
                self.opening.insert(account, held);
            }
            return;
        };
        let buckets = if at < window.hourly_since {
            &mut self.days
        } else {
            &mut self.hours
        };
        buckets.change((window.bucket(at), account), |sum| {
            sum.net.add_scaled(changes.net, 1);
            sum.weighted.add_scaled(changes.weighted, 1);
            sum.idle_gpu_ms = sum.idle_gpu_ms.saturating_add(changes.idle_gpu_ms);
        });
    }

    /// Enforces the retention and the size limit. Precision is given up before history is.
    pub(crate) fn trim(&mut self, now: Timestamp, skipped: Span) {
        if let Some(window) = self.window {
            let max_age = window.retention.0.saturating_add(skipped.0);
            let expired = floor(Timestamp(now.0.saturating_sub(max_age)), DAY);
            if expired > window.since {
                self.delete_before(expired, now);
            }
        }
        while self.days.len().saturating_add(self.hours.len()) > USAGE_BUCKETS {
            let hour = self.hours.first().map_or(now, |(key, _)| key.0);
            if hour < floor(now, DAY) {
                self.merge_before(floor(hour, DAY).after(DAY));
            } else {
                let day_end = self.days.first().map(|(key, _)| key.0.after(DAY));
                self.delete_before(day_end.unwrap_or(hour.after(HOUR)), now);
            }
        }
    }

    fn merge_before(&mut self, midnight: Timestamp) {
        if let Some(window) = &mut self.window {
            window.hourly_since = midnight;
        }
        while let Some(((at, account), changes)) = pop_before(&mut self.hours, midnight) {
            self.add(Some(at), account, changes);
        }
    }

    fn delete_before(&mut self, boundary: Timestamp, now: Timestamp) {
        if let Some(window) = &mut self.window {
            window.since = boundary.min(now);
        }
        while let Some(((_, account), changes)) =
            pop_before(&mut self.days, boundary).or_else(|| pop_before(&mut self.hours, boundary))
        {
            self.add(None, account, changes);
        }
    }

    /// Usage during `period`, with live runs counted until `now`. `None` if recording has not
    /// begun.
    pub(crate) fn report(
        &self,
        period: Range<Timestamp>,
        now: Timestamp,
    ) -> Option<UsageReport<'_>> {
        let window = self.window?;
        let first = window.bucket(period.start);
        let end = if period.end < now {
            window.bucket(period.end)
        } else {
            now
        };
        let limit = |at: Timestamp| at.min(now).max(window.since);
        let period = limit(first)..limit(end.max(first));
        let mut accounts = BTreeMap::<_, Amounts>::new();
        let mut idle_gpu_ms = BTreeMap::<_, u64>::new();
        let entries = self.entries();
        for (bucket, account, changes) in entries.take_while(|(at, ..)| *at < Some(end)) {
            let sum = accounts.entry(account).or_default();
            if bucket < Some(first) {
                sum.add_scaled(changes.net, period.end.since(period.start).0.into());
            } else {
                sum.add_scaled(changes.net, period.end.0.into());
                sum.add_scaled(changes.weighted, -1);
                if changes.idle_gpu_ms > 0 {
                    let idle = idle_gpu_ms.entry(account).or_default();
                    *idle = idle.saturating_add(changes.idle_gpu_ms);
                }
            }
        }
        accounts.retain(|_, sum| *sum != Amounts::default());
        Some(UsageReport {
            window,
            period,
            accounts,
            idle_gpu_ms,
        })
    }

    /// Oldest first.
    fn entries(&self) -> impl Iterator<Item = (Option<Timestamp>, &Account, Changes)> {
        let buckets = self.days.iter().chain(self.hours.iter());
        (self.opening.iter())
            .map(move |(account, &net)| {
                (
                    None,
                    account,
                    Changes {
                        net,
                        ..Changes::default()
                    },
                )
            })
            .chain(buckets.map(|((at, account), changes)| (Some(*at), account, *changes)))
    }

    pub(crate) fn records(&self) -> impl Iterator<Item = UsageRecord> {
        self.entries()
            .map(|(bucket, account, changes)| UsageRecord {
                bucket,
                account: account.clone(),
                changes,
            })
    }
}

/// What a live run is charged for. A suspended one is not billed.
fn amounts_of(run: &Run) -> Amounts {
    Amounts::of(
        &run.resources,
        &run.lent().map_or(run.bill, |_| Bill::default()),
    )
}

/// Whether the run still holds what it held in the backup.
fn is_as_restored(run: &Run, restored: Restored) -> bool {
    let may_be_resized = run.spec.containers.is_some() && run.revision > restored.revision;
    run.launched_at <= restored.revision && !may_be_resized
}

/// Whether a run that is lost now, for whatever reason, is charged only until the backup.
pub(crate) fn may_end_at_backup(run: &Run, restored: Option<Restored>, now: Timestamp) -> bool {
    restored.is_some_and(|it| is_as_restored(run, it) && now < it.at.after(DAY))
}

fn pop_before(
    buckets: &mut CowMap<(Timestamp, Account), Changes>,
    boundary: Timestamp,
) -> Option<((Timestamp, Account), Changes)> {
    let key = buckets
        .first()
        .filter(|(key, _)| key.0 < boundary)?
        .0
        .clone();
    buckets.remove(&key).map(|changes| (key, changes))
}
