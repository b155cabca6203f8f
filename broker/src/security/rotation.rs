//! Replaces the cluster's CA in stages; see `docs/internals/security.md`.
//!
//! The leader commits a stage once all masters and connected servers have reached the one before.
//! The new key never enters the log: masters copy it from each other.

use std::io;
use std::time::Duration;

use mete_client::admin::{CLUSTER_PRINCIPAL, SERVES_LABEL, access};
use mete_client::security::pki::Authority;
use mete_client::security::rights::kind_word;
use mete_client::security::rotation::RotationExt as _;
use mete_client::security::wire::{
    GetAuthorityKeyRequest, Member, MemberKind, Rotation, RotationStage, Subject, Token,
};
use mete_model::Code;
use mete_state::access::AccessWrite;
use mete_state::{AgentCondition, DesiredMembership, Master, State};
use prost::Message as _;

use super::records::{self, AUTHORITY, ROTATION, TOKENS, member_key, put, token_key};
use super::registry::Registry;
use crate::request::Refusal;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) fn recorded(state: &State) -> Rotation {
    records::get(state, ROTATION).unwrap_or_default()
}

fn masters(registry: &Registry) -> Vec<Master> {
    registry.handle.state().masters().cloned().collect()
}

fn removed_masters(state: &State) -> u64 {
    let all = (1..).take_while(|id| state.has_left(*id) || state.master(*id).is_some());
    all.filter(|id| state.has_left(*id)).count() as u64
}

fn failed(error: io::Error) -> Refusal {
    Refusal::new(Code::Internal, format!("cannot change the CA: {error}"))
}

/// Starts a rotation, unless one is in progress or has been since `generation`.
pub(crate) async fn start(
    registry: &Registry,
    generation: u32,
    dry_run: bool,
) -> Result<(), Refusal> {
    let _guard = registry.rotating.lock().await;
    let current = registry
        .edit(true, |state| Ok((check_start(state)?, Vec::new())))
        .await?;
    if generation > current.generation {
        return Err(Refusal::field("generation", "is not the current one"));
    }
    if current.is_in_progress() || current.generation > generation {
        return Ok(());
    }
    let behind = masters_behind(registry, generation).await;
    if !behind.is_empty() {
        let detail = format!(
            "all masters must be up to date to receive the new key; start or remove {}",
            behind.join(", ")
        );
        return Err(Refusal::new(Code::NotReady, detail));
    }
    if dry_run {
        return Ok(());
    }
    announce(registry, &registry.authority(), &current).await
}

fn check_start(state: &State) -> Result<Rotation, Refusal> {
    if state
        .masters()
        .any(|it| it.membership == DesiredMembership::Leaving || it.replaces != 0)
    {
        let detail = "a master is still leaving and would receive the new key; try again later";
        return Err(Refusal::new(Code::NotReady, detail));
    }
    Ok(recorded(state))
}

async fn announce(registry: &Registry, old: &Authority, current: &Rotation) -> Result<(), Refusal> {
    let removed = removed_masters(&registry.handle.state());
    let new = old
        .announce(current.generation + 1, removed)
        .map_err(failed)?;
    commit(registry, current, new.rotation()).await?;
    registry.install(new).await.map_err(failed)
}

/// Also deletes the masters' tokens with the CA that they name, since they yield the new key.
async fn commit(registry: &Registry, current: &Rotation, next: &Rotation) -> Result<(), Refusal> {
    let root = next
        .trusted()
        .last()
        .cloned()
        .unwrap_or_default()
        .into_bytes();
    let editing = registry.edit(false, |state| {
        let stage = AccessWrite {
            old: current.encode_to_vec(),
            ..put(state, ROTATION, next.encode_to_vec())
        };
        let mut writes = vec![stage];
        if state.access(AUTHORITY) != root {
            let is_for_master = |token: &Token| {
                token
                    .profile
                    .as_ref()
                    .is_some_and(|it| it.kind() == MemberKind::Master)
            };
            let tokens = records::list::<Token>(state, TOKENS, "").filter(is_for_master);
            writes.extend(tokens.map(|it| put(state, &token_key(&it.id), Vec::new())));
            writes.push(put(state, AUTHORITY, root));
        }
        Ok(((), writes))
    });
    editing.await
}

