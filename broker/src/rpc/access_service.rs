//! The `mete.access.v1` service: joining, renewal, reviews and grants.

use std::sync::Arc;

use mete_client::Caller;
use mete_client::security::rights::kind_word;
use mete_client::security::wire::access_service_server::AccessService;
use mete_client::security::wire::{self, Bundle, Member, MemberKind};
use mete_client::security::{fingerprint, now};
use mete_model::Code;
use mete_state::State;
use tonic::{Request, Response, Status};

use super::status;
use crate::handle::Handle;
use crate::request::Refusal;
use crate::security::host::masters;
use crate::security::registry::Registry;
use crate::security::{edits, frameworks, records, review, rotation};

const MEMBERS_PER_PAGE: usize = 250;

type Answer<T> = Result<Response<T>, Status>;

#[derive(Debug)]
pub(super) struct Access {
    pub(super) handle: Handle,
    /// `None` in an open cluster.
    pub(super) registry: Option<Arc<Registry>>,
}

fn now_ms() -> u64 {
    u64::try_from(now().as_millis()).unwrap_or(u64::MAX)
}

impl Access {
    fn registry(&self) -> Result<&Registry, Status> {
        let detail = "this cluster is open: it has no identities, and every caller is an admin; see mete master secure --help";
        self.registry
            .as_deref()
            .ok_or_else(|| status::refuse(Code::Unsupported, detail))
    }

    fn certify(&self, kind: MemberKind, name: &str, public_key: &[u8]) -> Result<Bundle, Status> {
        let bundle = self
            .registry()?
            .authority()
            .certify(kind, name, public_key, now());
        bundle.map_err(|error| status::refuse(Code::Internal, format!("cannot sign: {error}")))
    }
}

fn page(state: &State, after: &str) -> wire::ListAccessResponse {
    let members: Vec<Member> = records::list(state, records::MEMBERS, after)
        .take(MEMBERS_PER_PAGE)
        .collect();
    let last = members
        .get(MEMBERS_PER_PAGE - 1)
        .and_then(|it| it.profile.as_ref());
    let mut page = wire::ListAccessResponse {
        next_page_token: last
            .map(|it| records::member_key(it.kind(), &it.name))
            .unwrap_or_default(),
        members,
        ..wire::ListAccessResponse::default()
    };
    if after.is_empty() {
        page.grants = records::grants(state);
        page.tokens = records::list(state, records::TOKENS, "")
            .filter(|it| edits::is_usable(it, now_ms()))
            .collect();
    }
    page
}

#[tonic::async_trait]
impl AccessService for Access {
    async fn get_authority(
        &self,
        _: Request<wire::GetAuthorityRequest>,
    ) -> Answer<wire::GetAuthorityResponse> {
        let authority = self.registry()?.authority();
        let mut others = authority.rotation().authorities.clone();
        let authority = authority.certificate().to_owned();
        others.retain(|it| *it != authority);
        Ok(Response::new(wire::GetAuthorityResponse {
            authority,
            others,
        }))
    }

    async fn get_authority_key(
        &self,
        request: Request<wire::GetAuthorityKeyRequest>,
    ) -> Answer<wire::GetAuthorityKeyResponse> {
        review::confirm_admin(&self.handle, &Caller::of(&request)).await?;
        let bundle = Some(self.registry()?.authority().bundle());
        Ok(Response::new(wire::GetAuthorityKeyResponse { bundle }))
    }

    async fn join(&self, request: Request<wire::JoinRequest>) -> Answer<wire::JoinResponse> {
        let (caller, request, registry) =
            (Caller::of(&request), request.into_inner(), self.registry()?);
        let token = format!("token {:.12}", fingerprint(request.secret.as_bytes()));
        caller.describe(|| format!("check {token}"));
        let refused = |refusal: Refusal| {
            if refusal.code() == Code::Denied {
                return caller.deny(&format!("join with {token}"), &refusal.rejection.detail);
            }
            refusal.into()
        };
        let joining = registry.edit(request.dry_run, |state| {
            edits::join(state, &request, now_ms())
        });
        let profile = joining.await.map_err(refused)?;
        let mut answer = wire::JoinResponse::default();
        if !request.dry_run {
            caller.describe(|| {
                format!(
                    "enrol {}:{} with {token}",
                    kind_word(profile.kind()),
                    profile.name
                )
            });
            answer.masters = masters(&self.handle);
            answer.bundle = Some(if profile.kind() == MemberKind::Master {
                registry.authority().bundle()
            } else {
                self.certify(profile.kind(), &profile.name, &request.public_key)?
            });
        }
        answer.profile = Some(profile);
        Ok(Response::new(answer))
    }

    async fn renew(&self, request: Request<wire::RenewRequest>) -> Answer<wire::RenewResponse> {
        self.registry()?;
        let (caller, key) = (Caller::of(&request), request.into_inner().public_key);
        let own = caller.subject().filter(|it| it.key == fingerprint(&key));
        let own = own.ok_or_else(|| status::invalid_field("public_key", "is not the caller's"))?;
        let bundle = Some(self.certify(own.kind(), &own.name, &key)?);
        Ok(Response::new(wire::RenewResponse { bundle }))
    }

