//! The table of specs: what became of each at a kubelet and at a node of mete, and why it fails.

use std::collections::BTreeMap;
use std::fmt;

use anyhow::{Result, bail};

const HEAD: &str = "spec\tkubelet\tmete\treason";
const PASSED: &str = "passed";
const FAILED: &str = "failed";

/// The kind of node that the suite runs on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Side {
    Mete,
    Kubelet,
}

impl Side {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Mete => "mete",
            Self::Kubelet => "kubelet",
        }
    }
}

/// The result of one spec.
#[derive(Debug)]
pub(crate) struct Outcome {
    pub(crate) spec: String,
    pub(crate) passed: bool,
    /// The start of the failure message.
    pub(crate) why: String,
}

#[derive(Debug, Default, PartialEq, Eq)]
struct Row {
    kubelet: String,
    mete: String,
    reason: String,
}

/// The whole table; specs that were never run are not in it.
#[derive(Debug, Default)]
pub(crate) struct Table(BTreeMap<String, Row>);

impl Table {
    /// Reads its text; an empty one is a table without rows.
    ///
    /// # Errors
    /// A line has not four columns.
    pub(crate) fn read(text: &str) -> Result<Self> {
        let lines = text.lines().skip(1).map(|line| {
            let columns: Vec<&str> = line.split('\t').collect();
            let [spec, kubelet, mete, reason] = columns[..] else {
                bail!("not four columns: {line}");
            };
            let row = Row {
                kubelet: kubelet.to_owned(),
                mete: mete.to_owned(),
                reason: reason.to_owned(),
            };
            Ok((spec.to_owned(), row))
        });
        lines.collect::<Result<_>>().map(Self)
    }

    /// Takes what became of specs on one side. Gives those that fail at mete although they pass at
    /// the kubelet, or have passed at mete before. What has passed once stays so in the table.
    pub(crate) fn take(&mut self, side: Side, results: &[Outcome]) -> Vec<String> {
        let mut lost = Vec::new();
        for result in results {
            let row = self.0.entry(result.spec.clone()).or_default();
            let is_mete = side == Side::Mete;
            let cell = if is_mete {
                &mut row.mete
            } else {
                &mut row.kubelet
            };
            if result.passed {
                PASSED.clone_into(cell);
                if is_mete {
                    row.reason.clear();
                }
            } else if cell != PASSED {
                FAILED.clone_into(cell);
            }
            let fails_here = if is_mete {
                !result.passed
            } else {
                row.mete == FAILED
            };
            if fails_here && (row.mete == PASSED || row.kubelet == PASSED) {
                lost.push(result.spec.clone());
            }
        }
        lost
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{HEAD}")?;
        for (spec, row) in &self.0 {
            let Row {
                kubelet,
                mete,
                reason,
            } = row;
            writeln!(f, "{spec}\t{kubelet}\t{mete}\t{reason}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_has_passed_stays_and_is_told_when_it_fails() {
        let text = format!("{HEAD}\na\tpassed\tpassed\t\nb\tpassed\tfailed\tno such thing\n");
        let mut table = Table::read(&text).expect("a table");
        let outcome = |spec: &str, passed| Outcome {
            spec: spec.to_owned(),
            passed,
            why: String::new(),
        };
        let now = [outcome("a", false), outcome("b", true), outcome("c", false)];
        assert_eq!(table.take(Side::Mete, &now), ["a"]);
        let wanted = "a\tpassed\tpassed\t\nb\tpassed\tpassed\t\nc\t\tfailed\t\n";
        assert_eq!(table.to_string(), format!("{HEAD}\n{wanted}"));
        let there = [outcome("a", false), outcome("c", true)];
        assert_eq!(table.take(Side::Kubelet, &there), ["c"]);
        assert!(Table::read("head\nonly one").is_err());
    }
}
