//! Selects, sums and orders the usage records for a report.

use std::collections::BTreeMap;
use std::sync::Arc;

use mete_model::policy::Policy;
use mete_proto::admin::v1::{GetUsageResponse, Node, UsageRow};
use mete_proto::batch::v1::Partition;

use super::request::{Report, Request, TRES};

/// CPUs, MiB, billing and GPUs, each multiplied by seconds.
pub(super) type Seconds = [f64; TRES.len()];

/// The cluster, an account with those below it, or a user.
#[derive(Default)]
pub(super) struct Line {
    pub account: String,
    pub user: String,
    pub used: Seconds,
}

/// Gives roles the account names that `sacct` does.
pub(super) struct AccountNames {
    pub accounts: Vec<Partition>,
    pub policy: Policy,
}

impl AccountNames {
    fn of<'a>(&'a self, role: &'a str) -> &'a str {
        if role.is_empty() {
            return "root";
        }
        let account = self.accounts.iter().find(|it| it.role == role);
        self.policy
            .account_of_role(account.map_or(role, |it| &it.name))
    }

    /// Whether the request selects a role, by any of its names.
    fn is_selected(&self, request: &Request, role: &str) -> bool {
        let own = self.accounts.iter().filter(|it| it.role == role);
        request.accounts.as_ref().is_none_or(|wanted| {
            let mut names = own.map(|it| &*it.name).chain([role, self.of(role)]);
            names.any(|name| wanted.iter().any(|it| it == name))
        })
    }
}

fn seconds(row: &UsageRow) -> Seconds {
    [
        row.cpu_hours,
        row.memory_gib_hours * 1_024.0,
        row.billed_hours,
        row.gpu_hours,
    ]
    .map(|it| it * 3_600.0)
}

fn add(sum: &mut Seconds, more: Seconds) {
    sum.iter_mut().zip(more).for_each(|(sum, it)| *sum += it);
}

/// What the present nodes could have given since they joined. Earlier nodes are not recorded, so it
/// is raised to what was used.
pub(super) fn capacity(nodes: &[Arc<Node>], records: &GetUsageResponse) -> Seconds {
    let mut sum = Seconds::default();
    for node in nodes {
        let Some(total) = &node.total else { continue };
        let since_ms = records.since_ms.max(node.admitted_ms);
        let seconds = records.until_ms.saturating_sub(since_ms) as f64 / 1_000.0;
        let devices = total.devices.iter();
        let gpus = devices.filter(|it| it.class.split('/').next() == Some("gpu"));
        let amounts = [
            total.cpu_milli as f64 / 1_000.0,
            (total.memory_bytes >> 20) as f64,
            total.cpu_milli as f64 / 1_000.0,
            gpus.count() as f64,
        ];
        add(&mut sum, amounts.map(|it| it * seconds));
    }
    let used = records.total.as_ref().map(seconds).unwrap_or_default();
    std::array::from_fn(|at| sum[at].max(used[at]))
}

/// Pods and services may have no user. They count only in the sums of accounts.
fn has_user_line(request: &Request, row: &UsageRow) -> bool {
    let users = request.users.as_ref();
    !row.user.is_empty() && users.is_none_or(|it| it.contains(&row.user))
}

/// Each account, then its users, then the accounts below it.
fn by_account(request: &Request, rows: &[UsageRow], names: &AccountNames) -> Vec<Line> {
    let mut lines: BTreeMap<(Vec<&str>, &str), Line> = BTreeMap::new();
    for row in rows {
        let path: Vec<&str> = row.role.split('/').filter(|it| !it.is_empty()).collect();
        let is_selected = |depth: &usize| names.is_selected(request, &path[..*depth].join("/"));
        let Some(top) = (0..=path.len()).find(is_selected) else {
            continue;
        };
        let sums = (top..=path.len()).filter(|_| request.users.is_none());
        let own = has_user_line(request, row).then_some((path.len(), row.user.as_str()));
        for (depth, user) in sums.map(|it| (it, "")).chain(own) {
            let level = depth - top + usize::from(!user.is_empty());
            let indent = " ".repeat(if request.is_tree { level } else { 0 });
            let new = || Line {
                account: indent + names.of(&path[..depth].join("/")),
                user: user.to_owned(),
                used: Seconds::default(),
            };
            let line = lines.entry((path[..depth].to_vec(), user));
            add(&mut line.or_insert_with(new).used, seconds(row));
        }
    }
    lines.into_values().collect()
}

/// The users, by their usage of the first requested resource.
fn by_user(request: &Request, rows: &[UsageRow], names: &AccountNames) -> Vec<Line> {
    let is_shown =
        |row: &&UsageRow| has_user_line(request, row) && names.is_selected(request, &row.role);
    let mut lines: Vec<Line> = Vec::new();
    // The rows are sorted by user.
    for row in rows.iter().filter(is_shown) {
        let account = names.of(&row.role);
        match lines.last_mut() {
            Some(last) if request.is_grouped && last.user == row.user => {
                last.account.extend([", ", account]);
                add(&mut last.used, seconds(row));
            }
            _ => lines.push(Line {
                account: account.to_owned(),
                user: row.user.clone(),
                used: seconds(row),
            }),
        }
    }
    if !request.sorts_by_name {
        let first = request.tres[0];
        lines.sort_by(|a, b| b.used[first].total_cmp(&a.used[first]));
    }
    if request.report == Report::TopUsers {
        lines.truncate(request.top_count);
    }
    lines
}

pub(super) fn select(
    request: &Request,
    records: &GetUsageResponse,
    names: &AccountNames,
) -> Vec<Line> {
    match request.report {
        Report::Utilization if records.since_ms >= records.until_ms => Vec::new(),
        Report::Utilization => vec![Line {
            used: records.total.as_ref().map(seconds).unwrap_or_default(),
            ..Line::default()
        }],
        Report::AccountsByUser => by_account(request, &records.rows, names),
        Report::UsersByAccount | Report::TopUsers => by_user(request, &records.rows, names),
    }
}
