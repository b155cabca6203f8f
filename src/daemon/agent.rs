//! `mete agent start`, which runs the node daemon, and `mete agent clear-gpu`.

use std::collections::BTreeMap;

use mete_agent::device::gpu::{self, ClearError, Selector};
use mete_agent::driver::AgentState;
use mete_agent::host::StartError;
use mete_agent::host::adoption;
use mete_cli::error::{CliError, Outcome};
use mete_cli::output::note;
use mete_cli::signals::stop_signal;
use mete_client::security::wire::MemberKind;
use mete_model::Code;
use tokio::sync::watch;

use super::{address_of, announced, bind, publish, with_published};
use crate::config::agent::Agent;
use crate::config::flags::Flags;
use crate::config::sources::load_local;

/// Runs an agent until SIGINT or SIGTERM. Its tasks keep running.
///
/// # Errors
/// The agent cannot start.
pub async fn start(settings: &Agent) -> Outcome {
    crate::allocator::use_small_heap();
    // Other users' tasks read what the agent makes, such as their cgroups. Private files have their own modes.
    if rustix::process::geteuid().is_root() {
        rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
    }
    let mut config = settings.config()?;
    let is_open = config.credentials.is_none();
    if let Some(credentials) = &config.credentials {
        super::check_enrolled(credentials, MemberKind::Agent)?;
    }
    let listener = bind(&settings.listen, settings.insecure).await?;
    let address = address_of(&listener);
    config.node_address = publish(&listener, settings.advertise.as_deref(), &config.masters).await;
    let text = format!("agent serves its node API on {address}");
    let text = with_published(text, &address, &config.node_address);
    config.variables = variables(&config.masters);
    let changes = watch::Sender::new(AgentState::default());
    let mut linked = changes.subscribe();
    let announcing = async move {
        if let Ok(state) = linked.wait_for(|state| state.linked).await {
            let id = state
                .agent
                .map(|agent| agent.to_string())
                .unwrap_or_default();
            note(&format!("agent {id} is registered"));
        }
        std::future::pending::<()>().await;
    };
    let running = Box::pin(async {
        tokio::select! {
            result = mete_agent::host::run(config, Some(listener), changes, stop_signal()) => {
                result.map_err(|error| from_start(&error))
            }
            () = announcing => Ok(()),
        }
    });
    if is_open && settings.insecure && rustix::process::geteuid().is_root() {
        note(
            "warning: this agent is root and runs tasks as root; anyone who can reach the \
             masters' port can start them (see Limits in the README)",
        );
    }
    announced(&address, text, running).await?;
    note("the agent has stopped; tasks keep running, and it finds them when it starts again");
    Ok(())
}

/// Clears GPUs' faults in the state directory of this host's agent.
///
/// # Errors
/// Bad settings, an unknown GPU, or one that stays unhealthy.
pub fn clear_gpu(gpus: &Selector, flags: &Flags<Agent>) -> Outcome {
    let names = match gpus {
        Selector::Only(names) => Some(names.as_slice()),
        Selector::All | Selector::Auto | Selector::Off => None,
    };
    let config = load_local(flags)?.settings.config()?;
    let cleared = gpu::clear(config.gpu_setup(), names).map_err(|error| {
        let code = match error {
            ClearError::NoAgent(_) | ClearError::NotFound(_) => Code::NotFound,
            ClearError::NotSaved(_) | ClearError::Unhealthy(..) => Code::NotReady,
        };
        CliError::new(code, error.to_string())
    })?;
    if cleared.is_empty() {
        note("there was no fault to clear");
    }
    for gpu in cleared {
        let action = if gpu.is_lost { "forgot" } else { "cleared" };
        let fault = gpu.fault.unwrap_or_default();
        note(&format!(
            "{action} {}, which had the fault: {fault}",
            gpu.uuid
        ));
    }
    Ok(())
}

/// `mete agent adopt`, which `pam_exec` runs as a child of the process that will start the session.
///
/// # Errors
/// `DENIED` if the user has no job that a session can join.
pub fn adopt(flags: &Flags<Agent>) -> Outcome {
    let (Ok(phase), Ok(user)) = (std::env::var("PAM_TYPE"), std::env::var("PAM_USER")) else {
        return Err(CliError::new(
            Code::Usage,
            "PAM_TYPE or PAM_USER is not set; this command is for pam_exec",
        ));
    };
    let directories = ["/etc/pam.d", "/usr/lib/pam.d"].map(std::path::Path::new);
    let service = std::env::var("PAM_SERVICE").unwrap_or_default();
    if let Some(rule) = super::pam_order::unsafe_rule(&directories, &service) {
        let text = format!("the PAM rules of {service} would give your variables to root");
        let advice = format!("an administrator must move this after mete's session rule: {rule}");
        return Err(CliError::new(Code::Denied, text).detail(advice));
    }
    let config = load_local(flags)?.settings.config()?;
    let outcome = match phase.as_str() {
        "account" => adoption::admit(&config, &user),
        "open_session" => adoption::adopt(&config, &user, std::os::unix::process::parent_id()),
        // It must never count as authentication.
        _ => {
            return Err(CliError::new(
                Code::Usage,
                format!("PAM_TYPE is {phase}, but must be account or open_session"),
            ));
        }
    };
    outcome.map_err(|error| CliError::new(Code::Denied, error.to_string()))
}

/// The environment variables that let a task run this binary against its own cluster.
#[must_use]
pub fn variables(masters: &[String]) -> BTreeMap<String, String> {
    let program = std::env::current_exe().unwrap_or_default();
    let program = program.display().to_string();
    let all = [
        ("METE_PROGRAM", program),
        ("METE_MASTER", masters.join(",")),
    ];
    let all = all.into_iter().filter(|(_, value)| !value.is_empty());
    all.map(|(name, value)| (name.to_owned(), value)).collect()
}

/// Converts an agent's startup error to a command-line error.
#[must_use]
pub fn from_start(error: &StartError) -> CliError {
    let text = error.to_string();
    match text.split_once("; ") {
        Some((facts, advice)) => CliError::new(error.code(), facts).detail(advice),
        None => CliError::new(error.code(), text),
    }
}
