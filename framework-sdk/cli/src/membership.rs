//! Finds the master that an operator names, and guards against replacing the wrong one.

use mete_client::security::Credentials;
use mete_common::values;
use mete_model::Code;
use mete_proto::admin::v1::{GetRaftResponse, Master};

use crate::client::Cluster;
use crate::confirm::prompt;
use crate::error::{CliError, Outcome};
use crate::globals::Globals;
use crate::masters::{CONTACT_TIMEOUT_MS, name, raft_of};
use crate::output::note;

/// A master in words, such as "m2 on host b at 10.0.0.2:7443".
#[must_use]
pub fn describe(master: &Master) -> String {
    let (name, address) = (name(master.id), &master.address);
    match master.host.as_str() {
        "" => format!("{name} at {address}"),
        host => format!("{name} on host {host} at {address}"),
    }
}

/// The id of the master with this number, host name or address. The masters check an unknown number.
///
/// # Errors
/// `NOT_FOUND` or `AMBIGUOUS`. `m3` is ambiguous only if master 3 answers and the host `m3` does not.
pub fn resolve(raft: &GetRaftResponse, text: &str) -> Outcome<u64> {
    if let Ok(id @ 1..) = text.parse::<u64>() {
        return Ok(id);
    }
    let is_host = |host: &str| host == text || host.split('.').next() == Some(text);
    let is_named = |it: &&Master| {
        let (host, _port) = it.address.rsplit_once(':').unwrap_or_default();
        it.address == text || is_host(&it.host) || is_host(host)
    };
    let named: Vec<&Master> = raft.masters.iter().filter(is_named).collect();
    if let Ok(id) = values::master(text) {
        let numbered = raft.masters.iter().find(|it| it.id == id);
        for other in named.into_iter().filter(|it| it.id != id) {
            if let Some(numbered) = numbered
                && is_silent(raft, other)
                && !is_silent(raft, numbered)
            {
                return Err(ambiguous(text, &[numbered, other]));
            }
            note(&format!(
                "warning: '{text}' means master number {id}, not {}",
                describe(other)
            ));
        }
        return Ok(id);
    }
    match named.as_slice() {
        [] => Err(
            CliError::new(Code::NotFound, format!("master '{text}' not found"))
                .next("mete admin member list", "list the masters"),
        ),
        [only] => Ok(only.id),
        all => Err(ambiguous(text, all)),
    }
}

fn ambiguous(text: &str, masters: &[&Master]) -> CliError {
    let error = CliError::new(
        Code::Ambiguous,
        format!("'{text}' names several masters; give the address instead"),
    );
    masters
        .iter()
        .fold(error, |error, it| error.detail(describe(it)))
}

/// Only the leader can tell, because followers do not contact each other.
fn is_silent(raft: &GetRaftResponse, master: &Master) -> bool {
    raft.answered_by == raft.leader
        && master
            .last_contact_ms
            .is_none_or(|ago| ago >= CONTACT_TIMEOUT_MS)
}

/// Like [`resolve`] for a change that can be undone, where `m3` is always master 3.
pub async fn find(cluster: &Cluster, text: &str) -> Outcome<u64> {
    match values::master(text) {
        Ok(id) => Ok(id),
        Err(_) => resolve(&raft_of(cluster).await?, text),
    }
}

/// A warning if this master answers while another, which is to stay, does not.
#[must_use]
pub fn wrong_choice(raft: &GetRaftResponse, id: u64) -> Option<String> {
    let stays = |it: &Master| {
        it.voter && it.wish != "leaving" && raft.masters.iter().all(|other| other.replaces != it.id)
    };
    let chosen = raft
        .masters
        .iter()
        .find(|it| it.id == id && !is_silent(raft, it))?;
    let silent = raft
        .masters
        .iter()
        .find(|it| is_silent(raft, it) && stays(it))?;
    Some(format!(
        "{} answers, but {} does not",
        describe(chosen),
        describe(silent)
    ))
}

/// The id for `--replaces`, or 0 without it. It asks before a likely mistake.
pub async fn to_replace(cluster: &Cluster, text: Option<&str>, globals: &Globals) -> Outcome<u64> {
    let Some(text) = text else { return Ok(0) };
    let raft = Box::pin(raft_of(cluster)).await?;
    let id = resolve(&raft, text)?;
    if let Some(warning) = wrong_choice(&raft, id) {
        note(&format!("warning: {warning}"));
        if !globals.yes && !globals.dry_run {
            let text = "replacing a master that answers while another does not needs confirmation";
            prompt(
                "yes",
                CliError::new(Code::Usage, text).next("--yes", "replace it anyway"),
            )?;
        }
    }
    Ok(id)
}

/// Says what is left to do after removing a master of a secure cluster.
pub fn note_kept_key(id: u64) {
    if id != 0 && Credentials::of_process().is_some() {
        let name = name(id);
        note(&format!(
            "{name} keeps the CA key; once it has left, make that worthless with: mete access rotate-ca"
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Master 1 leads, and the other masters' hosts are named like other numbers.
    fn with_silent(silent: u64) -> GetRaftResponse {
        let masters = [(1, "a"), (2, "m3"), (3, "m4")].map(|(id, host)| Master {
            id,
            host: host.to_owned(),
            voter: true,
            last_contact_ms: (id != silent).then_some(0),
            ..Master::default()
        });
        GetRaftResponse {
            leader: 1,
            answered_by: 1,
            masters: masters.into(),
            ..GetRaftResponse::default()
        }
    }

    #[test]
    fn numbers_keep_their_meaning() {
        for (silent, text, expected) in [
            (0, "m3", Some(3)),
            (3, "m3", Some(3)),
            (2, "m3", None),
            (2, "3", Some(3)),
            (0, "m4", Some(4)),
            (0, "a", Some(1)),
        ] {
            let found = resolve(&with_silent(silent), text).ok();
            assert_eq!(found, expected, "{text} while {silent} is silent");
        }
    }

    #[test]
    fn only_leader_judges_silence() {
        let mut raft = with_silent(2);
        assert!(wrong_choice(&raft, 3).is_some());
        assert!(wrong_choice(&raft, 2).is_none());
        raft.answered_by = 3;
        assert!(wrong_choice(&raft, 3).is_none());
    }
}
