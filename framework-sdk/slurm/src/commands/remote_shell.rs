//! Runs a command of `mpirun`'s remote shell as a job step, so that it outlives the agents.

use mete_cli::command::Client;
use mete_cli::error::Outcome;
use mete_cli::logs::Source;
use mete_model::Code;

use super::srun::requeue_if_lost;
use super::step_links::StepLinks;
use super::usage;
use crate::step::Step;

/// Runs `command` in the rank `rank` of the caller's own job, with that rank's variables. Returns its
/// exit code, or `None` if one of the two runs cannot have steps and nothing was started.
///
/// # Errors
/// The rank cannot be reached.
pub async fn remote_shell(
    client: &Client,
    (job, rank): (&str, u32),
    source: &Source,
    command: Vec<String>,
) -> Outcome<Option<u8>> {
    let Some(step) = Step::remote_shell(job, &source.label, command) else {
        return Ok(None);
    };
    let mut links = StepLinks::new(client, job, Some(rank))?;
    let link = match links.connect(source).await {
        Ok(link) => link,
        Err(error) if !error.is(Code::ExecFailed) => return Err(error),
        Err(_) => {
            links.watchdog.dismiss();
            return Ok(None);
        }
    };
    let end = step.run(link, Vec::new()).await.map_err(usage)?;
    links.watchdog.dismiss();
    requeue_if_lost(&end, std::slice::from_ref(source)).await;
    Ok(Some(end.code))
}
