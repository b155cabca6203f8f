//! The committed table of each spec's result on each cluster.

use std::collections::BTreeMap;
use std::fmt;

use anyhow::{Result, bail};

use super::reports::Outcomes;

const HEAD: &str = "spec\tkubelet\tshared\tvirtual\treason";
const PASSED: &str = "passed";
const FAILED: &str = "failed";
const NOT_RUN: &str = "not run";

/// A cluster that the suite runs on, in the order of the columns.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Cluster {
    /// Two kubelets without mete
    Kubelet,
    /// Two kubelets, with every namespace mapped to mete
    Shared,
    /// One virtual node
    Virtual,
}

impl Cluster {
    pub(super) const ALL: [Self; 3] = [Self::Kubelet, Self::Shared, Self::Virtual];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Kubelet => "kubelet",
            Self::Shared => "shared",
            Self::Virtual => "virtual",
        }
    }
}

#[derive(Debug)]
struct Row {
    results: [String; 3],
    /// Why the spec fails or is not run somewhere. It is edited in the file.
    reason: String,
}

impl Default for Row {
    fn default() -> Self {
        Self {
            results: [NOT_RUN; 3].map(str::to_owned),
            reason: String::new(),
        }
    }
}

#[derive(Debug)]
pub(super) struct Table(BTreeMap<String, Row>);

impl Table {
    pub(super) fn read(text: &str) -> Result<Self> {
        let lines = text.lines().skip(1).map(|line| {
            let columns: Vec<String> = line.split('\t').map(str::to_owned).collect();
            let Ok([spec, results @ .., reason]) = <[String; 5]>::try_from(columns) else {
                bail!("not five columns: {line}");
            };
            Ok((spec, Row { results, reason }))
        });
        lines.collect::<Result<_>>().map(Self)
    }

    /// Adds and removes rows, so that there is one for each of these specs.
    pub(super) fn set_specs(&mut self, specs: Vec<String>) {
        self.0.retain(|spec, _| specs.contains(spec));
        for spec in specs {
            self.0.entry(spec).or_default();
        }
    }

    /// Records a run, and returns its regressions: the specs that failed with mete although they
    /// passed there before, or pass without mete and have no reason. A recorded pass is kept, so
    /// that a regression also fails the next run.
    pub(super) fn record(&mut self, cluster: Cluster, outcomes: &Outcomes) -> Vec<String> {
        let mut regressions = Vec::new();
        for (spec, failure) in outcomes {
            let Row { results, reason } = self.0.entry(spec.clone()).or_default();
            let has_passed = results[cluster as usize] == PASSED;
            let is_explained = reason.contains(&format!("{}: ", cluster.name()));
            let must_pass =
                has_passed || (results[Cluster::Kubelet as usize] == PASSED && !is_explained);
            if failure.is_some() && must_pass && cluster != Cluster::Kubelet {
                regressions.push(spec.clone());
            }
            let result = if has_passed || failure.is_none() {
                PASSED
            } else {
                FAILED
            };
            result.clone_into(&mut results[cluster as usize]);
            if *results == [PASSED; 3] {
                reason.clear();
            }
        }
        regressions
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{HEAD}")?;
        for (spec, Row { results, reason }) in &self.0 {
            writeln!(f, "{spec}\t{}\t{reason}", results.join("\t"))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_regressions_and_missing_specs() {
        let text = |rows: &str| format!("{HEAD}\n{}\n", rows.replace(',', "\t"));
        let before = "a,failed,passed,passed,\nb,passed,failed,passed,shared: old\n\
            c,passed,not run,failed,virtual: why\nd,passed,failed,passed,shared: why\n\
            removed,passed,passed,passed,";
        let mut table = Table::read(&text(before)).expect("a table");
        table.set_specs(["a", "b", "c", "d", "e"].map(str::to_owned).into());
        let outcomes =
            ["a", "b", "c", "d"].map(|it| (it.to_owned(), (it != "b").then(String::new)));
        assert_eq!(table.record(Cluster::Shared, &outcomes.into()), ["a", "c"]);
        let after = "a,failed,passed,passed,\nb,passed,passed,passed,\n\
            c,passed,failed,failed,virtual: why\nd,passed,failed,passed,shared: why\n\
            e,not run,not run,not run,";
        assert_eq!(table.to_string(), text(after));
        assert!(Table::read("head\nonly one").is_err());
    }
}
