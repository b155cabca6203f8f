//! Reports of invalid fields.

use mete_proto::convert::{At, Faults, MOST_FAULTS};

#[test]
fn paths_use_wire_names() {
    let list = At::root("upsert");
    let item = list.index(2);
    let shape = item.field("shape");
    let labels = shape.field("labels");
    assert_eq!(
        shape.field("cpu_milli").to_string(),
        "upsert[2].shape.cpu_milli"
    );
    assert_eq!(
        labels.key("a b").to_string(),
        "upsert[2].shape.labels[\"a b\"]"
    );
    assert_eq!(At::ROOT.field("role").to_string(), "role");
}

#[test]
fn excess_faults_are_only_counted() {
    let mut faults = Faults::new();
    for index in 0..1000 {
        faults.add(At::root("runs").index(index), "is wrong");
    }
    assert_eq!(faults.list().len(), MOST_FAULTS);
    assert_eq!(faults.more(), 1000 - MOST_FAULTS);
    assert!(faults.to_string().ends_with("; and 744 more"));
}
