//! The policy service: reads and changes the site policy, and reports fair share between users.

mod edit;
mod warnings;

use std::sync::Arc;
use std::time::Duration;

use mete_model::{Code, RolePath, Timestamp};
use mete_proto::admin::v1 as wire;
use mete_proto::admin::v1::policy_service_server::PolicyService;
use mete_proto::convert::policy::{read_policy, write_cap_usage, write_policy};
use mete_proto::convert::{At, whole};
use mete_state::{Command, State};
use prost::Message;
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, timeout_at};
use tonic::{Request, Response, Status};

use super::admin_service::{Admin, with_actor};
use crate::admin::{ReadError, list, shares};
use crate::format::policy::put_policy_edit;
use crate::handle::Handle;

/// The size of a policy, and of a list in an answer.
const MAX_BYTES: usize = 3 << 20;
const MAX_WAIT: Duration = Duration::from_secs(30);
/// A waiting reader also looks this often, since another leader or a cancelled call wakes nobody.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone, Debug)]
pub(super) struct Policies {
    handle: Handle,
    admin: Admin,
    changed: watch::Sender<()>,
    /// Edits take turns, since all but one of those that start from a revision would have to repeat.
    editing: Arc<Mutex<()>>,
}

/// Takes items up to the size limit.
fn limited<T: Message>(items: impl Iterator<Item = T>) -> Vec<T> {
    let mut bytes = 0;
    let items = items.take_while(|it| {
        bytes += it.encoded_len() + 4;
        bytes <= MAX_BYTES
    });
    items.collect()
}

impl Policies {
    pub(super) fn new(handle: Handle, admin: Admin) -> Self {
        Self {
            handle,
            admin,
            changed: watch::Sender::new(()),
            editing: Arc::default(),
        }
    }

    /// A current copy of the state, and the leader's time.
    async fn copy(&self) -> Result<(Arc<State>, Timestamp), ReadError> {
        list::read_barrier(&self.handle).await?;
        let now = self.handle.read(|master| master.now().at).await?;
        Ok((self.handle.current_copy().await?, now))
    }
}

#[tonic::async_trait]
impl PolicyService for Policies {
    async fn get_policy(
        &self,
        request: Request<wire::GetPolicyRequest>,
    ) -> Result<Response<wire::GetPolicyResponse>, Status> {
        let (request, mut changed) = (request.into_inner(), self.changed.subscribe());
        let deadline = Instant::now() + Duration::from_millis(request.wait_ms).min(MAX_WAIT);
        list::read_barrier(&self.handle).await?;
        loop {
            let (revision, policy) = {
                let state = self.handle.state();
                (state.policy_revision(), Arc::clone(state.policy()))
            };
            let is_new = request.known_revision != Some(revision);
            if is_new || Instant::now() >= deadline {
                let policy = is_new.then(|| write_policy(&policy));
                return Ok(Response::new(wire::GetPolicyResponse { revision, policy }));
            }
            let next = deadline.min(Instant::now() + POLL_INTERVAL);
            let _either = timeout_at(next, changed.changed()).await;
        }
    }

    async fn set_policy(
        &self,
        request: Request<wire::SetPolicyRequest>,
    ) -> Result<Response<wire::SetPolicyResponse>, Status> {
        let (caller, actor, request) = with_actor(request);
        let policy = request.policy.ok_or_else(|| {
            ReadError::field("policy", "must be given; an empty one removes the policy")
        })?;
        if policy.encoded_len() > MAX_BYTES {
            let fault = format!(
                "has {} bytes; the limit is {MAX_BYTES}",
                policy.encoded_len()
            );
            return Err(ReadError::field("policy", fault).into());
        }
        let policy = whole(|faults| read_policy(policy, At::root("policy"), faults));
        let command = Command::SetPolicy {
            policy: Arc::new(policy.map_err(ReadError::from)?),
            expected_revision: request.expected_revision,
            is_whole: self.handle.state().level() >= mete_state::POLICY_FILE_LEVEL,
            actor,
        };
        self.admin.apply(&caller, command, request.dry_run).await?;
        self.changed.send_replace(());
        let revision = self.handle.state().policy_revision();
        Ok(Response::new(wire::SetPolicyResponse { revision }))
    }

    async fn edit_policy(
        &self,
        request: Request<wire::EditPolicyRequest>,
    ) -> Result<Response<wire::EditPolicyResponse>, Status> {
        Ok(Response::new(Box::pin(edit::edit(self, request)).await?))
    }

    async fn get_policy_history(
        &self,
        request: Request<wire::GetPolicyHistoryRequest>,
    ) -> Result<Response<wire::GetPolicyHistoryResponse>, Status> {
        let (state, _) = self.copy().await?;
        let limit = Some(request.get_ref().limit as usize).filter(|it| *it > 0);
        let edits = state.policy_edits().take(limit.unwrap_or(usize::MAX));
        let edits = limited(edits.map(put_policy_edit));
        Ok(Response::new(wire::GetPolicyHistoryResponse { edits }))
    }

    async fn get_shares(
        &self,
        request: Request<wire::GetSharesRequest>,
    ) -> Result<Response<wire::GetSharesResponse>, Status> {
        let request = request.into_inner();
        if !request.role.is_empty() {
            RolePath::new(&request.role)
                .map_err(|bad| ReadError::field("role", bad.to_string()))?;
        }
        let _permit = self.handle.read_permit().await;
        let (state, now) = self.copy().await?;
        let shares = shares::shares(&state, &request, now);
        if shares.encoded_len() > super::MESSAGE_BYTES {
            let detail = "there are too many users for one report; select users or a role";
            return Err(ReadError::refused(Code::Invalid, detail).into());
        }
        Ok(Response::new(shares))
    }

    async fn get_queue_order(
        &self,
        request: Request<wire::GetQueueOrderRequest>,
    ) -> Result<Response<wire::GetQueueOrderResponse>, Status> {
        let _permit = self.handle.read_permit().await;
        let (request, (state, now)) = (request.into_inner(), self.copy().await?);
        let selects = |names: &[String], name: &String| names.is_empty() || names.contains(name);
        let mut order = shares::queue_order(&state, now);
        order
            .retain(|(_, it)| selects(&request.users, &it.user) && selects(&request.jobs, &it.job));
        let (keys, entries): (Vec<_>, Vec<_>) = order.into_iter().unzip();
        let obstacles = self.handle.read(move |master| {
            let obstacle = |(framework, claim)| {
                let leader = master.leader()?;
                let reason = leader.reasons().get(framework, &claim);
                let cap = reason.and_then(|it| it.cap.clone());
                Some((cap, !leader.framework_is_connected(framework)))
            };
            let obstacles = keys.into_iter().map(obstacle);
            obstacles.map(Option::unwrap_or_default).collect::<Vec<_>>()
        });
        let (all, obstacles) = (entries.len(), obstacles.await.map_err(ReadError::from)?);
        let entries = entries.into_iter().zip(obstacles);
        let entries = entries.map(|(entry, (cap, disconnected))| wire::QueueEntry {
            cap: cap.map(|it| write_cap_usage(&it)),
            disconnected,
            ..entry
        });
        let entries = limited(entries);
        let omitted = u32::try_from(all - entries.len()).unwrap_or(u32::MAX);
        Ok(Response::new(wire::GetQueueOrderResponse {
            entries,
            omitted,
        }))
    }
}
