//! `mete usage`: CPU, memory, GPU and billed hours by user, role, partition and QOS.

use clap::{Args, Subcommand, ValueEnum};
use mete_cli::client::completions;
use mete_cli::command::Client;
use mete_cli::confirm::confirm;
use mete_cli::error::{CliError, Outcome};
use mete_cli::output::display::local_time;
use mete_cli::output::view::Time;
use mete_cli::output::{Table, View, display, view};
use mete_client::moment::{self, Direction};
use mete_model::{Code, Span};
use mete_proto::admin::v1::accounting_service_client::AccountingServiceClient;
use mete_proto::admin::v1::{
    GetUsageRequest, GetUsageResponse, SetUsageRetentionRequest, UsageRow,
};

use crate::values;

const HOUR_MS: u64 = 3_600_000;

/// `usage`.
#[derive(Clone, Debug, Subcommand)]
pub enum Command {
    /// Show the CPU, memory, GPU and billed hours of users and roles during a period
    Report(Report),
    /// Show or set how long usage is kept
    Retention {
        /// The new retention, from 1d to 3653d; older usage is deleted
        #[arg(value_name = "SPAN", value_parser = values::some_time)]
        retention: Option<Span>,
    },
}

/// `usage report`.
#[derive(Clone, Debug, Args)]
pub struct Report {
    /// Start of the period: 2026-03, 2026-03-01T08:00, today, yesterday, or 7d for so long ago
    /// [default: the oldest record]
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    since: Option<u64>,
    /// End of the period, exclusive [default: now]
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    until: Option<u64>,
    /// What to group by
    #[arg(
        long,
        value_name = "A,B",
        value_enum,
        value_delimiter = ',',
        default_value = "user,role"
    )]
    by: Vec<Group>,
    /// Only this user
    #[arg(long, value_name = "NAME", value_parser = values::some_text)]
    user: Option<String>,
    /// Only this role and its descendants
    #[arg(long, value_name = "ROLE", value_parser = values::some_text, add = completions::roles())]
    role: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Group {
    User,
    Role,
    Partition,
    Qos,
}

view! {
    struct UsageHoursView(row: &UsageRow, report: &GetUsageResponse) as "UsageReport" {
        name: String = name_of(row),
        user: Option<String>,
        role: Option<String>,
        cpu_hours: f64,
        memory_gib_hours: f64,
        gpu_hours: f64,
        since: Time = Time(report.since_ms),
        until: Time = Time(report.until_ms),
        idle_gpu_hours: f64,
        partition: Option<String>,
        qos: Option<String>,
        billed_hours: f64 = row.billed_hours,
        budget_hours: f64 = row.budget_hours,
    }
    struct UsageRetentionView as "UsageRetention" {
        name: String, retention_ms: u64, kept_since: Time, dry_run: bool
    }
}

fn name_of(row: &UsageRow) -> String {
    let names = [&row.user, &row.role, &row.partition, &row.qos].map(String::as_str);
    Vec::from_iter(names.into_iter().filter(|it| !it.is_empty())).join(" ")
}

/// Runs a `usage` command.
///
/// # Errors
/// A call fails or is refused.
pub async fn run(client: &Client, command: Command) -> Outcome {
    match command {
        Command::Report(flags) => report(client, flags).await,
        Command::Retention { retention: new } => retention(client, new).await,
    }
}

async fn fetch(client: &Client, request: &GetUsageRequest) -> Outcome<GetUsageResponse> {
    let call = |channel| async {
        let mut service = AccountingServiceClient::new(channel);
        service.get_usage(request.clone()).await
    };
    client.cluster.read(call).await
}

async fn report(client: &Client, flags: Report) -> Outcome {
    let now = display::now().0;
    if flags.since.unwrap_or(0) >= flags.until.unwrap_or(now).min(now) {
        let message = "the period is empty: --since must be in the past and before --until";
        return Err(CliError::new(Code::Usage, message).detail("usage is recorded in whole hours"));
    }
    let request = GetUsageRequest {
        since_ms: flags.since,
        until_ms: flags.until.filter(|until| *until < now),
        user: flags.user,
        role: flags.role.filter(|role| role != "/").unwrap_or_default(),
        by_user: flags.by.contains(&Group::User),
        by_role: flags.by.contains(&Group::Role),
        by_partition: flags.by.contains(&Group::Partition),
        by_qos: flags.by.contains(&Group::Qos),
    };
    let report = fetch(client, &request).await?;
    let mut table = Table::new("UsageReport", &report.rows, |row| {
        UsageHoursView::new(row, &report)
    });
    if request.by_user {
        table = table.column("USER", |row| &row.user);
    }
    if request.by_role {
        table = table.column("ROLE", |row| &row.role);
    }
    if request.by_partition {
        table = table.column("PARTITION", |row| &row.partition);
    }
    if request.by_qos {
        table = table.column("QOS", |row| &row.qos);
    }
    let mut footer = period(report.since_ms, report.until_ms);
    if let Some(total) = report
        .total
        .as_ref()
        .filter(|_| client.style.filter.is_empty())
    {
        footer += &format!(
            ": {:.3} CPU hours, {:.3} GiB hours, {:.3} GPU hours",
            total.cpu_hours, total.memory_gib_hours, total.gpu_hours
        );
    }
    table = table
        .column("CPU HOURS", |row| format!("{:.3}", row.cpu_hours))
        .column("MEMORY GIB HOURS", |row| {
            format!("{:.3}", row.memory_gib_hours)
        })
        .column("GPU HOURS", |row| format!("{:.3}", row.gpu_hours))
        .column("IDLE GPU HOURS", |row| format!("{:.3}", row.idle_gpu_hours))
        .column("BILLED HOURS", |row| format!("{:.3}", row.billed_hours));
    let mut listing = table.footer(footer).finish(None);
    listing.warnings = warnings(&request, &report);
    listing.print(&client.style)
}

