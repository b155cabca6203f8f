//! Checks that no acknowledged change is lost.

use std::collections::BTreeSet;

/// Judges a list that was read after everything in `acknowledged` had been.
pub(crate) fn check(
    what: &str,
    acknowledged: &BTreeSet<String>,
    there: &BTreeSet<String>,
) -> Result<(), String> {
    let lost: Vec<&String> = acknowledged.difference(there).collect();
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
fn what_was_acknowledged_and_is_not_there_is_seen() {
    let set = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
    let acknowledged = set(&["a", "b"]);
    assert_eq!(
        check("roles", &acknowledged, &set(&["a", "b", "c"])),
        Ok(())
    );
    let said = check("roles", &acknowledged, &set(&["a", "c"])).expect_err("b is lost");
    assert!(said.contains("1 of 2 acknowledged roles"), "{said}");
}
