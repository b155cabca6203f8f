//! Tests that conversions round-trip and that they report invalid fields.
#![expect(clippy::unwrap_used, reason = "a test may stop at the first surprise")]

use crate::generator::Generator;
use mete_model::quantity::LARGEST;
use mete_proto::convert::{self, At, Faults, whole};
use mete_proto::types::v1 as wire;
use proptest::prelude::*;
use prost::Message;

/// Encodes and decodes a message.
fn transmit<M: Message + Default>(message: &M) -> M {
    M::decode(message.encode_to_vec().as_slice()).unwrap()
}

proptest! {
    #[test]
    fn model_values_round_trip(seed: u64) {
        let rng = &mut Generator::new(seed);
        let root = At::ROOT;

        let claim = rng.claim();
        let sent_claim = transmit(&convert::write_claim(&claim));
        prop_assert_eq!(whole(|f| convert::read_claim(sent_claim, root, f)), Ok(claim));

        for spec in [rng.spec(), Generator::new(seed).spec_of_containers()] {
            let sent_spec = transmit(&convert::write_spec(&spec));
            prop_assert_eq!(whole(|f| convert::read_spec(sent_spec, root, f)), Ok(spec));
        }

        let resources = rng.resources();
        let sent_resources = transmit(&convert::write_resources(&resources));
        prop_assert_eq!(whole(|f| convert::read_resources(Some(sent_resources), root, f)), Ok(resources));

        let inventory = rng.inventory();
        let sent_inventory = Some(transmit(&convert::write_inventory(&inventory)));
        let read = whole(|f| convert::read_inventory(sent_inventory, root, f));
        prop_assert_eq!(read, Ok(inventory));

        let (framework, status) = (rng.framework(), rng.status());
        let sent_status = transmit(&convert::write_status(framework, &status, String::new()));
        let read = whole(|f| convert::read_status(sent_status, root, f));
        prop_assert_eq!(read, Ok((framework, status)));

        let run = rng.run();
        let sent_run = transmit(&convert::write_run_ref(framework, &run));
        let read = whole(|f| convert::read_run_ref(Some(sent_run), root, f));
        prop_assert_eq!(read, Ok((framework, run)));
    }

    #[test]
    fn numbers_are_preserved_or_refused(
        cpu: u64, memory: u64, disk: u64, cores: u32, count: u32, devices: u32, milli: u32,
    ) {
        let shape = wire::Shape {
            cpu_milli: cpu,
            memory_bytes: memory,
            disk_bytes: disk,
            cores,
            devices: vec![wire::DeviceWant { class: "gpu".to_owned(), count: devices, milli }],
            ..wire::Shape::default()
        };
        let claim = wire::Claim {
            id: "c".to_owned(),
            role: "r".to_owned(),
            shape: Some(shape.clone()),
            count,
            ..wire::Claim::default()
        };
        match whole(|f| convert::read_claim(claim, At::ROOT, f)) {
            Ok(read) => {
                prop_assert!(cpu <= LARGEST && memory <= LARGEST && disk <= LARGEST);
                prop_assert_eq!(read.count, count);
                let mut back = convert::write_shape(&read.shape);
                if milli == 0 {
                    back.devices[0].milli = 0;
                }
                prop_assert_eq!(back, shape);
            }
            Err(faults) => {
                let named = |field: &str| faults.list().iter().any(|f| f.field == field);
                for (field, amount) in [
                    ("shape.cpu_milli", cpu),
                    ("shape.memory_bytes", memory),
                    ("shape.disk_bytes", disk),
                ] {
                    prop_assert!(amount <= LARGEST || named(field), "{}", faults);
                }
                prop_assert!((1..=100_000).contains(&count) || named("count"), "{}", faults);
                prop_assert!(
                    devices != 0 || named("shape.devices[0].count"), "{}", faults
                );
            }
        }
    }
}

fn invalid_fields<T: std::fmt::Debug>(read: impl FnOnce(&mut Faults) -> Option<T>) -> Vec<String> {
    let faults = whole(read).unwrap_err();
    faults
        .list()
        .iter()
        .map(|fault| fault.field.clone())
        .collect()
}

#[test]
fn oversized_amount_names_the_maximum() {
    let resources = wire::Resources {
        cpu_milli: u64::try_from(i64::MAX).unwrap(),
        memory_bytes: u64::MAX,
        ..wire::Resources::default()
    };
    let faults = whole(|f| convert::read_resources(Some(resources), At::ROOT, f)).unwrap_err();
    assert_eq!(
        faults.to_string(),
        "cpu_milli: 9223372036854775807 is not between 0 and 9007199254740992; \
         memory_bytes: 18446744073709551615 is not between 0 and 9007199254740992"
    );
}

