//! The `mete.framework.v1` service, which frameworks call.

use std::pin::Pin;
use std::sync::Arc;

use mete_client::Caller;
use mete_model::{Code, RunId};
use mete_proto::call_stream::Answers;
use mete_proto::convert::{At, Faults, read_offer_id, read_run, write_run};
use mete_proto::framework::v1 as wire;
use mete_proto::framework::v1::framework_service_server::FrameworkService;
use mete_state::{State, StoreVerdict, Verdict};
use tokio_stream::Stream;
use tonic::{Request, Response, Status, Streaming};

use super::framework_client::Client;
use super::framework_pages as pages;
use super::framework_read as read;
use super::malformed::Malformed;
use super::reply::{bounded, offer_verdicts, validate, verdict, verdicts, wrong_reply};
use super::status;
use crate::admin::why::report::Reporter;
use crate::handle::Handle;
use crate::leader::LeaderTerm;
use crate::leader::offers::free::PageRequest;
use crate::request::{FrameworkAction, Refusal};
use crate::security::frameworks;
use crate::session::OUTBOX_BYTES;
use crate::session::framework::FrameworkQueue;
use crate::session::outbox::Outbox;

/// Keys of one read of the store.
const MAX_GET_KEYS: usize = 8;

/// The service.
#[derive(Clone, Debug)]
pub struct Frameworks {
    handle: Handle,
    reporter: Reporter,
    /// In the copy that serves a `Calls` stream, whose inner requests name no sender: its client.
    stream: Option<Arc<Client>>,
}

impl Frameworks {
    /// Creates the service.
    #[must_use]
    pub fn new(handle: Handle) -> Self {
        Self {
            handle,
            reporter: Reporter::default(),
            stream: None,
        }
    }

    fn client<T>(&self, request: &Request<T>) -> Arc<Client> {
        let unary = || Arc::new(Client::new(self.handle.clone(), Caller::of(request)));
        self.stream.clone().unwrap_or_else(unary)
    }
}

fn launched(applied: Verdict) -> Result<Vec<wire::LaunchVerdict>, Status> {
    let Verdict::Launched(launches) = applied else {
        return Err(wrong_reply());
    };
    let launches = launches.into_iter().map(|launch| wire::LaunchVerdict {
        grant_id: launch.grant.map_or(0, |grant| grant.0),
        verdict: Some(verdict(launch.code, launch.detail)),
    });
    Ok(launches.collect())
}

fn malformed_runs(runs: &mut Vec<mete_proto::types::v1::Run>) -> Malformed {
    Malformed::take(runs, "runs", |run, at, faults| {
        read_run(Some(run.clone()), at, faults)
    })
}

type Events = Pin<Box<dyn Stream<Item = Result<wire::Event, Status>> + Send>>;

#[tonic::async_trait]
impl FrameworkService for Frameworks {
    type SubscribeStream = Events;
    type CallsStream = Answers<Self>;

    async fn calls(
        &self,
        request: Request<Streaming<wire::Call>>,
    ) -> Result<Response<Self::CallsStream>, Status> {
        let service = Arc::new(Self {
            handle: self.handle.clone(),
            reporter: self.reporter.clone(),
            stream: Some(self.client(&request)),
        });
        let stopped = self.handle.clone().ended();
        let answers = Answers::new(service, request.into_inner(), stopped);
        Ok(Response::new(answers))
    }

    async fn subscribe(
        &self,
        request: Request<wire::SubscribeRequest>,
    ) -> Result<Response<Events>, Status> {
        let caller = Caller::of(&request);
        let principal = frameworks::principal(caller.rights().as_deref()).to_owned();
        let report_waiting = request.get_ref().report_waiting;
        let subscription = read::subscribe(request.into_inner(), principal);
        let subscription = subscription.map_err(|faults| status::invalid(&faults))?;
        caller.describe(|| format!("framework {}", subscription.name));
        frameworks::check_subscription(&self.handle.state(), &caller, &subscription)?;
        let outbox = Outbox::new(FrameworkQueue::new(OUTBOX_BYTES));
        let (stream, listener) = self.handle.new_stream();
        // Create the reader first, so that the loop learns if the caller goes away meanwhile.
        let reader = outbox.reader(listener);
        let framework = self
            .handle
            .subscribe(stream, subscription, Arc::clone(&outbox))
            .await?;
        if report_waiting {
            mete_client::spawn(
                self.reporter
                    .clone()
                    .run(self.handle.clone(), framework, outbox),
            );
        }
        Ok(Response::new(Box::pin(reader)))
    }