/// The last generation that a member has confirmed.
pub(crate) fn confirmed(state: &State, kind: MemberKind, name: &str) -> Option<u32> {
    Some(records::get::<Member>(state, &member_key(kind, name))?.generation)
}

pub(crate) fn confirm(state: &State, member: &Subject, generation: u32) -> Option<AccessWrite> {
    let key = member_key(member.kind(), &member.name);
    let generation = generation.min(recorded(state).generation);
    let old = records::get::<Member>(state, &key).filter(|it| it.generation < generation)?;
    Some(put(
        state,
        &key,
        Member { generation, ..old }.encode_to_vec(),
    ))
}

/// The masters and connected servers that have not reached the stage.
pub(crate) async fn waits_for(registry: &Registry, generation: u32) -> Vec<String> {
    let mut behind = masters_behind(registry, generation).await;
    behind.extend(servers_behind(&registry.handle.state(), generation));
    behind
}

async fn masters_behind(registry: &Registry, generation: u32) -> Vec<String> {
    let mut behind = Vec::new();
    for master in masters(registry) {
        if registry
            .ask(&master.address)
            .await
            .is_none_or(|it| it.generation < generation)
        {
            behind.push(format!("master:{}", master.address));
        }
    }
    behind
}

fn servers_behind(state: &State, generation: u32) -> Vec<String> {
    let agents = state
        .agents()
        .filter(|it| it.condition == AgentCondition::Ready);
    let batch = state.frameworks().filter(|it| {
        it.away.is_none()
            && it.principal == CLUSTER_PRINCIPAL
            && !it.settings.service_address.is_empty()
            && !it.settings.labels.contains_key(SERVES_LABEL)
    });
    agents
        .map(|it| (MemberKind::Agent, &it.node_name))
        .chain(batch.map(|it| (MemberKind::Framework, &it.name)))
        .filter(|(kind, name)| confirmed(state, *kind, name).is_some_and(|it| it < generation))
        .map(|(kind, name)| format!("{}:{name}", kind_word(kind)))
        .collect()
}

/// Keeps this master at the recorded stage and, on the leader, advances that.
pub(super) async fn run(registry: &Registry) -> ! {
    loop {
        if let Err(error) = Box::pin(step(registry)).await
            && error.code() != Code::NotLeader
        {
            tracing::warn!(%error, "the rotation of the CA is delayed");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn step(registry: &Registry) -> Result<(), Refusal> {
    let _guard = registry.rotating.lock().await;
    let (own, current) = (registry.authority(), recorded(&registry.handle.state()));
    if own.rotation().generation < current.generation {
        return adopt(registry, &own, &current).await;
    }
    if own.rotation().generation > current.generation {
        // On a leader, the state was restored from a backup that is older than the key.
        return commit(registry, &current, own.rotation()).await;
    }
    if !current.is_in_progress() {
        return Ok(());
    }
    registry.handle.wait_to_lead().await?;
    if !waits_for(registry, current.generation).await.is_empty() {
        return Ok(());
    }
    commit(registry, &current, &current.advanced()).await
}

async fn adopt(registry: &Registry, own: &Authority, current: &Rotation) -> Result<(), Refusal> {
    let mut new = own.at_stage(current.clone(), "");
    for master in masters(registry) {
        let call = |channel| async {
            access(channel)
                .get_authority_key(GetAuthorityKeyRequest {})
                .await
        };
        if new.is_err()
            && let Ok(answer) = registry.peer(&master.address).read(call).await
        {
            new = own.at_stage(
                current.clone(),
                &answer.bundle.unwrap_or_default().authority_key,
            );
        }
    }
    if new.is_err() && current.stage() == RotationStage::Announced {
        // The key was lost with the leader that made it. It has signed nothing yet.
        let mut before = current.clone();
        before.set_stage(RotationStage::Unspecified);
        before.authorities.remove(0);
        before.cross_certificates.remove(0);
        return announce(
            registry,
            &own.at_stage(before, "").map_err(failed)?,
            current,
        )
        .await;
    }
    registry
        .install(new.map_err(failed)?)
        .await
        .map_err(failed)?;
    tracing::info!(
        generation = current.generation,
        "reached the next stage of the CA"
    );
    Ok(())
}

/// Whether a master that may have the newest key was removed.
pub(crate) fn is_key_exposed(state: &State) -> bool {
    removed_masters(state) > recorded(state).removed_masters
}
