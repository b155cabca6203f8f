//! Answers `Get` for a single object, and resolves the names in admin calls.

use mete_model::{AgentId, FrameworkId, OfferId, RunId};
use mete_proto::admin::v1 as wire;
use mete_proto::convert::write_topology;
use mete_proto::types::v1::Amount;
use mete_state::Change;

use super::role_history::ROOT;
use super::rows::{self, RoleSums};
use super::{Feed, ReadError, find, leader_state, list, role_watch};
use crate::handle::Handle;

/// The row of the object of `kind` that `name` means.
///
/// # Errors
/// `NOT_FOUND`, `AMBIGUOUS` with candidates, `INVALID` for a malformed name, or the error of the
/// query to the leader.
pub async fn get(
    handle: &Handle,
    feed: &Feed,
    kind: wire::Kind,
    name: &str,
    strict: bool,
) -> Result<wire::GetResponse, ReadError> {
    list::read_barrier(handle).await?;
    if matches!(kind, wire::Kind::Offer | wire::Kind::EndedOffer) {
        return offer(handle, name).await;
    }
    if kind == wire::Kind::Role && name == ROOT {
        let root = role_watch::root(handle).await?;
        let revision = handle.state().revision();
        let object = Some(wire::object::Object::Role(root));
        return Ok(wire::GetResponse {
            revision,
            object: Some(wire::Object { revision, object }),
        });
    }
    let (change, mut object, revision) = {
        let state = handle.state();
        let find = if strict {
            find::find_strict
        } else {
            find::find
        };
        let change = find(&state, kind, name)?;
        let sums = if kind == wire::Kind::Role {
            RoleSums::of(&state)
        } else {
            RoleSums::default()
        };
        let mut object = rows::resolve(&state, feed, &change, &sums)
            .ok_or_else(|| ReadError::not_found(find::word(kind), name))?;
        if let (Change::Agent(id), Some(wire::object::Object::Node(node))) =
            (&change, &mut object.object)
        {
            let topology = state
                .agent(*id)
                .filter(|agent| agent.inventory.topology.is_some())
                .and_then(|agent| agent.inventory.linked_topology());
            node.topology = topology.as_deref().map(write_topology);
        }
        (change, object, state.revision())
    };
    if let (Change::Role(path), Some(wire::object::Object::Role(role))) =
        (&change, &mut object.object)
    {
        let now = handle.read(|master| master.now().at).await?;
        let usage = handle.state().recent_usage(path, now).rounded();
        let amounts = usage.iter().map(|(kind, amount)| Amount {
            kind: kind.to_string(),
            amount: Some(amount),
        });
        role.recent_usage = amounts.collect();
    }
    let mut objects = [object];
    leader_state::add(handle, vec![change], &mut objects).await?;
    let [object] = objects;
    Ok(wire::GetResponse {
        revision,
        object: Some(object),
    })
}

async fn offer(handle: &Handle, name: &str) -> Result<wire::GetResponse, ReadError> {
    let id: OfferId = name
        .parse()
        .map_err(|error: mete_model::text::BadText| ReadError::field("name", error.to_string()))?;
    let Some(object) = leader_state::offer(handle, id).await? else {
        return Err(ReadError::not_found("offer", name));
    };
    Ok(wire::GetResponse {
        revision: object.revision,
        object: Some(object),
    })
}

/// Resolves the framework named in a request field.
///
/// # Errors
/// `NOT_FOUND`, `AMBIGUOUS`, or `INVALID` if the field is empty.
pub fn framework(handle: &Handle, field: &str, name: &str) -> Result<FrameworkId, ReadError> {
    let kind = wire::Kind::Framework;
    let Change::Framework(framework) = named(handle, kind, field, name)? else {
        return Err(ReadError::not_found(find::word(kind), name));
    };
    Ok(framework)
}

/// Resolves the node named in a request field.
///
/// # Errors
/// As [`framework`].
pub fn node(handle: &Handle, field: &str, name: &str) -> Result<AgentId, ReadError> {
    let Change::Agent(agent) = named(handle, wire::Kind::Node, field, name)? else {
        return Err(ReadError::not_found(find::word(wire::Kind::Node), name));
    };
    Ok(agent)
}

fn named(handle: &Handle, kind: wire::Kind, field: &str, name: &str) -> Result<Change, ReadError> {
    if name.is_empty() {
        return Err(ReadError::field(field, "must be given"));
    }
    find::find_strict(&handle.state(), kind, name)
}

/// The framework's name if `given` only abbreviates its name or id, and otherwise empty.
#[must_use]
pub fn expanded_name(handle: &Handle, framework: FrameworkId, given: &str) -> String {
    let name = super::rows::framework_name(&handle.state(), framework);
    if given == name || given == framework.to_string() {
        String::new()
    } else {
        name
    }
}

/// Refuses to remove an object by a prefix of its name, since nobody confirms a call.
///
/// # Errors
/// `AMBIGUOUS`.
pub fn require_full_name(given: &str, name: &str) -> Result<(), ReadError> {
    if given == name || !name.starts_with(given) {
        return Ok(());
    }
    let detail =
        format!("nothing is called '{given}'; to remove {name}, give its full name or its id");
    Err(ReadError::refused(mete_model::Code::Ambiguous, detail))
}

/// A framework's live runs.
#[must_use]
pub fn still_ending(handle: &Handle, framework: FrameworkId) -> Vec<RunId> {
    let state = handle.state();
    let live = state.runs(framework).filter(|run| !run.phase.is_terminal());
    live.map(|run| run.id.clone()).collect()
}

/// How many runs on a node have not ended.
#[must_use]
pub fn runs_on(handle: &Handle, agent: AgentId) -> usize {
    handle.state().runs_on(agent).count()
}
