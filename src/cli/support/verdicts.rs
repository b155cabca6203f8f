//! Prints the per-item results of a call that acts on several objects.

use std::collections::BTreeMap;

use mete_cli::command::Client;
use mete_cli::error::{CliError, Outcome};
use mete_cli::output::{Table, note, view};
use mete_proto::types::v1::Verdict;

view! {
    struct VerdictView(verdict: &Verdict, name: &str, dry_run: bool)
    as "CancelledJobs" | "ChangedJobs" | "KilledTasks" | "RequeuedJobs" | "RescindedOffers"
        | "SignalledJobs"
    {
        name: String = name.to_owned(),
        code: String,
        detail: Option<String>,
        facts: BTreeMap<String, String>,
        dry_run: bool = dry_run,
    }
}

/// Shows one verdict for each name; the first refusal is the error.
///
/// # Errors
/// The first verdict that is not `OK`; the others are on stderr.
pub fn show(
    client: &Client,
    kind: &'static str,
    names: &[String],
    verdicts: &[Verdict],
    done: &str,
    revision: u64,
) -> Outcome {
    let rows: Vec<(&String, &Verdict)> = names.iter().zip(verdicts).collect();
    let dry_run = client.globals.dry_run;
    let detail = |verdict: &Verdict| match (verdict.code.as_str(), verdict.detail.as_str()) {
        ("OK", "") => done.to_owned(),
        ("OK", detail) => format!("{done}; {detail}"),
        (_, detail) => detail.to_owned(),
    };
    Table::new(kind, &rows, |row| VerdictView::new(row.1, row.0, dry_run))
        .column("NAME", |(name, _)| name)
        .column("VERDICT", |(_, verdict)| &verdict.code)
        .column("DETAIL", |(_, verdict)| detail(verdict))
        .finish(view::non_zero(revision))
        .print(&client.style)?;
    let mut refused = rows.iter().filter(|(_, verdict)| verdict.code != "OK");
    let Some((name, first)) = refused.next() else {
        return Ok(());
    };
    let others = refused.count();
    if others > 0 {
        note(&format!(
            "{} of {} were refused",
            others.saturating_add(1),
            verdicts.len()
        ));
    }
    let mut error = CliError::from_verdict(&first.code, &first.detail);
    if !error.message.contains(name.as_str()) {
        error.message = format!("{name}: {}", error.message);
    }
    Err(error)
}
