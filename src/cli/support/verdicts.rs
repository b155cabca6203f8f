//! Prints the per-item results of a call that acts on several objects.

use mete_proto::types::v1::Verdict;
use serde_json::json;

use super::client::Client;
use crate::error::{CliError, Outcome};
use crate::output::{Listing, Row, note};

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
    let rows = names.iter().zip(verdicts).map(|(name, verdict)| {
        let text = match (verdict.code.as_str(), verdict.detail.as_str()) {
            ("OK", "") => done.to_owned(),
            ("OK", detail) => format!("{done}; {detail}"),
            (_, detail) => detail.to_owned(),
        };
        let facts = json!({
            "name": name,
            "code": verdict.code,
            "detail": crate::output::display::known(&verdict.detail),
            "facts": verdict.facts,
            "dry_run": client.globals.dry_run,
        });
        Row::new(
            name.clone(),
            vec![name.clone(), verdict.code.clone(), text],
            facts,
        )
    });
    let listing = Listing {
        kind,
        revision: (revision != 0).then_some(revision),
        columns: vec!["NAME", "VERDICT", "DETAIL"],
        narrow: 3,
        rows: rows.collect(),
        footer: String::new(),
        warnings: Vec::new(),
    };
    listing.print(&client.style)?;
    let mut refused = names
        .iter()
        .zip(verdicts)
        .filter(|(_, verdict)| verdict.code != "OK");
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
