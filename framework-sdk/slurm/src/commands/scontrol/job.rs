//! `scontrol write batch_script`, `wait_job` and `completing`.

use std::io::IsTerminal as _;
use std::path::Path;
use std::time::Duration;

use mete_cli::command::Client;
use mete_cli::error::{CliError, Outcome, exit};
use mete_cli::output::{note, out, out_bytes};
use mete_common::hostlist;

use super::keyword;
use crate::commands::refusal::DENIED;
use crate::commands::{query, usage};
use crate::status::job::{COMPLETING, Row};
use crate::status::select::{Filter, JobId};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

async fn find(client: &Client, id: &str) -> Outcome<Option<Row>> {
    let filter = Filter::default().with_ids(&JobId::list(id).map_err(usage)?);
    Ok(query::jobs(client, &filter, 0).await?.into_iter().next())
}

/// Writes a job's script to a file, or for `-` to stdout.
pub(super) async fn write(client: &Client, words: &[String]) -> Outcome<u8> {
    keyword(words.first().map_or("", String::as_str), "batch_script")?;
    let (id, file) = match words {
        [_, id] => (id, format!("slurm-{id}.sh")),
        [_, id, file] => (id, file.clone()),
        _ => return Err(usage("expected: write batch_script JOB_ID [FILE]")),
    };
    let script = match find(client, id).await? {
        None => Err(query::INVALID_ID),
        Some(row) if row.job.summary.redacted => Err(DENIED),
        Some(row) => {
            let script = query::details(client, &row).await?.spec.map(|it| it.script);
            let script = script.filter(|it| !it.is_empty());
            script.ok_or("Job script not specified")
        }
    };
    match script {
        Err(why) => {
            note(&format!("job script retrieval failed: {why}"));
            return Ok(exit::FAILED);
        }
        Ok(script) if file == "-" && std::io::stdout().is_terminal() => {
            out(&String::from_utf8_lossy(&script))?
        }
        Ok(script) if file == "-" => out_bytes(&script)?,
        Ok(script) => {
            std::fs::write(&file, script)
                .map_err(|error| CliError::file("write", Path::new(&file), &error))?;
            out(&format!("batch script for job {id} written to {file}\n"))?;
        }
    }
    Ok(0)
}

/// Waits until a job runs.
pub(super) async fn wait(client: &Client, words: &[String]) -> Outcome<u8> {
    let [id] = words else {
        return Err(usage("too many arguments for keyword:wait_job"));
    };
    loop {
        match find(client, id).await? {
            Some(row) if row.is_pending() => tokio::time::sleep(POLL_INTERVAL).await,
            Some(row) if row.is_running() => {
                note(&format!("scontrol: Nodes are ready for job {id}"));
                return Ok(0);
            }
            _ => {
                note(&format!("scontrol: Job {id} no longer running"));
                return Ok(exit::FAILED);
            }
        }
    }
}

/// Lists the jobs that are being stopped.
pub(super) async fn completing(client: &Client) -> Outcome<u8> {
    let mut filter = Filter::default();
    filter.states = Some(vec![COMPLETING]);
    for row in query::jobs(client, &filter, query::ACTIVE).await? {
        let (id, nodes) = (row.numeric_id(), hostlist::compress(&row.allocation.nodes));
        out(&format!("JobId={id} Nodes(COMPLETING)={nodes}\n"))?;
    }
    Ok(0)
}
