//! The stored form of usage records.

use mete_model::{Span, Timestamp};
use mete_proto::convert::{At, Faults, read_role};
use mete_proto::internal::v1 as stored;
use mete_state::accounting::{Account, Amounts, Changes, UsageRecord, UsageWindow};

pub(super) fn put_window(window: &UsageWindow) -> stored::SnapshotUsageWindow {
    stored::SnapshotUsageWindow {
        retention_ms: window.retention.0,
        since_ms: window.since.0,
        hourly_since_ms: window.hourly_since.0,
        backup_ms: window.backup.map(|at| at.0),
    }
}

pub(super) fn read_window(window: stored::SnapshotUsageWindow) -> UsageWindow {
    UsageWindow {
        retention: Span(window.retention_ms),
        since: Timestamp(window.since_ms),
        hourly_since: Timestamp(window.hourly_since_ms),
        backup: window.backup_ms.map(Timestamp),
    }
}

pub(super) fn put_usage(record: &UsageRecord) -> stored::SnapshotUsage {
    let bytes = |Amounts(amounts)| {
        // Records from before billing keep their bytes, and so their digest.
        let count = if amounts.ends_with(&[0, 0]) { 3 } else { 5 };
        amounts.map(i128::to_le_bytes)[..count].concat().into()
    };
    stored::SnapshotUsage {
        bucket_ms: record.bucket.map(|at| at.0),
        user: record.account.user.to_string(),
        role: record.account.role.to_string(),
        partition: record.account.partition.to_string(),
        qos: record.account.qos.to_string(),
        net: bytes(record.changes.net),
        weighted: bytes(record.changes.weighted),
        idle_gpu_ms: record.changes.idle_gpu_ms,
    }
}

pub(super) fn read_usage(
    record: stored::SnapshotUsage,
    at: At<'_>,
    faults: &mut Faults,
) -> Option<UsageRecord> {
    Some(UsageRecord {
        bucket: record.bucket_ms.map(Timestamp),
        account: Account {
            user: record.user.into(),
            partition: record.partition.into(),
            qos: record.qos.into(),
            role: read_role(&record.role, at.field("role"), faults)?,
        },
        changes: Changes {
            net: read_amounts(&record.net, at.field("net"), faults)?,
            weighted: read_amounts(&record.weighted, at.field("weighted"), faults)?,
            idle_gpu_ms: record.idle_gpu_ms,
        },
    })
}

pub(super) fn put_idle_gpus(times: &[(Account, Span)]) -> stored::StoredChargeIdleGpus {
    let accounts = times.iter().map(|(account, time)| stored::StoredIdleGpus {
        user: account.user.to_string(),
        role: account.role.to_string(),
        partition: account.partition.to_string(),
        qos: account.qos.to_string(),
        gpu_ms: time.0,
    });
    stored::StoredChargeIdleGpus {
        accounts: accounts.collect(),
    }
}

pub(super) fn read_idle_gpus(
    command: stored::StoredChargeIdleGpus,
    faults: &mut Faults,
) -> Option<Vec<(Account, Span)>> {
    let times = command.accounts.into_iter().map(|it| {
        let role = read_role(&it.role, At::root("role"), faults)?;
        Some((
            Account {
                user: it.user.into(),
                partition: it.partition.into(),
                qos: it.qos.into(),
                role,
            },
            Span(it.gpu_ms),
        ))
    });
    times.collect()
}

fn read_amounts(bytes: &[u8], at: At<'_>, faults: &mut Faults) -> Option<Amounts> {
    let amounts = match bytes.as_chunks::<16>() {
        (&[cpu, memory, gpu], []) => [cpu, memory, gpu, [0; 16], [0; 16]],
        (&[cpu, memory, gpu, billed, budget], []) => [cpu, memory, gpu, billed, budget],
        _ => {
            faults.add(at, "must have 48 or 80 bytes");
            return None;
        }
    };
    Some(Amounts(amounts.map(i128::from_le_bytes)))
}
