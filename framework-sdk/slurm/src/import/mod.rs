//! Translates Slurm's configuration into a policy file.
//!
//! The readers turn each file into records of settings. The translators mark the settings that they
//! use, and note where mete differs. What none of them uses is classified by a list of known keys,
//! so the report accounts for every key.

mod accounts;
mod association_limits;
mod billing;
mod conf;
mod dump;
mod files;
mod framework;
mod job_ids;
mod known;
mod limits;
mod machines;
mod nodes;
mod partition_limits;
mod partitions;
mod preemption;
mod priority;
mod qos;
mod qos_list;
mod quota;
mod report;
mod setting;
pub(crate) mod single;
mod site;
#[cfg(test)]
mod tests;
mod usage;
mod values;

use std::path::{Path, PathBuf};

pub use self::machines::Machine;
pub use self::nodes::NodeLabels;
pub use self::report::Finding;
pub use self::setting::Outcome;
use self::setting::{Ledger, Record, Section};
use self::site::Site;

/// The paths of a site's files.
#[derive(Clone, Copy, Debug)]
pub struct Inputs<'a> {
    /// `slurm.conf`.
    pub slurm_conf: &'a Path,
    /// By default the `topology.conf` beside it, if there is one.
    pub topology: Option<&'a Path>,
    /// The file that `sacctmgr dump` writes.
    pub accounts: Option<&'a Path>,
    /// The output of `sacctmgr -P show qos`.
    pub qos: Option<&'a Path>,
    /// Outputs of `scontrol show config` or `sacct -P`, which tell the last job id.
    pub job_ids: &'a [PathBuf],
}

/// The result of an import.
#[derive(Clone, Debug)]
pub struct Imported {
    /// The policy file. It begins with the report, as comments.
    pub toml: String,
    /// What differs from Slurm and what remains to be done, as text.
    pub report: String,
    /// The outcome of every key, in the order of the files.
    pub findings: Vec<Finding>,
    /// The labels that agents need.
    pub labels: Vec<NodeLabels>,
}

/// Why nothing was imported.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Error {
    /// A file cannot be read.
    Unreadable(String),
    /// The faults in the files.
    Invalid(Vec<String>),
}

/// The nodes that `slurm.conf` describes, with the labels that the imported policy expects.
///
/// # Errors
/// See [`Error`].
pub fn machines(slurm_conf: &Path) -> Result<Vec<Machine>, Error> {
    let mut ledger = Ledger::new(slurm_conf);
    let records = read(
        Inputs {
            slurm_conf,
            topology: None,
            accounts: None,
            qos: None,
            job_ids: &[],
        },
        &mut ledger,
    )?;
    ledger.check()?;
    let mut site = Site::new(&records, false);
    let labels = translate(&mut site);
    let machines = machines::read(&site, &labels);
    ledger.check().map(|()| machines)
}

/// Reads a site's files and translates them.
///
/// # Errors
/// See [`Error`].
pub fn import(inputs: Inputs<'_>) -> Result<Imported, Error> {
    let mut ledger = Ledger::new(inputs.slurm_conf);
    let records = read(inputs, &mut ledger)?;
    ledger.check()?;
    let mut site = Site::new(&records, inputs.qos.is_some());
    let labels = translate(&mut site);
    job_ids::translate(&mut site, job_ids::read(inputs.job_ids)?);
    ledger.check()?;

    let faults = site.policy.validate().into_iter();
    let faults: Vec<String> = faults.map(|(key, it)| format!("{key}: {it}")).collect();
    if !faults.is_empty() {
        return Err(Error::Invalid(faults));
    }
    let findings = report::findings(&ledger);
    let report = report::text(&findings, &site.remarks, &labels) + &report::grants(&site);
    let policy = mete_client::policy::render(&site.policy);
    let (comments, quota) = (report::comments(&report), site.quota.render());
    let toml = format!("{comments}\n{policy}\n{quota}");
    mete_client::policy::parse(&toml).map_err(Error::Invalid)?;
    Ok(Imported {
        toml,
        report,
        findings,
        labels,
    })
}

fn read(inputs: Inputs<'_>, ledger: &mut Ledger) -> Result<Vec<Record>, Error> {
    let mut records = conf::read(inputs.slurm_conf, Section::Global, ledger)?;
    let beside = inputs.slurm_conf.with_file_name("topology.conf");
    let topology = inputs.topology.map(PathBuf::from);
    if let Some(path) = topology.or(beside.exists().then_some(beside)) {
        records.extend(conf::read(&path, Section::Topology, ledger)?);
    }
    if let Some(path) = inputs.accounts {
        records.extend(dump::read(path, ledger)?);
    }
    if let Some(path) = inputs.qos {
        qos_list::read(path, &mut records, ledger)?;
    }
    Ok(records)
}

fn translate(site: &mut Site<'_>) -> Vec<NodeLabels> {
    let mut nodes = nodes::Nodes::read(site);
    let qos = qos::translate(site);
    let accounts = accounts::translate(site);
    let partitions = partitions::translate(site, &nodes, &qos);
    qos::reconcile(site, &qos, &partitions);
    association_limits::translate(site, &accounts, &qos, &partitions);
    preemption::translate(site, &partitions, &qos);
    priority::translate(site, &partitions, &qos);
    usage::translate(site, &partitions, &nodes);
    billing::translate(site, &accounts, &qos, &partitions);
    framework::translate(site);
    nodes.label_large_partitions(site);
    nodes.labels()
}