    async fn update_demand(
        &self,
        request: Request<wire::UpdateDemandRequest>,
    ) -> Result<Response<wire::UpdateDemandResponse>, Status> {
        let client = self.client(&request);
        let request = request.into_inner();
        let (header, version) = (request.header.clone(), request.version);
        let (revision, _) = client.change(header, request, read::update_demand).await?;
        Ok(Response::new(wire::UpdateDemandResponse {
            revision,
            version,
        }))
    }

    async fn accept(
        &self,
        request: Request<wire::AcceptRequest>,
    ) -> Result<Response<wire::AcceptResponse>, Status> {
        let client = self.client(&request);
        let (revision, applied) = client.accept(request.into_inner()).await?;
        let launches = launched(applied)?;
        Ok(Response::new(wire::AcceptResponse { revision, launches }))
    }

    async fn grant(
        &self,
        request: Request<wire::GrantRequest>,
    ) -> Result<Response<wire::GrantResponse>, Status> {
        let client = self.client(&request);
        let mut request = request.into_inner();
        let header = request.header.take();
        let (revision, applied) = client.change(header, request, read::grant).await?;
        let launches = launched(applied)?;
        Ok(Response::new(wire::GrantResponse { revision, launches }))
    }

    async fn view(
        &self,
        request: Request<wire::ViewRequest>,
    ) -> Result<Response<wire::ViewResponse>, Status> {
        let client = self.client(&request);
        let request = request.into_inner();
        let (caller, page_request) = validate(|faults| {
            let caller = read::header(request.header, faults);
            let since = pages::point("since", &request.since, faults);
            let next = pages::point("page_token", &request.page_token, faults);
            let size = pages::view_size(request.page_size);
            let (since, next) = (since?, next?);
            Some((caller?, PageRequest { since, next, size }))
        })?;
        client.fence(caller).await?;
        let page = self.of_leader(move |leader, state| leader.free_page(state, page_request));
        let page = page.await??;
        Ok(Response::new(pages::free(&self.handle.state(), page)))
    }

    async fn decline(
        &self,
        request: Request<wire::DeclineRequest>,
    ) -> Result<Response<wire::DeclineResponse>, Status> {
        let client = self.client(&request);
        let mut request = request.into_inner();
        let header = request.header.take();
        let malformed = Malformed::take(&mut request.offers, "offers", |id, at, faults| {
            read_offer_id(*id, at, faults)
        });
        let offers = offer_verdicts(client.call(header, request, read::decline).await?)?;
        let offers = malformed.among(offers);
        Ok(Response::new(wire::DeclineResponse { offers }))
    }

    async fn suppress(
        &self,
        request: Request<wire::SuppressRequest>,
    ) -> Result<Response<wire::SuppressResponse>, Status> {
        let client = self.client(&request);
        let request = request.into_inner();
        let read = |roles: Vec<String>, faults: &mut Faults| read::suppress(&roles, true, faults);
        let (revision, _) = client.change(request.header, request.roles, read).await?;
        Ok(Response::new(wire::SuppressResponse { revision }))
    }

    async fn revive(
        &self,
        request: Request<wire::ReviveRequest>,
    ) -> Result<Response<wire::ReviveResponse>, Status> {
        let client = self.client(&request);
        let request = request.into_inner();
        let id = request
            .header
            .as_ref()
            .and_then(|it| it.framework_id.parse().ok());
        let roles = &request.roles;
        let read = |(), faults: &mut Faults| read::suppress(roles, false, faults);
        let (revision, _) = client.change(request.header, (), read).await?;
        let state = self.handle.state();
        let suppressed_by_operator = id.and_then(|id| state.framework(id)).is_some_and(|it| {
            let mut suppressed = it.suppressed_by_operator.iter();
            it.held || suppressed.any(|role| roles.is_empty() || roles.contains(&role.to_string()))
        });
        Ok(Response::new(wire::ReviveResponse {
            revision,
            suppressed_by_operator,
        }))
    }

    async fn update_framework(
        &self,
        request: Request<wire::UpdateFrameworkRequest>,
    ) -> Result<Response<wire::UpdateFrameworkResponse>, Status> {
        let client = self.client(&request);
        let mut request = request.into_inner();
        let header = request.header.take();
        let (revision, _) = client
            .change(header, request, read::update_framework)
            .await?;
        Ok(Response::new(wire::UpdateFrameworkResponse { revision }))
    }

    async fn kill(
        &self,
        request: Request<wire::KillRequest>,
    ) -> Result<Response<wire::KillResponse>, Status> {
        let client = self.client(&request);
        let mut request = request.into_inner();
        let header = request.header.take();
        let malformed = malformed_runs(&mut request.runs);
        let (revision, applied) = client.change(header, request, read::kill).await?;
        let Verdict::Killed(items) = applied else {
            return Err(wrong_reply());
        };
        Ok(Response::new(wire::KillResponse {
            revision,
            runs: malformed.among(verdicts(items)),
        }))
    }

