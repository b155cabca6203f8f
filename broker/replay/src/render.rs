//! The report of a replay as text.

use mete_cli::error::Outcome;
use mete_cli::output::display::{count, span};
use mete_cli::output::{Style, Table};

use crate::report::{ReplayGroupView, ReplayView};

impl ReplayView {
    /// A summary, and tables of resources, roles, users and losses.
    ///
    /// # Errors
    /// A table cannot be rendered.
    pub fn text(&self) -> Outcome<String> {
        let mut summary = format!(
            "{} of {} completed in {}\n",
            self.completed,
            count(self.jobs, "job"),
            span(self.duration_ms)
        );
        for it in &self.not_completed {
            summary += &format!("{} {}: {}\n", it.jobs, it.outcome, it.reason);
        }
        let resources = Table::plain(&self.resources)
            .column("RESOURCE", |it| &it.name)
            .column("CAPACITY", |it| it.capacity)
            .column("UTILIZATION", |it| percent(it.utilization))
            .column("USEFUL", |it| percent(it.useful_utilization))
            .column("HOURS USED", |it| format!("{:.1}", it.used_hours))
            .column("HOURS LOST", |it| format!("{:.1}", it.lost_hours));
        let roles: Vec<_> = self.roles.iter().chain([&self.total]).cloned().collect();
        let mut parts = vec![
            summary,
            resources.finish(None).text(&Style::default())?,
            groups("ROLE", &roles)?,
            groups("USER", &self.users)?,
        ];
        if !self.largest_losses.is_empty() {
            parts.push(self.losses()?);
        }
        Ok(parts.join("\n"))
    }

    fn losses(&self) -> Outcome<String> {
        let table = Table::plain(&self.largest_losses)
            .column("LARGEST LOSSES", |it| {
                let mut names = self.resources.iter().map(|it| &it.name);
                let first = names.find(|name| it.lost_hours[*name] > 0.0);
                first.map_or_else(String::new, |name| {
                    format!("{:.1} {name} hours", it.lost_hours[name])
                })
            })
            .column("ROLE", |it| &it.role)
            .column("USER", |it| &it.user)
            .column("SUBMITTED", |it| span(it.submitted_ms))
            .column("PREEMPTED", |it| span(it.preempted_ms))
            .column("RAN", |it| span(it.ran_ms))
            .column("RULE", |it| &it.rule);
        table.finish(None).text(&Style::default())
    }
}

pub(crate) fn percent(part: f64) -> String {
    format!("{:.1}%", part * 100.0)
}

fn groups(header: &'static str, groups: &[ReplayGroupView]) -> Outcome<String> {
    let time = |ms: Option<u64>| ms.map(span).unwrap_or_default();
    let mut table = Table::plain(groups)
        .column(header, |it| &it.name)
        .column("JOBS", |it| it.jobs)
        .column("REFUSED", |it| it.refused)
        .column("USAGE", |it| percent(it.usage))
        .column("MEAN WAIT", |it| time(it.wait.mean_ms))
        .column("P50", |it| time(it.wait.p50_ms))
        .column("P99", |it| time(it.wait.p99_ms))
        .column("OWNED", |it| it.owner_wait.jobs)
        .column("MEAN WAIT", |it| time(it.owner_wait.mean_ms))
        .column("P50", |it| time(it.owner_wait.p50_ms))
        .column("P99", |it| time(it.owner_wait.p99_ms))
        .column("LATE", |it| it.late_returns)
        .column("PREEMPTIONS", |it| it.preemptions)
        .column("OWNED PREEMPTED", |it| it.owned_preempted)
        .column("MEAN DELAY", |it| time(it.delay.mean_ms));
    if groups.iter().any(|it| it.recorded_wait.jobs > 0) {
        table = table.column("RECORDED WAIT", |it| time(it.recorded_wait.mean_ms));
    }
    table.finish(None).text(&Style::default())
}