/// Says where the report differs from what was requested.
fn warnings(request: &GetUsageRequest, report: &GetUsageResponse) -> Vec<String> {
    let mut warnings = Vec::new();
    let earliest = request.since_ms.or(request.until_ms);
    if earliest.is_some_and(|at| at < report.kept_since_ms) {
        warnings.push(format!(
            "no usage is kept from before {}; the retention is {}",
            local_time(report.kept_since_ms),
            Span(report.retention_ms)
        ));
    }
    if request.since_ms > Some(report.since_ms) || request.until_ms > Some(report.until_ms) {
        let period = period(report.since_ms, report.until_ms);
        warnings.push(format!(
            "the period is rounded down to whole records: {period}"
        ));
    }
    if report.rows.is_empty() && (request.user.is_some() || !request.role.is_empty()) {
        warnings.push(
            "no usage in this period matches --user or --role; check the spelling".to_owned(),
        );
    }
    warnings.extend(report.gap.map(|gap| {
        let period = period(gap.since_ms, gap.until_ms);
        format!("the cluster was restored from a backup, so usage {period} is incomplete")
    }));
    warnings
}

async fn retention(client: &Client, new: Option<Span>) -> Outcome {
    let (request, dry_run) = (GetUsageRequest::default(), client.globals.dry_run);
    let mut report = fetch(client, &request).await?;
    let (old, mut revision) = (Span(report.retention_ms), None);
    if let Some(new) = new {
        if new < old {
            // Only a valid request is worth a prompt.
            set_retention(client, new, true).await?;
            confirm(
                client,
                &[format!(
                    "delete usage older than {new}; the retention is {old}"
                )],
            )?;
        }
        revision = Some(set_retention(client, new, dry_run).await?);
        report = fetch(client, &request).await?;
    }
    let (retention, since) = (new.unwrap_or(old), report.kept_since_ms);
    let text = if dry_run && new.is_some() {
        format!("usage would be kept for {retention}")
    } else {
        format!(
            "usage is kept for {retention}; records begin at {}",
            local_time(since)
        )
    };
    UsageRetentionView::new(retention.to_string(), retention.0, Time(since), dry_run).print(
        &client.style,
        revision,
        &text,
    )
}

async fn set_retention(client: &Client, retention: Span, dry_run: bool) -> Outcome<u64> {
    let request = SetUsageRetentionRequest {
        retention_ms: retention.0,
        dry_run,
    };
    let call = |channel| async move {
        let mut service = AccountingServiceClient::new(channel);
        service.set_usage_retention(request).await
    };
    Ok(client.cluster.call(call).await?.revision)
}

/// Like [`parse_exact_time`], but an age is rounded down to a whole hour.
fn parse_time(text: &str) -> Result<u64, String> {
    parse_rounded(text, HOUR_MS)
}

/// Parses an age, or a date or time, which is local unless it has an offset. Returns milliseconds
/// since the Unix epoch.
pub(super) fn parse_exact_time(text: &str) -> Result<u64, String> {
    parse_rounded(text, 1)
}

fn parse_rounded(text: &str, step_ms: u64) -> Result<u64, String> {
    if text == "now" {
        // A report never reaches beyond the present.
        return Ok(u64::MAX);
    }
    if let Some(at) = moment::parse(text, &jiff::ZonedDateTime::now(), Direction::Last) {
        return Ok(at.0);
    }
    let expected = "expected a date such as 2026-03-01, a time such as 2026-03-01T08:00, or an \
                    age such as 7d";
    let age = text.parse().ok().filter(|age| *age != Span::ZERO);
    let age: Span = age.ok_or(expected)?;
    Ok(display::now().0.saturating_sub(age.0) / step_ms * step_ms)
}

fn period(since_ms: u64, until_ms: u64) -> String {
    format!("from {} to {}", local_time(since_ms), local_time(until_ms))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn months_and_named_days_are_times() {
        let at = |text| parse_time(text).expect(text);
        assert_eq!(at("2026-03"), at("2026-03-01T00:00"));
        assert!(at("yesterday") < at("today") && at("today") <= display::now().0);
        assert!(at("now") >= display::now().0);
        assert!(parse_time("2026-13").is_err());
    }
}