    async fn record_time_limit(
        &self,
        request: Request<wire::RecordTimeLimitRequest>,
    ) -> Result<Response<wire::RecordTimeLimitResponse>, Status> {
        let client = self.client(&request);
        let mut request = request.into_inner();
        let header = request.header.take();
        let (revision, _) = client
            .change(header, request, read::record_time_limit)
            .await?;
        Ok(Response::new(wire::RecordTimeLimitResponse { revision }))
    }

    async fn set_preemption_cost(
        &self,
        request: Request<wire::SetPreemptionCostRequest>,
    ) -> Result<Response<wire::SetPreemptionCostResponse>, Status> {
        let client = self.client(&request);
        let mut request = request.into_inner();
        let header = request.header.take();
        let (revision, _) = client
            .change(header, request, read::set_preemption_cost)
            .await?;
        Ok(Response::new(wire::SetPreemptionCostResponse { revision }))
    }

    async fn resize(
        &self,
        request: Request<wire::ResizeRequest>,
    ) -> Result<Response<wire::ResizeResponse>, Status> {
        let client = self.client(&request);
        let mut request = request.into_inner();
        let header = request.header.take();
        let (revision, _) = client.change(header, request, read::resize).await?;
        Ok(Response::new(wire::ResizeResponse { revision }))
    }

    async fn answer_reclaim(
        &self,
        request: Request<wire::AnswerReclaimRequest>,
    ) -> Result<Response<wire::AnswerReclaimResponse>, Status> {
        let client = self.client(&request);
        let mut request = request.into_inner();
        let header = request.header.take();
        let (revision, applied) = client.change(header, request, read::answer_reclaim).await?;
        let Verdict::ReclaimAnswered(runs) = applied else {
            return Err(wrong_reply());
        };
        Ok(Response::new(wire::AnswerReclaimResponse {
            revision,
            runs: runs.iter().map(write_run).collect(),
        }))
    }

    async fn acknowledge(
        &self,
        request: Request<wire::AcknowledgeRequest>,
    ) -> Result<Response<wire::AcknowledgeResponse>, Status> {
        let client = self.client(&request);
        let mut request = request.into_inner();
        let header = request.header.take();
        let malformed = Malformed::take(&mut request.items, "items", |item, at, faults| {
            read_run(item.run.clone(), at.field("run"), faults)
        });
        let (revision, applied) = client.change(header, request, read::acknowledge).await?;
        let Verdict::Acknowledged(items) = applied else {
            return Err(wrong_reply());
        };
        Ok(Response::new(wire::AcknowledgeResponse {
            revision,
            items: malformed.among(verdicts(items)),
        }))
    }

    async fn reconcile(
        &self,
        request: Request<wire::ReconcileRequest>,
    ) -> Result<Response<wire::ReconcileResponse>, Status> {
        let client = self.client(&request);
        let request = request.into_inner();
        let token = request.page_token;
        let mut runs = request.runs.clone();
        let malformed = malformed_runs(&mut runs);
        let (caller, runs) = validate(|faults| {
            let caller = read::header(request.header, faults);
            let runs = read::runs(runs, faults);
            Some((caller?, runs?))
        })?;
        let runs = malformed.merge(runs.into_iter().map(Ok).collect(), |index, verdict| {
            let (run, verdict) = (request.runs.get(index).cloned(), Some(verdict));
            Err(wire::ReconcileMiss { run, verdict })
        });
        let bad_token =
            || status::invalid_field("page_token", "is not a token from an earlier response");
        let after: Option<RunId> = match token.as_str() {
            "" => None,
            token if runs.is_empty() => Some(token.parse().map_err(|_| bad_token())?),
            _ => None,
        };
        let from: usize = match token.as_str() {
            token if !token.is_empty() && !runs.is_empty() => {
                token.parse().map_err(|_| bad_token())?
            }
            _ => 0,
        };
        client.fence(caller).await?;
        let recovering = self.recovering().await?;
        let is_recovering = |agent| recovering.contains(&agent);
        let size = pages::page_size(request.page_size);
        let state = self.handle.state();
        let framework = caller.framework;
        let page = if runs.is_empty() {
            pages::all_runs(&state, framework, after.as_ref(), size, &is_recovering)
        } else {
            pages::named_runs(&state, framework, &runs, from, size, &is_recovering)
        };
        Ok(Response::new(page))
    }

