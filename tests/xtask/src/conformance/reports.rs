//! Reads the files that `tests/conformance/run` writes.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::{Result, ensure};

use crate::junit;
use crate::process::read;

/// For each spec that ran, its failure message, or `None` if it passed.
pub(super) type Outcomes = BTreeMap<String, Option<String>>;

/// The contents of a file of each attempt that has it, oldest first.
fn read_attempts(directory: &Path, file: &str) -> Result<Vec<String>> {
    let paths = std::fs::read_dir(directory)?.map(|entry| Ok(entry?.path().join(file)));
    let paths = paths.collect::<Result<BTreeSet<_>>>()?;
    paths
        .iter()
        .filter(|path| path.exists())
        .map(|path| read(path))
        .collect()
}

/// The latest outcome of each spec.
pub(super) fn outcomes(directory: &Path) -> Result<Outcomes> {
    let mut outcomes = Outcomes::new();
    for file in ["parallel/junit_01.xml", "serial/junit_01.xml"] {
        for report in read_attempts(directory, file)? {
            for case in junit::parse(&report)? {
                // The other cases are the suite's own setup and teardown.
                if let Some(spec) = case.name.strip_prefix("[It] ") {
                    outcomes.insert(spec.trim().to_owned(), case.failure);
                }
            }
        }
    }
    Ok(outcomes)
}

/// Counts the pods that mete's scheduler bound with a grant. Fails if there are none, or if a pod
/// was scheduled otherwise. Pods of DaemonSets and of kube-system keep the default scheduler.
pub(super) fn count_granted_pods(directory: &Path) -> Result<usize> {
    let (mut pending, mut granted) = (BTreeSet::new(), 0);
    let changes = read_attempts(directory, "pods")?.join("\n");
    for change in changes.lines().filter(|it| !it.starts_with("kube-system/")) {
        match change.split('|').collect::<Vec<_>>()[..] {
            [pod, owner, "", _, _] if owner != "DaemonSet" => drop(pending.insert(pod)),
            [pod, _, _, scheduler, grant] if pending.remove(pod) => {
                ensure!(
                    scheduler == "mete" && !grant.is_empty(),
                    "a pod bypassed mete: {change}"
                );
                granted += 1;
            }
            _ => {}
        }
    }
    ensure!(granted > 0, "mete scheduled no pod");
    Ok(granted)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn attempts(file: &str, texts: &[&str]) -> tempfile::TempDir {
        let directory = tempfile::tempdir().expect("a directory");
        for (number, text) in texts.iter().enumerate() {
            let attempt = directory.path().join(number.to_string());
            std::fs::create_dir_all(attempt.join("serial")).expect("writable");
            std::fs::write(attempt.join(file), text).expect("writable");
        }
        directory
    }

    #[test]
    fn retry_replaces_only_rerun_specs() {
        let reports = [
            r#"<s><testcase name="[It] a"/><testcase name="[It] b"><failure/></testcase></s>"#,
            r#"<s><testcase name="[It] a"><skipped/></testcase><testcase name="[It] b"/></s>"#,
        ];
        let outcomes = outcomes(attempts("serial/junit_01.xml", &reports).path());
        assert_eq!(
            outcomes.expect("valid"),
            [("a".into(), None), ("b".into(), None)].into()
        );
    }

    #[test]
    fn pod_without_grant_fails_run() {
        let count = |texts: &[&str]| count_granted_pods(attempts("pods", texts).path()).ok();
        let granted = "a|||mete|\na||n1|mete|{}\na||n1|mete|{}";
        let exempt = "b||n1|other|\nc|DaemonSet||other|\nc|DaemonSet|n1|other|";
        assert_eq!(count(&[granted, exempt]), Some(1));
        assert_eq!(count(&[exempt]), None);
        assert_eq!(count(&[granted, "d|||mete|\nd||n1|mete|"]), None);
    }
}
