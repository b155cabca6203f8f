//! Builds jobs with this user's client configuration.

use std::path::PathBuf;

use mete_cli::client::context::{self};
use mete_cli::command::Client;
use mete_cli::error::Outcome;
use mete_cli::jobs::submission::add_identity;
use mete_cli::output::note;
use mete_client::security::Credentials;
use mete_jobs::submit::flags::JobFlags;
use mete_jobs::submit::{Submitter, export, job, source};
use mete_proto::batch::v1::JobSpec;

/// Builds a job from its flags, file and command, with the defaults for this cluster.
pub(super) async fn build(
    client: &Client,
    flags: &JobFlags,
    file: Option<&PathBuf>,
    command: Vec<String>,
) -> Outcome<JobSpec> {
    let program = command.first().cloned().unwrap_or_default();
    let spec = build_with(exports_all(client).await?, flags, file, command)?;
    if spec.script.is_empty() && source::has_unread_directives(&program) {
        note(&format!(
            "note: {program} runs as a command, without its directives; to apply them: mete submit {program}"
        ));
    }
    let dropped = export::dropped(&spec.environment);
    if spec.export_all.is_none() && spec.containers.is_none() && !dropped.is_empty() {
        let total = u32::try_from(dropped.len()).unwrap_or(u32::MAX);
        let names = crate::cli::why::name_nodes(dropped.into_iter(), ", ", total);
        note(&format!(
            "note: the job does not get {names}; pass --export-all, or set METE_EXPORT_ALL to true or false"
        ));
    }
    Ok(spec)
}

/// Whether jobs get the whole environment by default. Users of a cluster that root has set up have no
/// context, so the cluster decides. An open one passes few: anyone can read its jobs.
async fn exports_all(client: &Client) -> Outcome<Option<bool>> {
    let chosen = context::export_all(&client.chosen)?;
    if chosen.is_some() || client.chosen.context.is_some() || Credentials::of_process().is_none() {
        return Ok(chosen);
    }
    Ok(client.cluster.status().await?.is_new.then_some(true))
}

fn build_with(
    export_all: Option<bool>,
    flags: &JobFlags,
    file: Option<&PathBuf>,
    command: Vec<String>,
) -> Outcome<JobSpec> {
    let mut spec = job::spec(
        flags,
        file,
        command,
        Submitter {
            export_all,
            sbatch: mete_slurm::script::job_of,
            warn: note,
        },
    )?;
    add_identity(&mut spec);
    Ok(spec)
}

#[cfg(test)]
mod tests {
    use mete_model::Code;

    use super::*;

    fn read_text(text: &str) -> Outcome<JobSpec> {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("job.toml");
        std::fs::write(&path, text).expect("written");
        build_with(None, &JobFlags::default(), Some(&path), Vec::new())
    }

    #[test]
    fn errors_name_line_and_fix() {
        let table = [
            ("naem = \"x\"\n", "line 1", "did you mean 'name'"),
            ("[task]\ncpu = 2\n", "line 2", "did you mean 'cpus'"),
            (
                "[task]\ncpus = 2\nmemory = \"much\"\n",
                "line 3",
                "KiB, MiB, GiB",
            ),
            ("[task]\ncpus = 0.5\npinned = true\n", "line 3", "whole"),
            ("[task]\ncount = 0\n", "line 2", "at least 1"),
            (
                "[task]\nthrottle = 0\n",
                "line 2",
                "task.throttle must be at least 1",
            ),
            ("[task]\ncpus = 0\n", "line 2", "greater than zero"),
            (
                "[task]\ncpus = \"0m\"\npinned = true\n",
                "line 2",
                "greater than zero",
            ),
            (
                "[run]\ncommand = \"echo hi\"\n",
                "line 2",
                "[\"echo\", \"hi\"]",
            ),
            ("name = [\"x\"]\n", "line 1", "one string in quotes"),
            ("name = train\n", "line 1", "in quotes"),
            ("name = 'train\n", "line 1", "quote"),
            ("[run]\ncommand = [\"sh\", \"a\tb]\n", "line 2", "quote"),
            ("name = “train”\n", "line 1", "typographic"),
            ("[task]\nalign = \"rack\"\n", "line 2", "numa or socket"),
            ("[task.pages]\n3MiB = 1\n", "line 2", "power of two"),
            (
                "[run]\nimage = \"a\"\nmounts = [\"data\"]\n",
                "line 3",
                "/CONTAINER/PATH",
            ),
            ("[run]\npull = \"often\"\n", "line 2", "always"),
            ("[limits]\ntime = \"soon\"\n", "line 2", "500ms, 30s"),
            (
                "[limits]\nretries = 1\ntime = \"0s\"\n",
                "line 3",
                "at least 1ms",
            ),
            ("[task]\nmin = 2\n", "line 2", "task.gang"),
            ("schema = \"mete.job/v9\"\n", "line 1", "mete.job/v1"),
            ("[run\n", "line 1", ""),
        ];
        for (text, line, permitted) in table {
            let error = read_text(text).expect_err(text);
            assert_eq!(error.exit, 2, "{error}");
            assert!(error.message.contains(line), "{text}: {error}");
            assert!(error.message.contains(permitted), "{text}: {error}");
        }
    }

    #[test]
    fn invalid_job_exits_with_usage() {
        for (text, code) in [
            ("", Code::Usage),
            ("#!/bin/sh\n#BATCH --cpu 2\n", Code::Usage),
            ("[logs]\nkeep = \"7d\"\n", Code::Unsupported),
            ("[run]\nscript = \"missing.sh\"\n", Code::File),
        ] {
            let error = read_text(text).expect_err(text);
            assert!(error.is(code) && error.exit == 2, "{error}");
        }
    }
}
