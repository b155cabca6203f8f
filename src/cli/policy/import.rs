//! `mete policy import`: converts a Slurm site's configuration to a policy file.

use std::collections::BTreeMap;
use std::path::PathBuf;

use clap::Args;
use clap::ValueHint::FilePath;
use mete_cli::error::{CliError, Outcome};
use mete_cli::globals::Globals;
use mete_cli::output::{View, note, view};
use mete_cli::text_file::refusal;
use mete_model::Code;
use mete_slurm::import::{Error, Finding, Imported, Inputs, NodeLabels, import};

/// `policy import`.
#[derive(Clone, Debug, Args)]
pub struct ImportArgs {
    /// Slurm's configuration; the files that it includes are read too
    #[arg(long, value_name = "FILE", value_hint = FilePath)]
    slurm_conf: PathBuf,
    /// Slurm's switches [default: the topology.conf beside slurm.conf, if any]
    #[arg(long, value_name = "FILE", value_hint = FilePath)]
    topology: Option<PathBuf>,
    /// Accounts and users, as written by `sacctmgr dump CLUSTER file=DUMP`
    #[arg(long, value_name = "DUMP", value_hint = FilePath)]
    accounts: Option<PathBuf>,
    /// QOS, as printed by `sacctmgr -P show qos`
    #[arg(long, value_name = "LIST", value_hint = FilePath)]
    qos: Option<PathBuf>,
    /// Output of `scontrol show config` or `sacct -P`, so that job ids continue after Slurm's last one
    /// instead of its MaxJobId; repeatable
    #[arg(long, value_name = "FILE", value_hint = FilePath)]
    job_ids: Vec<PathBuf>,
}

view! {
    struct PolicyImportView(imported: &Imported) as "PolicyImport" {
        name: String = "policy".to_owned(),
        toml: String = imported.toml.clone(),
        keys: Vec<ImportedKeyView> = imported.findings.iter().map(ImportedKeyView::new).collect(),
        node_labels: Vec<NodeLabelsView> = imported.labels.iter().map(NodeLabelsView::new).collect(),
    }
    struct ImportedKeyView(finding: &Finding) {
        file: String = finding.file.clone(),
        line: usize = finding.line,
        key: String = finding.key.clone(),
        /// One of carried, irrelevant, no_effect, approximated and not_carried.
        outcome: String = finding.outcome.name().to_owned(),
        reason: String = finding.reason.clone(),
    }
    struct NodeLabelsView(group: &NodeLabels) {
        nodes: String = group.nodes.clone(),
        labels: BTreeMap<String, String> = group.labels.clone(),
    }
}

pub(crate) fn failure(error: Error) -> CliError {
    match error {
        Error::Unreadable(message) => CliError::new(Code::File, message),
        Error::Invalid(faults) => refusal("the configuration", "", faults),
    }
}

/// Prints the policy file, and the report on stderr.
///
/// # Errors
/// `FILE` if an input cannot be read, and `USAGE` if it has faults.
pub fn run(args: ImportArgs, globals: &Globals) -> Outcome {
    let imported = import(Inputs {
        slurm_conf: &args.slurm_conf,
        topology: args.topology.as_deref(),
        accounts: args.accounts.as_deref(),
        qos: args.qos.as_deref(),
        job_ids: &args.job_ids,
    });
    let imported = imported.map_err(failure)?;
    PolicyImportView::new(&imported).print(&globals.style(), None, &imported.toml)?;
    note(imported.report.trim_end());
    Ok(())
}