    async fn store_get(
        &self,
        request: Request<wire::StoreGetRequest>,
    ) -> Result<Response<wire::StoreGetResponse>, Status> {
        let client = self.client(&request);
        let request = request.into_inner();
        let caller = validate(|faults| {
            let count = request.keys.len();
            if count == 0 || count > MAX_GET_KEYS {
                let fault = format_args!("has {count} items, but must have 1 to {MAX_GET_KEYS}");
                faults.add(At::root("keys"), fault);
            }
            read::header(request.header, faults)
        })?;
        client.fence(caller).await?;
        let state = self.handle.state();
        Ok(Response::new(pages::records(
            &state,
            caller.framework,
            &request.keys,
        )))
    }

    async fn store_list(
        &self,
        request: Request<wire::StoreListRequest>,
    ) -> Result<Response<wire::StoreListResponse>, Status> {
        let client = self.client(&request);
        let request = request.into_inner();
        let (caller, after) = validate(|faults| {
            let after = match request.page_token.as_str() {
                "" => Some(None),
                token => {
                    let key = pages::key_of(token);
                    if key.is_none() {
                        faults.add(
                            At::root("page_token"),
                            "is not a token from an earlier response",
                        );
                    }
                    key.map(Some)
                }
            };
            Some((read::header(request.header, faults)?, after?))
        })?;
        client.fence(caller).await?;
        let values = if request.keys_only {
            pages::Values::LeftOut
        } else {
            pages::Values::Sent
        };
        let size = pages::page_size(request.page_size);
        let state = self.handle.state();
        let after = after.as_deref();
        let framework = caller.framework;
        let page = pages::record_list(&state, framework, &request.prefix, after, size, values);
        Ok(Response::new(page))
    }

    async fn store_write(
        &self,
        request: Request<wire::StoreWriteRequest>,
    ) -> Result<Response<wire::StoreWriteResponse>, Status> {
        let client = self.client(&request);
        let mut request = request.into_inner();
        let header = request.header.take();
        let read = |request, _: &mut Faults| Some(read::store_write(request));
        let (revision, applied) = client.change(header, request, read).await?;
        let Verdict::StoreWritten(written) = applied else {
            return Err(wrong_reply());
        };
        Ok(Response::new(store_response(revision, written)))
    }

    async fn teardown(
        &self,
        request: Request<wire::TeardownRequest>,
    ) -> Result<Response<wire::TeardownResponse>, Status> {
        let client = self.client(&request);
        let header = request.into_inner().header;
        let read = |(), _: &mut Faults| Some(FrameworkAction::Teardown);
        let (revision, applied) = client.change(header, (), read).await?;
        let Verdict::TornDown(killing) = applied else {
            return Err(wrong_reply());
        };
        Ok(Response::new(wire::TeardownResponse {
            revision,
            killing: bounded(&killing),
            killing_total: killing.len() as u64,
        }))
    }
}

impl Frameworks {
    /// Agents that have not reconnected since this leader was elected.
    async fn recovering(&self) -> Result<std::collections::BTreeSet<mete_model::AgentId>, Status> {
        self.of_leader(|leader, _| leader.recovering_agents().collect())
            .await
    }

    /// Runs a query on the leader's in-memory state.
    async fn of_leader<T: Send + 'static>(
        &self,
        query: impl FnOnce(&LeaderTerm, &State) -> T + Send + 'static,
    ) -> Result<T, Status> {
        let query = |master: &crate::master::Master| {
            let leader = master.leader()?;
            Some(master.read_state(|state| query(leader, state)))
        };
        let seen = self.handle.read(query).await?;
        seen.ok_or_else(|| {
            let detail = "this master lost leadership during the request; ask the new leader";
            Refusal::new(Code::NoLeader, detail).into()
        })
    }
}

fn store_response(revision: u64, written: StoreVerdict) -> wire::StoreWriteResponse {
    let mut conflicts = Vec::new();
    let (code, detail) = match written {
        StoreVerdict::Written => (Code::Ok, String::new()),
        StoreVerdict::Conflict(keys) => {
            let count = keys.len();
            conflicts.extend(keys.into_iter().map(|(key, present)| wire::StoreItem {
                key: key.into(),
                found: present > 0,
                revision: present,
                ..wire::StoreItem::default()
            }));
            let detail = format!("{count} keys are not at the expected revision; read them again");
            (Code::Conflict, detail)
        }
        StoreVerdict::Full {
            used,
            wanted,
            limit,
        } => {
            let detail = format!(
                "the framework store holds {used} bytes, this write would make it {wanted}, and \
                 the limit is {limit}; delete records first"
            );
            (Code::StoreFull, detail)
        }
    };
    wire::StoreWriteResponse {
        revision,
        verdict: Some(verdict(code, detail)),
        conflicts,
    }
}
