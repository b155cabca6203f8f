//! Groups the waiting claims by their reason.

use std::collections::BTreeMap;

use mete_proto::admin::v1::object::Object as Content;
use mete_proto::admin::v1::{ClaimRow, Filter, Kind, ListRequest};

use crate::client::admin;
use crate::command::Client;
use crate::error::Outcome;

/// Maximum number of claims fetched and grouped by reason.
const MAX_CLAIMS: u32 = 1_000;

/// Claims that wait for the same reason.
#[derive(Clone, Debug, Default)]
pub struct Waiting {
    /// The reason code.
    pub reason: String,
    /// The number of claims.
    pub claims: u32,
    /// The number of tasks that they have not launched yet.
    pub tasks: u64,
    /// One of the claims, named as for `mete why claim`.
    pub example: String,
    /// The reason in words.
    pub detail: String,
}

/// The waiting claims by reason, and whether there are more than were read.
pub async fn waiting(client: &Client) -> Outcome<(Vec<Waiting>, bool)> {
    let request = ListRequest {
        kind: Kind::Claim.into(),
        filter: Some(Filter {
            states: vec!["waiting".to_owned()],
            ..Filter::default()
        }),
        page_size: MAX_CLAIMS,
        ..ListRequest::default()
    };
    let call = |channel| async { admin(channel).list(request.clone()).await };
    let page = client.cluster.read(call).await?;
    let claims = page.objects.into_iter().filter_map(|object| {
        let Content::Claim(claim) = object.object? else {
            return None;
        };
        Some(claim)
    });
    Ok((by_reason(claims), !page.next_page_token.is_empty()))
}

/// Groups claims by their dominant reason, the one with most tasks first.
fn by_reason(claims: impl Iterator<Item = ClaimRow>) -> Vec<Waiting> {
    let mut groups: BTreeMap<String, Waiting> = BTreeMap::new();
    for row in claims.filter(|row| !row.reason.is_empty()) {
        let Some(status) = row.status else { continue };
        let Some(claim) = status.claim else { continue };
        let left = u64::from(claim.count.saturating_sub(status.launched));
        let group = groups.entry(row.reason.clone()).or_insert_with(|| Waiting {
            reason: row.reason,
            example: format!("{}/{}", row.framework, claim.id),
            detail: row.reason_detail,
            ..Waiting::default()
        });
        group.claims = group.claims.saturating_add(1);
        group.tasks = group.tasks.saturating_add(left);
    }
    let mut groups: Vec<Waiting> = groups.into_values().collect();
    groups.sort_by_key(|group| (std::cmp::Reverse(group.tasks), group.reason.clone()));
    groups
}

#[cfg(test)]
mod tests {
    use mete_proto::types::v1 as types;

    use super::*;

    fn claim(id: &str, count: u32, reason: &str) -> ClaimRow {
        ClaimRow {
            framework: "batch".to_owned(),
            reason: reason.to_owned(),
            status: Some(types::ClaimStatus {
                claim: Some(types::Claim {
                    id: id.to_owned(),
                    count,
                    ..types::Claim::default()
                }),
                launched: 1,
                submitted_ms: 0,
            }),
            ..ClaimRow::default()
        }
    }

    #[test]
    fn groups_waiting_claims_by_reason() {
        let claims = vec![
            claim("a", 3, "NO_CAPACITY"),
            claim("b", 11, "ORDER"),
            claim("c", 2, "NO_CAPACITY"),
            claim("d", 2, ""),
        ];
        let groups = by_reason(claims.into_iter());
        let read: Vec<(&str, u32, u64, &str)> = groups
            .iter()
            .map(|group| {
                let (reason, example) = (group.reason.as_str(), group.example.as_str());
                (reason, group.claims, group.tasks, example)
            })
            .collect();
        assert_eq!(
            read,
            [
                ("ORDER", 1, 10, "batch/b"),
                ("NO_CAPACITY", 2, 3, "batch/a")
            ]
        );
    }
}
