//! Checks that no acknowledged change is lost.

use std::collections::BTreeSet;

/// Checks a list that was read after all of `acknowledged` was acknowledged.
pub(crate) fn check(
    what: &str,
    acknowledged: &BTreeSet<String>,
    present: &BTreeSet<String>,
) -> Result<(), String> {
    let lost: Vec<&String> = acknowledged.difference(present).collect();
    if lost.is_empty() {
        return Ok(());
    }
    Err(format!(
        "{} of {} acknowledged {what} are not there: {lost:?}",
        lost.len(),
        acknowledged.len()
    ))
}

#[test]
fn detects_lost_changes() {
    let set = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
    let acknowledged = set(&["a", "b"]);
    assert_eq!(
        check("roles", &acknowledged, &set(&["a", "b", "c"])),
        Ok(())
    );
    let error = check("roles", &acknowledged, &set(&["a", "c"])).expect_err("b is lost");
    assert!(error.contains("1 of 2 acknowledged roles"), "{error}");
}
