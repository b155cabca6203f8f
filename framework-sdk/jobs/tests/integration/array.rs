//! Tests of array specs.

use mete_jobs::array::*;

fn indices(text: &str) -> Vec<u32> {
    text.parse::<Array>().expect("an array").indices
}

#[test]
fn indices_are_sorted_and_unique() {
    assert_eq!(indices("0-3"), [0, 1, 2, 3]);
    assert_eq!(indices("0-9:4"), [0, 4, 8]);
    assert_eq!(indices("7,1-2,2"), [1, 2, 7]);
    assert_eq!("0-9%2".parse::<Array>().expect("an array").throttle, 2);
}

#[test]
fn invalid_array_lists_valid_forms() {
    for bad in [
        "",
        "a",
        "3-1",
        "1-",
        "-1",
        "1-2:0",
        "0-9%0",
        "0-9%x",
        "1,,2",
        "0-1000000",
    ] {
        let error = bad.parse::<Array>().expect_err(bad);
        assert!(error.to_string().contains("use ranges"), "{error}");
    }
}