    async fn who_am_i(
        &self,
        request: Request<wire::WhoAmIRequest>,
    ) -> Answer<wire::WhoAmIResponse> {
        let (caller, registry) = (Caller::of(&request), self.registry()?);
        let confirmed = caller
            .subject()
            .and_then(|it| rotation::confirmed(&self.handle.state(), it.kind(), &it.name));
        Ok(Response::new(wire::WhoAmIResponse {
            generation: registry.authority().rotation().generation,
            confirmed_generation: confirmed.unwrap_or(0),
            host: registry.host.clone(),
            host_clock_ms: u64::try_from(now().as_millis()).unwrap_or(u64::MAX),
            rights: caller.rights().map(Arc::unwrap_or_clone),
            masters: masters(&self.handle),
        }))
    }

    async fn review(&self, request: Request<wire::ReviewRequest>) -> Answer<wire::ReviewResponse> {
        self.registry()?;
        // A follower that is cut off would confirm revoked rights.
        self.handle.wait_to_lead().await?;
        let state = self.handle.state();
        let mut answer = wire::ReviewResponse::default();
        match review::rights(&state, &request.into_inner().subject.unwrap_or_default()) {
            Ok(rights) => {
                let own = state
                    .frameworks()
                    .filter(|it| frameworks::is_own(&rights, &it.principal, &it.name));
                let frameworks = own.map(|it| it.id.to_string()).collect();
                answer.rights = Some(wire::Rights {
                    frameworks,
                    ..rights
                });
            }
            Err(denial) => answer.refusal = denial.message,
        }
        Ok(Response::new(answer))
    }

    async fn get_rotation(
        &self,
        _: Request<wire::GetRotationRequest>,
    ) -> Answer<wire::GetRotationResponse> {
        let registry = self.registry()?;
        let read = |state: &State| (rotation::recorded(state), rotation::is_key_exposed(state));
        let (current, key_exposed) = registry
            .edit(true, |state| Ok((read(state), Vec::new())))
            .await?;
        let waits_for = rotation::waits_for(registry, current.generation).await;
        Ok(Response::new(wire::GetRotationResponse {
            rotation: Some(current),
            waits_for,
            key_exposed,
        }))
    }

    async fn rotate_authority(
        &self,
        request: Request<wire::RotateAuthorityRequest>,
    ) -> Answer<wire::RotateAuthorityResponse> {
        let (caller, request) = (Caller::of(&request), request.into_inner());
        caller.describe(|| format!("rotate the CA; dry run: {}", request.dry_run));
        Box::pin(rotation::start(
            self.registry()?,
            request.generation,
            request.dry_run,
        ))
        .await?;
        Ok(Response::new(wire::RotateAuthorityResponse {}))
    }

    async fn confirm_rotation(
        &self,
        request: Request<wire::ConfirmRotationRequest>,
    ) -> Answer<wire::ConfirmRotationResponse> {
        let (caller, generation) = (Caller::of(&request), request.into_inner().generation);
        let confirming = self.registry()?.edit(false, |state| {
            let write = caller
                .subject()
                .and_then(|it| rotation::confirm(state, it, generation));
            Ok(((), Vec::from_iter(write)))
        });
        confirming.await?;
        Ok(Response::new(wire::ConfirmRotationResponse {}))
    }

    async fn list_blocked(
        &self,
        _: Request<wire::ListBlockedRequest>,
    ) -> Answer<wire::ListBlockedResponse> {
        self.registry()?;
        self.handle.wait_to_lead().await?;
        Ok(Response::new(review::blocked(&self.handle.state())))
    }

    async fn list_access(
        &self,
        request: Request<wire::ListAccessRequest>,
    ) -> Answer<wire::ListAccessResponse> {
        let after = request.into_inner().page_token;
        let reading = self
            .registry()?
            .edit(true, |state| Ok((page(state, &after), Vec::new())));
        Ok(Response::new(reading.await?))
    }

    async fn change_access(
        &self,
        request: Request<wire::ChangeAccessRequest>,
    ) -> Answer<wire::ChangeAccessResponse> {
        let (caller, registry) = (Caller::of(&request), self.registry()?);
        let wire::ChangeAccessRequest { change, dry_run } = request.into_inner();
        let change = change.ok_or_else(|| status::invalid_field("change", "must be given"))?;
        caller.describe(|| {
            if dry_run { "dry run: " } else { "" }.to_owned() + &edits::describe(&change)
        });
        registry
            .edit(dry_run, |state| {
                Ok(((), edits::change(state, &change, now_ms())?))
            })
            .await?;
        let revision = self.handle.state().revision();
        Ok(Response::new(wire::ChangeAccessResponse {
            revision,
            masters: masters(&self.handle),
        }))
    }
}
