//! The stored bytes of usage records.

use mete_state::accounting::{Account, Amounts, Changes, UsageRecord, UsageWindow};

use super::*;

pub(super) fn command() -> Command {
    Command::SetUsageRetention {
        retention: mete_model::Span(5),
        actor: "a".to_owned(),
    }
}

pub(super) fn records() -> [Part; 2] {
    let window = UsageWindow {
        retention: mete_model::Span(1),
        since: Timestamp(2),
        hourly_since: Timestamp(3),
        backup: Some(Timestamp(4)),
    };
    let record = UsageRecord {
        bucket: Some(Timestamp(0)),
        account: Account::new("u".into(), "r".parse().unwrap()),
        changes: Changes {
            idle_gpu_ms: 0,
            net: Amounts([7, 0, 0, 0, 0]),
            weighted: Amounts([-1, -1, -1, 0, 0]),
        },
    };
    [Part::UsageWindow(window), Part::Usage(record)]
}

#[test]
fn billing_round_trips() {
    use mete_model::policy::Scope;
    use mete_state::bill::{Bill, BudgetMeter, Integral, SetAside};
    let [window, Part::Usage(mut record)] = records() else {
        panic!("no usage record");
    };
    (record.account.partition, record.account.qos) = ("p".into(), "q".into());
    record.changes.net = Amounts([1, 2, 3, 4, 5]);
    let meter = BudgetMeter {
        since: Timestamp(1),
        renews: Some(Timestamp(2)),
        spent: Integral {
            net: 3,
            weighted: -4,
        },
    };
    let mut run = run(&mut Generator::new(4), &Arc::default());
    run.bill = Bill {
        rate: 1,
        budget_rate: 2,
        set_aside: SetAside::Until(Timestamp(3)),
        settled: mete_model::Span(4),
        has_partition: true,
        has_qos: false,
    };
    let parts = [
        Part::Run(run),
        window,
        Part::Usage(record),
        Part::Budget(Scope::role_user("r", "u"), meter),
    ];
    assert_eq!(read(&written(&parts)).unwrap(), parts);
}

#[test]
fn log_encoding_is_stable() {
    const BYTES: &[u8] = b"\x08\x01\x10\x01\xf2\x03\x05\x08\x05\x12\x01a";
    let stamped = Stamped {
        at: Timestamp(1),
        command: command(),
    };
    assert_eq!(encode_command(&stamped), BYTES);
    assert_eq!(decode_command(BYTES).unwrap(), stamped);
}

#[test]
fn snapshot_encoding_is_stable() {
    let bytes = [
        &b"\x82\x00\x00\x00\x08\x01"[..],
        b"\x12\x0b\x82\x01\x08\x08\x01\x10\x02\x18\x03\x20\x04",
        b"\x12\x6f\x8a\x01\x6c\x08\x00\x12\x01u\x1a\x01r\x22\x30\x07",
        &[0; 47],
        b"\x2a\x30",
        &[0xff; 48],
        b"\x20\x02",
    ]
    .concat();
    assert_eq!(written(&records()), bytes);
    assert_eq!(read(&bytes).unwrap(), records());
}

#[test]
fn idle_time_round_trips() {
    let mut records = records();
    let Part::Usage(usage) = &mut records[1] else {
        unreachable!()
    };
    usage.changes.idle_gpu_ms = 7;
    assert_eq!(read(&written(&records)).unwrap(), records);
}
