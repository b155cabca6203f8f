//! Filters and groups the state's usage records into a report.

use std::collections::BTreeMap;

use mete_model::policy::BILLING_UNIT;
use mete_model::{Code, RolePath, Timestamp};
use mete_proto::admin::v1 as wire;
use mete_state::accounting::Amounts;

use super::role_history::is_at_or_below;
use super::{ReadError, list};
use crate::handle::Handle;

const HOUR_MS: f64 = 3_600_000.0;
const GIB: f64 = 1_073_741_824.0;

/// Reports usage up to the leader's current time.
///
/// # Errors
/// `INVALID`; `NOT_LEADER`.
pub async fn report(
    handle: &Handle,
    request: &wire::GetUsageRequest,
) -> Result<wire::GetUsageResponse, ReadError> {
    let since = Timestamp(request.since_ms.unwrap_or(0));
    let until = Timestamp(request.until_ms.unwrap_or(u64::MAX));
    if until <= since {
        return Err(ReadError::field("until_ms", "must be after since_ms"));
    }
    if !request.role.is_empty() {
        RolePath::new(&request.role).map_err(|bad| ReadError::field("role", bad.to_string()))?;
    }
    list::read_barrier(handle).await?;
    let _permit = handle.read_permit().await;
    // Read before the copy, so that no task is counted beyond an end that the copy lacks.
    let now = handle.read(|master| master.now().at).await?;
    let state = handle.current_copy().await?;
    let report = state.usage(since..until, now).ok_or_else(|| {
        ReadError::refused(Code::NoLeader, "the leader has not begun to record usage")
    })?;

    let mut groups = BTreeMap::<_, (Amounts, u64)>::new();
    let mut total = (Amounts::default(), 0);
    for (account, used) in report.accounts {
        let (user, role) = (&*account.user, account.role.as_str());
        if request.user.as_ref().is_none_or(|it| it == user) && is_at_or_below(role, &request.role)
        {
            let names = [
                (request.by_user, user),
                (request.by_role, role),
                (request.by_partition, &*account.partition),
                (request.by_qos, &*account.qos),
            ];
            let group = names.map(|(is_shown, name)| if is_shown { name } else { "" });
            for (sum, idle_ms) in [groups.entry(group).or_default(), &mut total] {
                sum.add_scaled(used, 1);
                *idle_ms += report.idle_gpu_ms.get(account).unwrap_or(&0);
            }
        }
    }
    let (period, window) = (report.period, report.window);
    let gap = (window.backup.zip(state.restored()))
        .filter(|(backup, restored)| *backup < period.end && period.start < restored.at)
        .map(|(backup, restored)| wire::UsageGap {
            since_ms: backup.0,
            until_ms: restored.at.0,
        });
    Ok(wire::GetUsageResponse {
        since_ms: period.start.0,
        until_ms: period.end.0,
        kept_since_ms: window.since.0,
        retention_ms: window.retention.0,
        rows: groups
            .into_iter()
            .map(|(key, used)| row(key, used))
            .collect(),
        total: Some(row([""; 4], total)),
        gap,
        has_billing: true,
    })
}

fn row([user, role, partition, qos]: [&str; 4], (used, idle_ms): (Amounts, u64)) -> wire::UsageRow {
    let [cpu, memory, gpu, billed, budget] = used.0.map(|amount| amount as f64 / HOUR_MS);
    wire::UsageRow {
        user: user.to_owned(),
        role: role.to_owned(),
        partition: partition.to_owned(),
        qos: qos.to_owned(),
        billed_hours: billed / BILLING_UNIT as f64,
        budget_hours: budget / BILLING_UNIT as f64,
        cpu_hours: cpu / 1000.0,
        memory_gib_hours: memory / GIB,
        gpu_hours: gpu / 1000.0,
        // Idle time is recorded a little late, perhaps in the next period.
        idle_gpu_hours: (idle_ms as f64 / HOUR_MS).min(gpu / 1000.0),
    }
}
