//! Passes one client's framework calls to the event loop, after checking that they are its own.

use std::sync::OnceLock;

use mete_client::cause_of;
use mete_model::cause::ErrorCause;
use mete_model::{Code, FrameworkId};
use mete_proto::convert::Faults;
use mete_proto::framework::v1 as wire;
use mete_state::{Caller, Verdict};
use tonic::Status;

use super::framework_read as read;
use super::reply::{applied, validate, wrong_reply};
use crate::handle::Handle;
use crate::request::{FrameworkAction, Refuse, Reply};
use crate::security::frameworks;

#[derive(Debug)]
pub(super) struct Client {
    handle: Handle,
    sender: mete_client::Caller,
    /// Spares the later calls of a stream the state's lock. The stream ends if a right is lost.
    authorized: OnceLock<FrameworkId>,
}

impl Client {
    pub(super) fn new(handle: Handle, sender: mete_client::Caller) -> Self {
        Self {
            handle,
            sender,
            authorized: OnceLock::new(),
        }
    }

    async fn authorize(&self, id: FrameworkId, action: &mut FrameworkAction) -> Result<(), Status> {
        let Some(rights) = self.sender.rights() else {
            return Ok(());
        };
        if self.authorized.get() != Some(&id) {
            // Only the leader knows every framework. Its event loop refuses an unknown one.
            Box::pin(self.handle.wait_to_lead()).await?;
            let state = self.handle.state();
            self.sender.describe(|| format!("framework {id}"));
            if frameworks::owns(&state, &rights, id) == Some(false) {
                return Err(self
                    .sender
                    .deny(&format!("act as framework {id}"), "it is not its own"));
            }
            if let Some(framework) = state.framework(id) {
                frameworks::check_roles(&self.sender, &framework.settings.roles)?;
                self.authorized.get_or_init(|| id);
            }
        }
        if rights.daemon.is_none() {
            crate::security::policy::set_groups(&self.handle.state(), &rights, action);
            crate::security::policy::check_action(&self.handle.state(), &rights, id, action)?;
        }
        frameworks::check_action(&self.sender, &rights, action)
    }

    /// Validates a request and passes it to the event loop.
    pub(super) async fn call<T>(
        &self,
        header: Option<wire::CallHeader>,
        request: T,
        read: impl FnOnce(T, &mut Faults) -> Option<FrameworkAction>,
    ) -> Result<Reply, Status> {
        let (caller, mut action) = validate(|faults| {
            let caller = read::header(header, faults);
            let action = read(request, faults);
            Some((caller?, action?))
        })?;
        self.authorize(caller.framework, &mut action).await?;
        let request = crate::request::Request::Framework { caller, action };
        Ok(self.handle.call(request).await?)
    }

    /// Like [`Self::call`], for a call that maps to a command.
    pub(super) async fn change<T>(
        &self,
        header: Option<wire::CallHeader>,
        request: T,
        read: impl FnOnce(T, &mut Faults) -> Option<FrameworkAction>,
    ) -> Result<(u64, Verdict), Status> {
        applied(self.call(header, request, read).await?)
    }

    /// Passes on an accept, and releases its offers if it is refused as a whole. They would otherwise
    /// be withheld from all frameworks until they expire.
    pub(super) async fn accept(
        &self,
        mut request: wire::AcceptRequest,
    ) -> Result<(u64, Verdict), Status> {
        let (header, offers) = (request.header.take(), request.offers.clone());
        let answer = self.change(header.clone(), request, read::accept).await;
        if let Some((why, filter)) = refusal_of(&answer) {
            let decline = wire::DeclineRequest {
                offers,
                reason: format!("the accept was refused: {why:.500}"),
                ..wire::DeclineRequest::default()
            };
            let read = |decline, faults: &mut Faults| {
                let mut action = read::decline(decline, faults)?;
                if let FrameworkAction::Decline { refuse, .. } = &mut action {
                    *refuse = filter;
                }
                Some(action)
            };
            let unnumbered = header.map(|header| wire::CallHeader {
                call: 0,
                answered: 0,
                ..header
            });
            // If this fails too, the offers expire.
            drop(Box::pin(self.call(unnumbered, decline, read)).await);
        }
        answer
    }

    /// Checks the caller's incarnation and waits for a read barrier.
    pub(super) async fn fence(&self, caller: Caller) -> Result<(), Status> {
        let mut action = FrameworkAction::Read;
        self.authorize(caller.framework, &mut action).await?;
        let request = crate::request::Request::Framework { caller, action };
        let Reply::ReadAt { .. } = self.handle.call(request).await? else {
            return Err(wrong_reply());
        };
        Ok(())
    }
}

/// Why an accept launched nothing, and the filter for its offers; `None` if they must stay.
fn refusal_of(answer: &Result<(u64, Verdict), Status>) -> Option<(&str, Refuse)> {
    use tonic::Code::{InvalidArgument, PermissionDenied, Unimplemented};
    match answer {
        Ok((_, Verdict::Launched(all))) if all.iter().all(|it| it.code != Code::Ok) => {
            let first = all.iter().find(|it| it.code != Code::NotAlone)?;
            let is_race = matches!(
                first.code,
                Code::OfferExpired | Code::OfferRescinded | Code::AgentUnavailable
            );
            Some((
                &first.detail,
                if is_race {
                    Refuse::Release
                } else {
                    Refuse::Backoff
                },
            ))
        }
        Err(status)
            if matches!(
                status.code(),
                InvalidArgument | PermissionDenied | Unimplemented
            ) =>
        {
            let is_reused = cause_of(status) == Some(ErrorCause::ReusedCallNumber);
            (!is_reused).then_some((status.message(), Refuse::Backoff))
        }
        Ok(_) | Err(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::Refusal;

    #[test]
    fn reused_number_keeps_offers() {
        let mut refusal = Refusal::reused_number(7);
        refusal.rejection.detail = "reworded".into();
        assert_eq!(refusal_of(&Err(refusal.clone().into())), None);
        refusal.cause = None;
        assert!(refusal_of(&Err(refusal.into())).is_some());
    }
}
