//! Tests of the dependency syntax.

use mete_jobs::dependency::*;

#[test]
fn all_forms_round_trip() {
    for same in [
        "afterok:train-41",
        "after:a-1+5,afterany:b-2/0-4,singleton",
        "afternotok:3?afterok:4/7",
        "aftercorr:a-1",
        "",
    ] {
        let read: Dependency = same.parse().expect(same);
        assert_eq!(read.to_string(), same);
    }
    let several: Dependency = "afterok:1:2_7".parse().expect("two jobs");
    assert_eq!(several.to_string(), "afterok:1,afterok:2/7");
}

#[test]
fn invalid_dependency_lists_valid_forms() {
    for bad in [
        "afterok",
        "afterok:",
        "later:1",
        "afterok:1,after:2?after:3",
        "afterok:1+5",
        "after:1+x",
        "afterok:1/4-2",
        "aftercorr:1/3",
        "aftercorr:1?afterok:2",
        "afterok:1,,afterok:2",
    ] {
        let error = bad.parse::<Dependency>().expect_err(bad);
        assert!(error.to_string().contains("use afterok:JOB"), "{error}");
    }
}
