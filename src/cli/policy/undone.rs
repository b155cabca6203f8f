//! Finds the single changes, as by `mete policy set` or `sacctmgr`, that a file would undo.
//!
//! The author of a file may know nothing of them. A file is meant to replace the last file.

use mete_cli::command::Client;
use mete_cli::error::Outcome;
use mete_cli::output::display;
use mete_client::policy::service;
use mete_model::policy::{PolicyChange, Value};
use mete_proto::admin::v1::GetPolicyHistoryRequest;
use mete_proto::convert::policy::read_change;
use mete_proto::convert::{At, Faults};
use mete_state::limits::POLICY_EDITS;

use super::changes::describe;

fn undoes(planned: &PolicyChange, earlier: &PolicyChange) -> bool {
    if (&planned.scope, planned.key) != (&earlier.scope, earlier.key) {
        return false;
    }
    match [&earlier.old, &earlier.new, &planned.old, &planned.new] {
        [
            Some(Value::Names(before)),
            Some(Value::Names(after)),
            Some(Value::Names(now)),
            Some(Value::Names(then)),
        ] => !(before ^ after).is_disjoint(&(now ^ then)),
        _ => true,
    }
}

/// A line for each of the `planned` changes that undoes one.
pub(super) async fn find(client: &Client, planned: &[PolicyChange]) -> Outcome<Vec<String>> {
    let request = GetPolicyHistoryRequest::default();
    let call = |channel| async move { service(channel).get_policy_history(request).await };
    let history = client.cluster.read(call).await?.edits;
    let edits = Vec::from_iter(history.iter().take_while(|it| !it.is_whole));
    let is_complete = edits.len() < POLICY_EDITS && edits.iter().all(|it| it.omitted == 0);
    let earlier = Vec::from_iter(edits.iter().flat_map(|edit| {
        let changes = edit.changes.iter().cloned();
        changes.filter_map(move |it| Some((edit, read_change(it, At::ROOT, &mut Faults::new())?)))
    }));
    let lines = planned.iter().filter_map(|change| {
        let what = format!("[{}] {}", change.scope, describe(change));
        match earlier.iter().find(|it| undoes(change, &it.1)) {
            Some((edit, _)) => {
                let (actor, ago) = (&edit.actor, display::ago(edit.at_ms));
                Some(format!(
                    "{what}, which undoes a change by {actor} {ago} ago"
                ))
            }
            None => (!is_complete).then(|| format!("{what}, which may undo an older change")),
        }
    });
    Ok(lines.collect())
}
