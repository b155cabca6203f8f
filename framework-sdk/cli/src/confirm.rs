//! Confirmation prompts for irreversible commands and protected contexts.

use std::collections::BTreeSet;
use std::io::{BufRead, IsTerminal};
use std::net::{SocketAddr, ToSocketAddrs};

use mete_model::Code;

use crate::client::context::{ClientConfig, SelectedCluster, config_path};
use crate::command::Client;
use crate::error::{CliError, Outcome};
use crate::globals::Globals;
use crate::output::note;

/// Prints the cluster and the planned action, then requires "yes", or the context's name if it is
/// protected.
///
/// # Errors
/// `USAGE` if stdin is not a terminal or the answer does not match.
pub fn confirm(client: &Client, what: &[String]) -> Outcome {
    let protected = protected(&client.chosen)?;
    print_plan(client, what);
    match protected {
        _ if client.globals.dry_run => Ok(()),
        Some(name) => prompt_for_name(client, &name),
        None => confirm_locally(&client.globals),
    }
}

/// Requires "yes" or `--yes`, for a command that uses no cluster.
///
/// # Errors
/// As [`confirm`].
pub fn confirm_locally(globals: &Globals) -> Outcome {
    if globals.yes {
        return Ok(());
    }
    let message = "this cannot be undone and needs confirmation, but stdin is not a terminal";
    let refused = CliError::new(Code::Usage, message)
        .next("--dry-run", "show what would be done")
        .next("--yes", "skip the confirmation");
    prompt("yes", refused)
}

/// Refuses an abbreviated name if `--yes` skips the prompt that would show the full one.
///
/// # Errors
/// `AMBIGUOUS`.
pub fn require_full_name(client: &Client, given: &str, (name, id): (&str, &str)) -> Outcome {
    if !client.globals.yes || given == name || !name.starts_with(given) && id.starts_with(given) {
        return Ok(());
    }
    let message = format!(
        "nothing is called '{given}'; to remove {name} with --yes, give its full name or its id"
    );
    Err(CliError::new(Code::Ambiguous, message))
}

/// Like [`confirm`], but prompts only if the context is protected. For routine commands.
///
/// # Errors
/// As [`confirm`].
pub fn confirm_protected(client: &Client, what: &[String]) -> Outcome {
    match protected(&client.chosen)? {
        Some(name) if !client.globals.dry_run => {
            print_plan(client, what);
            prompt_for_name(client, &name)
        }
        Some(_) | None => Ok(()),
    }
}

/// Prints the cluster, how it was selected, and the planned action.
fn print_plan(client: &Client, what: &[String]) {
    let chosen = &client.chosen;
    let masters = chosen.masters.join(", ");
    let by = &chosen.by;
    match &chosen.context {
        Some(name) => note(&format!("cluster {name}: {masters} ({by})")),
        None => note(&format!("cluster {masters} ({by})")),
    }
    for line in what {
        note(&format!("  {line}"));
    }
}

/// The protected context that is selected, by name or through one of its masters.
pub fn protected(chosen: &SelectedCluster) -> Outcome<Option<String>> {
    let config = ClientConfig::load(&config_path())?;
    Ok(protected_in(&config, chosen))
}

fn protected_in(config: &ClientConfig, chosen: &SelectedCluster) -> Option<String> {
    let is_selected = |name: &String, masters: &[String]| {
        let is_named = chosen.context.as_ref() == Some(name);
        is_named || share_a_master(masters, &chosen.masters)
    };
    let contexts = config.contexts.iter();
    let mut protected = contexts.filter(|(_, context)| context.protected);
    let found = protected.find(|(name, context)| is_selected(name, &context.masters));
    found.map(|(name, _)| name.clone())
}

/// Compares both the strings and the resolved addresses, since an address has many spellings.
fn share_a_master(some: &[String], others: &[String]) -> bool {
    some.iter().any(|master| others.contains(master))
        || !resolve(some).is_disjoint(&resolve(others))
}

/// Resolves addresses. One that does not resolve is skipped, since no call can reach it.
fn resolve(addresses: &[String]) -> BTreeSet<SocketAddr> {
    let found = addresses
        .iter()
        .filter_map(|one| one.to_socket_addrs().ok());
    // Treat an IPv4-mapped address as IPv4.
    let canonical =
        |address: SocketAddr| SocketAddr::new(address.ip().to_canonical(), address.port());
    found.flatten().map(canonical).collect()
}

/// Requires the context's name, from the prompt or from `--context NAME --yes`.
fn prompt_for_name(client: &Client, name: &str) -> Outcome {
    let chosen = &client.chosen;
    let is_typed = chosen.context.as_deref() == Some(name) && chosen.by == "flag, --context";
    if client.globals.yes && is_typed {
        return Ok(());
    }
    let message = format!(
        "context '{name}' is protected and needs confirmation, but stdin is not a terminal"
    );
    let refused = CliError::new(Code::Usage, message)
        .next("--dry-run", "show what would be done")
        .next(format!("--context {name} --yes"), "skip the confirmation");
    prompt(name, refused)
}

/// Prompts for `word`. Returns `refused` if stdin is not a terminal.
pub(crate) fn prompt(word: &str, refused: CliError) -> Outcome {
    let stdin = std::io::stdin();
    if !stdin.is_terminal() {
        return Err(refused);
    }
    note(&format!("type '{word}' to continue:"));
    let mut answer = String::new();
    stdin
        .lock()
        .read_line(&mut answer)
        .map_err(|error| CliError::file("read", std::path::Path::new("stdin"), &error))?;
    let answer = answer.trim();
    if answer == word || (word == "yes" && answer == "y") {
        return Ok(());
    }
    let message = format!("nothing was done: the answer was not '{word}'");
    Err(CliError::new(Code::Usage, message))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::context::Context;

    #[test]
    fn protection_applies_by_address() {
        let mut config = ClientConfig::default();
        let context = |address: &str, protected| Context {
            export_all: None,
            masters: vec![address.to_owned()],
            protected,
        };
        let contexts = [("dev", "a:1", false), ("prod", "m1:1", true)];
        for (name, address, protected) in contexts {
            let context = context(address, protected);
            config.contexts.insert(name.to_owned(), context);
        }
        let selection = |masters: &str, context: Option<&str>| SelectedCluster {
            masters: vec![masters.to_owned()],
            context: context.map(str::to_owned),
            by: String::new(),
        };
        let prod = Some("prod".to_owned());
        assert_eq!(
            protected_in(&config, &selection("m1:1", Some("prod"))),
            prod
        );
        assert_eq!(protected_in(&config, &selection("m1:1", None)), prod);
        assert_eq!(protected_in(&config, &selection("a:1", Some("dev"))), None);
        assert_eq!(protected_in(&config, &selection("b:1", None)), None);
    }

    #[test]
    fn protection_resolves_addresses() {
        let masters = |address: &str| vec![address.to_owned()];
        let protected = masters("127.0.0.1:23501");
        for same in ["localhost:23501", "127.1:23501", "[::ffff:127.0.0.1]:23501"] {
            assert!(share_a_master(&protected, &masters(same)), "{same}");
        }
        for other in ["127.0.0.1:23502", "127.0.0.2:23501"] {
            assert!(!share_a_master(&protected, &masters(other)), "{other}");
        }
    }
}
