//! Fetches the balances of budgets, and describes them.

use mete_model::Timestamp;
use mete_model::calendar::Zone;
use mete_model::policy::{Scope, billed_hours};
use mete_proto::admin::v1::{Budget, GetSharesRequest};
use mete_proto::convert::policy::read_scope;
use mete_proto::convert::{At, Faults};

use crate::admin::{Cluster, Error};

/// The budgets that a user's work can draw on, in one role or, if that is empty, in any.
///
/// # Errors
/// As [`Cluster::read`].
pub async fn fetch(cluster: &Cluster, user: &str, role: &str) -> Result<Vec<Budget>, Error> {
    let request = GetSharesRequest {
        users: vec![user.to_owned()],
        role: role.to_owned(),
        only_budgets: true,
    };
    let call = |channel| async { super::service(channel).get_shares(request.clone()).await };
    Ok(Box::pin(cluster.read(call)).await?.budgets)
}

/// The table that sets a budget.
#[must_use]
pub fn scope(budget: &Budget) -> Scope {
    read_scope(budget.scope.clone(), At::ROOT, &mut Faults::new()).unwrap_or(Scope::CLUSTER)
}

/// A sentence about a budget that has at most a tenth left after work that costs `wanted_ms`.
#[must_use]
pub fn warning(budget: &Budget, wanted_ms: u64) -> Option<String> {
    (budget.left_ms.saturating_sub(wanted_ms) <= budget.limit_ms / 10).then(|| {
        let [left, limit] = [budget.left_ms, budget.limit_ms].map(billed_hours);
        let until = budget
            .renews_ms
            .map(|it| format!(" until {}", Zone::default().format(Timestamp(it))));
        format!(
            "{} has {left} of its budget of {limit} left{}",
            scope(budget).describe(),
            until.unwrap_or_default()
        )
    })
}