#[test]
fn invalid_device_counts_are_refused() {
    // Every invalid entry is reported, not only the first.
    let want = |class: &str, count, milli| wire::DeviceWant {
        class: class.to_owned(),
        count,
        milli,
    };
    let shape = wire::Shape {
        devices: vec![
            want("gpu", 0, 1000),
            want("", 1, 1000),
            want("gpu/t4", 2, 500),
            want("fpga", 1, 1001),
        ],
        ..wire::Shape::default()
    };
    let fields = invalid_fields(|f| convert::read_shape(Some(shape), At::root("shape"), f));
    assert_eq!(
        fields,
        [
            "shape.devices[0].count",
            "shape.devices[1].class",
            "shape.devices[2].milli",
            "shape.devices[3].milli",
        ]
    );
}

#[test]
fn only_empty_shapes_are_refused() {
    // The smallest positive amount must not count as empty.
    let shape = |cpu_milli| {
        Some(wire::Shape {
            cpu_milli,
            ..wire::Shape::default()
        })
    };
    let at = At::root("shape");
    assert_eq!(
        invalid_fields(|f| convert::read_shape(shape(0), at, f)),
        ["shape"]
    );
    let smallest = whole(|f| convert::read_shape(shape(1), at, f)).unwrap();
    assert!(!smallest.is_zero());
    assert_eq!(
        invalid_fields(|f| convert::read_shape(None, at, f)),
        ["shape"]
    );
}

#[test]
fn inconsistent_resources_are_refused() {
    let share = wire::DeviceShare {
        id: "a".to_owned(),
        class: "gpu".to_owned(),
        milli: 500,
    };
    let resources = wire::Resources {
        cores: "0-3".to_owned(),
        cpu_milli: 3999,
        devices: vec![share.clone(), share],
        ..wire::Resources::default()
    };
    let fields = invalid_fields(|f| convert::read_resources(Some(resources.clone()), At::ROOT, f));
    assert_eq!(fields, ["devices"]);
    let resources = wire::Resources {
        devices: Vec::new(),
        ..resources
    };
    let fields = invalid_fields(|f| convert::read_resources(Some(resources), At::ROOT, f));
    assert_eq!(fields, ["cpu_milli"]);
}

#[test]
fn text_limits_are_enforced() {
    let long = |bytes| "x".repeat(bytes);
    let labels = std::collections::BTreeMap::from([("key".to_owned(), long(16 * 1024 - 2))]);
    let claim = wire::Claim {
        id: long(254),
        role: long(64),
        shape: Some(wire::Shape {
            cpu_milli: 1,
            ..wire::Shape::default()
        }),
        count: 100_001,
        labels,
        ..wire::Claim::default()
    };
    let fields = invalid_fields(|f| convert::read_claim(claim, At::ROOT, f));
    assert_eq!(fields, ["id", "role", "count", "labels"]);

    let spec = wire::TaskSpec {
        command: vec!["/bin/echo".to_owned(), long(1 << 20)],
        ..wire::TaskSpec::default()
    };
    assert_eq!(
        invalid_fields(|f| convert::read_submitted_spec(spec, At::root("specs"), f)),
        ["specs"]
    );

    let status = wire::Status {
        message: long(64 * 1024 + 1),
        ..wire::Status::default()
    };
    let fields = invalid_fields(|f| convert::read_status(status, At::ROOT, f));
    assert_eq!(fields, ["run", "sequence", "phase", "message"]);
}

#[test]
fn unexecutable_spec_is_refused() {
    let spec = wire::TaskSpec {
        command: vec!["sh".to_owned(), "a\0b".to_owned()],
        environment: [("A=B", "x"), ("C", "y\0")]
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .into(),
        working_directory: "relative".to_owned(),
        user: "no body".to_owned(),
        ..wire::TaskSpec::default()
    };
    let fields = invalid_fields(|f| convert::read_spec(spec, At::ROOT, f));
    assert_eq!(
        fields,
        [
            "command[1]",
            "environment[\"A=B\"]",
            "environment[\"C\"]",
            "working_directory",
            "user",
        ]
    );
    let fields = invalid_fields(|f| convert::read_spec(wire::TaskSpec::default(), At::ROOT, f));
    assert_eq!(fields, ["command"]);
}

#[test]
fn harmless_unknown_values_are_tolerated() {
    let status = |phase| wire::Status {
        run: Some(convert::write_run_ref(
            "6f2f0d62-8c1f-4a6e-9d0e-000000000001".parse().unwrap(),
            &"t#1".parse().unwrap(),
        )),
        sequence: 1,
        phase,
        reason: "FROM_THE_FUTURE".to_owned(),
        message: "why".to_owned(),
        source: 77,
        exit: Some(wire::Exit { how: None }),
        ..wire::Status::default()
    };
    let (_, read) = whole(|f| convert::read_status(status(3), At::ROOT, f)).unwrap();
    assert_eq!(
        (read.reason, read.message.as_str()),
        (None, "[FROM_THE_FUTURE] why")
    );
    assert_eq!(
        invalid_fields(|f| convert::read_status(status(99), At::ROOT, f)),
        ["phase"]
    );
}
