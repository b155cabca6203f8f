//! The `mete.admin.v1` service, which the command line and operators call.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mete_client::Caller;
use mete_model::quota::NO_DEADLINE;
use mete_model::quota::TicketId;
use mete_model::task::KILL_GRACE;
use mete_model::{Code, OfferId, Span};
use mete_proto::admin::v1 as wire;
use mete_proto::admin::v1::admin_service_server::AdminService;
use mete_proto::convert::{
    At, Faults, read_amount, read_role, read_role_change, read_roles, read_root_patch,
    read_run_ref, read_text,
};
use mete_proto::types::v1::{CalendarChange, RoleChange, RootQuota};
use mete_state::DesiredMembership::{Learner, Leaving, Voter};
use mete_state::command::{AddMaster, SetMaster};
use mete_state::{ChangeRoles, Command, Drain, Verdict};
use tonic::{Request, Response, Status};

use super::feed_stream::{Answers, SendError, Sink, current_stream};
use super::malformed::Malformed;
use super::reply::{applied, bounded, offer_verdicts, validate, verdicts, wrong_reply};
use super::save_snapshot::Saves;
use super::status;
use crate::admin::filter::Filter;
use crate::admin::plans::Plans;
use crate::admin::role_watch::WatchRoles;
use crate::admin::watch::{Watch, cut};
use crate::admin::{Feed, ReadError, calendar, cluster, list, object, reclaim_check, role_history};
use crate::handle::Handle;
use crate::request::{Reply, Request as LoopRequest};
use crate::security::{identity, objects, review};

/// Items of one call.
const ITEMS: usize = 10_000;

/// Largest weight of a role, in thousandths.
const LARGEST_WEIGHT: u32 = 1_000_000_000;

/// The service.
#[derive(Clone, Debug)]
pub struct Admin {
    handle: Handle,
    feed: Arc<Feed>,
    saves: Saves,
    plans: Plans,
}

impl Admin {
    /// Creates the service.
    #[must_use]
    pub fn new(handle: Handle, feed: Arc<Feed>) -> Self {
        Self {
            saves: Saves::new(handle.clone()),
            plans: Plans::new(handle.clone()),
            handle,
            feed,
        }
    }

    /// Applies an operator's command, or only checks it if `dry_run` is set.
    pub(super) async fn apply(
        &self,
        caller: &Caller,
        command: Command,
        dry_run: bool,
    ) -> Result<(u64, Verdict), Status> {
        if caller.rights().is_some() {
            self.handle.wait_to_lead().await?;
            let state = self.handle.state();
            let prefix = if dry_run { "dry run: " } else { "" };
            caller.describe(|| format!("{prefix}{}", objects::describe(&state, &command)));
            objects::check_command(&state, caller, &command)?;
        }
        let command = Box::new(command);
        let request = LoopRequest::Operator { command, dry_run };
        applied(self.handle.call(request).await?)
    }
}

/// Splits a request into its sender, the sender's name and the message.
pub(super) fn with_actor<T>(request: Request<T>) -> (Caller, String, T) {
    let caller = Caller::of(&request);
    let actor = caller.rights().map_or_else(
        || identity::actor(request.metadata()),
        |it| it.identity.clone(),
    );
    (caller, actor, request.into_inner())
}

fn read_ticket(text: &str) -> Result<TicketId, Status> {
    validate(|faults| {
        let ticket = text.parse::<TicketId>();
        ticket
            .map_err(|bad| faults.add(At::root("ticket"), bad))
            .ok()
    })
}

/// Reads a change of the role tree. Its actor is left empty.
fn read_change(
    roles: Vec<RoleChange>,
    root: Option<RootQuota>,
    entries: Option<CalendarChange>,
    basis: Option<u64>,
) -> Result<ChangeRoles, Status> {
    validate(|faults| {
        let mut read = BTreeMap::new();
        for (index, change) in roles.into_iter().enumerate() {
            let list = At::root("roles");
            let at = list.index(index);
            let Some(change) = read_role_change(change, at, faults) else {
                continue;
            };
            if read.contains_key(&change.path) {
                faults.add(at.field("path"), "is listed more than once");
            }
            read.insert(change.path, change.patch);
        }
        let root = read_root_patch(root.unwrap_or_default(), At::root("root"), faults)?;
        Some(ChangeRoles {
            roles: read,
            root,
            calendar: calendar::read_change(entries, faults)?,
            basis,
            actor: String::new(),
        })
    })
}

fn too_many(count: usize, field: &str, faults: &mut Faults) -> bool {
    if count == 0 || count > ITEMS {
        faults.add(
            At::root(field),
            format_args!("has {count} items, but must have 1 to {ITEMS}"),
        );
        return true;
    }
    false
}

#[tonic::async_trait]
impl AdminService for Admin {
    type WatchStream = Answers<wire::WatchResponse>;
    type WatchRolesStream = Answers<wire::WatchRolesResponse>;
    type SaveSnapshotStream = Answers<wire::SaveSnapshotResponse>;

    async fn get_status(
        &self,
        request: Request<wire::GetStatusRequest>,
    ) -> Result<Response<wire::GetStatusResponse>, Status> {
        let local = request.into_inner().local;
        let answer = cluster::status(&self.handle, &self.feed, local).await?;
        Ok(Response::new(answer))
    }

    async fn get_utilization(
        &self,
        _: Request<wire::GetUtilizationRequest>,
    ) -> Result<Response<wire::GetUtilizationResponse>, Status> {
        let samples = self.feed.utilization.samples();
        Ok(Response::new(wire::GetUtilizationResponse { samples }))
    }

    async fn list(
        &self,
        request: Request<wire::ListRequest>,
    ) -> Result<Response<wire::ListResponse>, Status> {
        let caller = Caller::of(&request);
        let mut answer = list::list(&self.handle, &self.feed, request.into_inner()).await?;
        objects::redact(&caller, &mut answer.objects);
        Ok(Response::new(answer))
    }

    async fn get(
        &self,
        request: Request<wire::GetRequest>,
    ) -> Result<Response<wire::GetResponse>, Status> {
        let (caller, request) = (Caller::of(&request), request.into_inner());
        let kind = validate(|faults| {
            let kind = wire::Kind::try_from(request.kind).unwrap_or(wire::Kind::Unspecified);
            if kind == wire::Kind::Unspecified {
                let fault =
                    format_args!("{} is not an object kind, such as KIND_NODE", request.kind);
                faults.add(At::root("kind"), fault);
            }
            if request.name.is_empty() {
                faults.add(At::root("name"), "must be given");
            }
            read_text(request.name.clone(), 1024, At::root("name"), faults)?;
            Some(kind)
        })?;
        let (name, strict) = (&request.name, request.strict);
        let mut answer = object::get(&self.handle, &self.feed, kind, name, strict).await?;
        objects::redact(&caller, &mut answer.object);
        Ok(Response::new(answer))
    }

    async fn watch(
        &self,
        request: Request<wire::WatchRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let (caller, request) = (Caller::of(&request), request.into_inner());
        let (kinds, filter) = validate(|faults| {
            let mut kinds = BTreeSet::new();
            for (index, kind) in request.kinds.iter().enumerate() {
                match wire::Kind::try_from(*kind) {
                    Ok(wire::Kind::Unspecified) | Err(_) => {
                        let fault = format_args!("{kind} is not an object kind: expected 1 to 5");
                        faults.add(At::root("kinds").index(index), fault);
                    }
                    Ok(wire::Kind::Offer | wire::Kind::EndedOffer) => {
                        let fault =
                            "offers are not replicated and cannot be watched; list them instead";
                        faults.add(At::root("kinds").index(index), fault);
                    }
                    Ok(_) => {
                        kinds.insert(*kind);
                    }
                }
            }
            let watched: Vec<_> = request.kinds().collect();
            Some((
                kinds,
                Filter::read(request.filter.clone(), &watched, faults)?,
            ))
        })?;
        self.handle.check_current()?;
        if let Some(from) = request.from_revision {
            list::check_reached(&self.handle, &self.feed, from).await?;
        }
        let (handle, feed) = (self.handle.clone(), Arc::clone(&self.feed));
        let watch = Watch::begin(&handle, &feed, kinds, filter, request.from_revision)?;
        let feeding = move |sink| feed_watch(handle, feed, watch, caller, sink);
        Ok(Response::new(current_stream(&self.handle, feeding)))
    }

    async fn set_role(
        &self,
        request: Request<wire::SetRoleRequest>,
    ) -> Result<Response<wire::SetRoleResponse>, Status> {
        let (caller, actor, request) = with_actor(request);
        let path = validate(|faults| {
            if request
                .weight_milli
                .is_some_and(|weight| weight > LARGEST_WEIGHT)
            {
                let fault = format_args!("is not within 0 to {LARGEST_WEIGHT}");
                faults.add(At::root("weight_milli"), fault);
            }
            read_role(&request.path, At::root("path"), faults)
        })?;
        let command = Command::SetRole {
            path,
            weight_milli: request.weight_milli,
            actor,
        };
        let (revision, verdict) = self.apply(&caller, command, request.dry_run).await?;
        let created = matches!(verdict, Verdict::RoleSet { created: true });
        Ok(Response::new(wire::SetRoleResponse { revision, created }))
    }

    async fn get_calendar(
        &self,
        _: Request<wire::GetCalendarRequest>,
    ) -> Result<Response<wire::GetCalendarResponse>, Status> {
        Ok(Response::new(calendar::get(&self.handle).await?))
    }

    async fn change_roles(
        &self,
        request: Request<wire::ChangeRolesRequest>,
    ) -> Result<Response<wire::ChangeRolesResponse>, Status> {
        let (caller, actor, request) = with_actor(request);
        let change = read_change(request.roles, request.root, request.calendar, request.basis)?;
        let command = Command::ChangeRoles(ChangeRoles { actor, ..change });
        let (revision, verdict) = self.apply(&caller, command, request.dry_run).await?;
        let created = matches!(verdict, Verdict::RoleSet { created: true });
        Ok(Response::new(wire::ChangeRolesResponse {
            revision,
            created,
        }))
    }

    async fn plan_roles(
        &self,
        request: Request<wire::PlanRolesRequest>,
    ) -> Result<Response<wire::PlanRolesResponse>, Status> {
        let (caller, request) = (Caller::of(&request), request.into_inner());
        let plan = if request.again.is_empty() {
            let change = read_change(request.roles, request.root, request.calendar, request.basis)?;
            objects::check_role_change(&caller, &change)?;
            self.plans.plan(change).await
        } else {
            self.plans.replan(&request.again).await
        };
        let plan = Some(plan?);
        Ok(Response::new(wire::PlanRolesResponse { plan }))
    }

    async fn apply_plan(
        &self,
        request: Request<wire::ApplyPlanRequest>,
    ) -> Result<Response<wire::ApplyPlanResponse>, Status> {
        let (caller, actor, request) = with_actor(request);
        let (change, edits) = self.plans.to_apply(&request.plan).await?;
        let command = Command::ChangeRoles(ChangeRoles { actor, ..change });
        let (revision, _) = self.apply(&caller, command, request.dry_run).await?;
        Ok(Response::new(wire::ApplyPlanResponse { revision, ..edits }))
    }

    async fn get_role_history(
        &self,
        request: Request<wire::GetRoleHistoryRequest>,
    ) -> Result<Response<wire::GetRoleHistoryResponse>, Status> {
        let answer = role_history::history(&self.handle, request.into_inner()).await?;
        Ok(Response::new(answer))
    }

    async fn watch_roles(
        &self,
        request: Request<wire::WatchRolesRequest>,
    ) -> Result<Response<Self::WatchRolesStream>, Status> {
        let wire::WatchRolesRequest { role, known } = request.into_inner();
        let mut watch = WatchRoles::of(role, known);
        let (handle, feed) = (self.handle.clone(), Arc::clone(&self.feed));
        // Poll before opening the stream, so that a follower redirects in the response itself.
        let first = watch.next(&handle, &feed).await?;
        let feeding = move |sink| feed_roles(handle, feed, (watch, first), sink);
        Ok(Response::new(current_stream(&self.handle, feeding)))
    }

    async fn remove_role(
        &self,
        request: Request<wire::RemoveRoleRequest>,
    ) -> Result<Response<wire::RemoveRoleResponse>, Status> {
        let (caller, actor, request) = with_actor(request);
        let path = validate(|faults| read_role(&request.path, At::root("path"), faults))?;
        let command = Command::RemoveRole { path, actor };
        let (revision, _) = self.apply(&caller, command, request.dry_run).await?;
        Ok(Response::new(wire::RemoveRoleResponse { revision }))
    }

    async fn kill_tasks(
        &self,
        request: Request<wire::KillTasksRequest>,
    ) -> Result<Response<wire::KillTasksResponse>, Status> {
        let (caller, actor, mut request) = with_actor(request);
        let malformed = Malformed::take(&mut request.runs, "runs", |run, at, faults| {
            read_run_ref(Some(run.clone()), at, faults)
        });
        let dry_run = request.dry_run;
        let count = request.runs.len();
        let command = validate(|faults| {
            if too_many(count, "runs", faults) {
                return None;
            }
            let list = At::root("runs");
            let mut runs = Vec::with_capacity(request.runs.len());
            for (index, run) in request.runs.into_iter().enumerate() {
                runs.extend(read_run_ref(Some(run), list.index(index), faults));
            }
            let reason = read_text(request.reason, 4096, At::root("reason"), faults)?;
            let grace = match request.grace_ms {
                None => None,
                Some(grace) => Some(Span(read_amount(grace, At::root("grace_ms"), faults)?)),
            };
            Some(Command::KillByOperator {
                runs,
                grace,
                reason,
                actor,
            })
        })?;
        let (revision, outcome) = self.apply(&caller, command, dry_run).await?;
        let Verdict::Killed(items) = outcome else {
            return Err(wrong_reply());
        };
        let runs = malformed.among(verdicts(items));
        caller.report(&runs);
        Ok(Response::new(wire::KillTasksResponse { revision, runs }))
    }

    async fn set_framework(
        &self,
        request: Request<wire::SetFrameworkRequest>,
    ) -> Result<Response<wire::SetFrameworkResponse>, Status> {
        let (caller, actor, request) = with_actor(request);
        let (suppress, revive) = validate(|faults| {
            let suppress = read_roles(&request.suppress, At::root("suppress"), faults);
            let revive = read_roles(&request.revive, At::root("revive"), faults);
            if request.suppress.is_empty() && request.revive.is_empty() {
                faults.add(
                    At::root("suppress"),
                    "nothing to do: name roles to suppress or revive",
                );
            }
            Some((suppress?, revive?))
        })?;
        let framework = object::framework(&self.handle, "framework", &request.framework)?;
        let persists = !request.until_restart && !suppress.is_empty();
        let command = Command::SuppressByOperator {
            framework,
            suppress,
            revive,
            persists,
            actor,
        };
        let (revision, _) = self.apply(&caller, command, request.dry_run).await?;
        Ok(Response::new(wire::SetFrameworkResponse {
            revision,
            persists,
        }))
    }

    async fn remove_framework(
        &self,
        request: Request<wire::RemoveFrameworkRequest>,
    ) -> Result<Response<wire::RemoveFrameworkResponse>, Status> {
        let (caller, actor, request) = with_actor(request);
        let framework = object::framework(&self.handle, "framework", &request.framework)?;
        let expanded_name = object::expanded_name(&self.handle, framework, &request.framework);
        if !request.dry_run {
            object::require_full_name(&request.framework, &expanded_name)?;
        }
        let command = Command::RemoveFramework { framework, actor };
        let (revision, verdict) = self.apply(&caller, command, request.dry_run).await?;
        let killing = if let Verdict::TornDown(killing) = verdict {
            killing
        } else {
            object::still_ending(&self.handle, framework)
        };
        Ok(Response::new(wire::RemoveFrameworkResponse {
            revision,
            expanded_name,
            killing: bounded(&killing),
            killing_total: killing.len() as u64,
        }))
    }

    async fn rescind_offers(
        &self,
        request: Request<wire::RescindOffersRequest>,
    ) -> Result<Response<wire::RescindOffersResponse>, Status> {
        let (caller, mut request) = (Caller::of(&request), request.into_inner());
        let read = |offer: &String, at: At<'_>, faults: &mut Faults| {
            offer
                .parse::<OfferId>()
                .map_err(|bad| faults.add(at, bad))
                .ok()
        };
        let malformed = Malformed::take(&mut request.offers, "offers", read);
        let offers = validate(|faults| {
            if too_many(request.offers.len(), "offers", faults) {
                return None;
            }
            let list = At::root("offers");
            let mut offers = Vec::with_capacity(request.offers.len());
            for (index, offer) in request.offers.iter().enumerate() {
                offers.extend(read(offer, list.index(index), faults));
            }
            Some(offers)
        })?;
        let dry_run = request.dry_run;
        caller.describe(|| format!("offers {}; dry run: {dry_run}", request.offers.join(", ")));
        let rescind = LoopRequest::RescindOffers { offers, dry_run };
        let offers = malformed.among(offer_verdicts(self.handle.call(rescind).await?)?);
        caller.report(&offers);
        Ok(Response::new(wire::RescindOffersResponse { offers }))
    }

    async fn get_raft(
        &self,
        _request: Request<wire::GetRaftRequest>,
    ) -> Result<Response<wire::GetRaftResponse>, Status> {
        Ok(Response::new(cluster::raft(&self.handle).await?))
    }

    async fn cancel_ticket(
        &self,
        request: Request<wire::CancelTicketRequest>,
    ) -> Result<Response<wire::CancelTicketResponse>, Status> {
        let (caller, actor, request) = with_actor(request);
        let command = Command::CancelTicket {
            ticket: read_ticket(&request.ticket)?,
            keep: 0,
            reason: request.reason,
            actor,
        };
        let (revision, _) = self.apply(&caller, command, request.dry_run).await?;
        Ok(Response::new(wire::CancelTicketResponse { revision }))
    }

    async fn reclaim_runs(
        &self,
        request: Request<wire::ReclaimRunsRequest>,
    ) -> Result<Response<wire::ReclaimRunsResponse>, Status> {
        let (caller, request) = (Caller::of(&request), request.into_inner());
        let open = reclaim_check::ticket(&self.handle, request.role, request.steps).await?;
        let command = Command::OpenTicket(open);
        let (_, Verdict::TicketOpened(ticket)) = self.apply(&caller, command, false).await? else {
            return Err(wrong_reply());
        };
        let ticket = ticket.to_string();
        Ok(Response::new(wire::ReclaimRunsResponse { ticket }))
    }

    async fn spare_runs(
        &self,
        request: Request<wire::SpareRunsRequest>,
    ) -> Result<Response<wire::SpareRunsResponse>, Status> {
        let (caller, actor, request) = with_actor(request);
        let command = Command::CancelTicket {
            ticket: read_ticket(&request.ticket)?,
            keep: 0,
            reason: "the owner no longer needs these victims, or may no longer take them".into(),
            actor,
        };
        let (revision, _) = self.apply(&caller, command, false).await?;
        Ok(Response::new(wire::SpareRunsResponse { revision }))
    }

    async fn move_task(
        &self,
        request: Request<wire::MoveTaskRequest>,
    ) -> Result<Response<wire::MoveTaskResponse>, Status> {
        let (caller, actor, request) = with_actor(request);
        let to = object::node(&self.handle, "node", &request.node)?;
        let command = validate(|faults| {
            let run = read_run_ref(request.run, At::root("run"), faults)?;
            let within = Span(read_amount(
                request.within_ms,
                At::root("within_ms"),
                faults,
            )?);
            Some(Command::MoveRun {
                run,
                to,
                within,
                actor,
            })
        })?;
        let (revision, Verdict::TicketOpened(ticket)) = self.apply(&caller, command, false).await?
        else {
            return Err(wrong_reply());
        };
        let ticket = ticket.to_string();
        Ok(Response::new(wire::MoveTaskResponse { revision, ticket }))
    }

    async fn drain_node(
        &self,
        request: Request<wire::DrainNodeRequest>,
    ) -> Result<Response<wire::DrainNodeResponse>, Status> {
        let (caller, actor, request) = with_actor(request);
        let agent = object::node(&self.handle, "node", &request.node)?;
        let (within, kill_grace) = validate(|faults| {
            let within = read_amount(request.within_ms, At::root("within_ms"), faults)?;
            let grace = read_amount(request.kill_grace_ms, At::root("kill_grace_ms"), faults)?;
            let grace = if grace == 0 { KILL_GRACE } else { Span(grace) };
            let within = if within == 0 {
                NO_DEADLINE
            } else {
                Span(within)
            };
            Some((within, grace))
        })?;
        let runs = self.handle.state().drainable_on(agent).count();
        let now = self.handle.read(|master| master.now().at).await?;
        let drain = self
            .handle
            .state()
            .agent(agent)
            .and_then(|it| it.drain().cloned());
        let since = drain
            .filter(|it| it.has_deadline() && !it.is_cordon() && !it.is_by_calendar())
            .map_or(now, |it| it.since);
        let command = if request.cancel {
            Command::EndDrain { agent, actor }
        } else {
            Command::DrainAgent {
                agent,
                within,
                kill_grace,
                actor,
            }
        };
        let (revision, _) = self.apply(&caller, command, request.dry_run).await?;
        Ok(Response::new(wire::DrainNodeResponse {
            revision,
            runs: u32::try_from(runs).unwrap_or(u32::MAX),
            evicts_at_once: !request.cancel && since.after(within) <= now.after(Span(1)),
        }))
    }

    async fn cordon_node(
        &self,
        request: Request<wire::CordonNodeRequest>,
    ) -> Result<Response<wire::CordonNodeResponse>, Status> {
        let (caller, request) = (Caller::of(&request), request.into_inner());
        let agent = object::node(&self.handle, "node", &request.node)?;
        let within =
            validate(|faults| read_amount(request.within_ms, At::root("within_ms"), faults))?;
        let actor = || Drain::CORDON.to_owned();
        let deactivated_by = self.handle.state().agent(agent).and_then(|it| {
            let deactivation = it.deactivation()?;
            Some(deactivation.actor.clone())
        });
        let command = if !request.cordoned {
            if deactivated_by == Some(actor()) && !request.keeps_tasks {
                let actor = actor();
                let reactivate = Command::ReactivateAgent { agent, actor };
                self.apply(&caller, reactivate, false).await?;
            }
            let actor = actor();
            Command::EndDrain { agent, actor }
        } else if request.keeps_tasks {
            Command::DeactivateAgent {
                agent,
                pause: None,
                reason: "its Kubernetes Node is cordoned or tainted".to_owned(),
                actor: actor(),
            }
        } else {
            Command::DrainAgent {
                agent,
                within: Span(within),
                kill_grace: KILL_GRACE,
                actor: actor(),
            }
        };
        // An operator's deactivation stays as it is.
        let is_needless = request.cordoned && request.keeps_tasks && deactivated_by.is_some();
        let (revision, _) = self.apply(&caller, command, is_needless).await?;
        Ok(Response::new(wire::CordonNodeResponse { revision }))
    }

    async fn remove_node(
        &self,
        request: Request<wire::RemoveNodeRequest>,
    ) -> Result<Response<wire::RemoveNodeResponse>, Status> {
        let (caller, actor, request) = with_actor(request);
        let agent = object::node(&self.handle, "node", &request.node)?;
        if let Some(node) = self
            .handle
            .state()
            .agent(agent)
            .filter(|_| !request.dry_run)
        {
            object::require_full_name(&request.node, &node.node_name)?;
        }
        let runs = object::runs_on(&self.handle, agent);
        let command = Command::RemoveAgent { agent, actor };
        let (revision, _) = self.apply(&caller, command, request.dry_run).await?;
        Ok(Response::new(wire::RemoveNodeResponse {
            revision,
            runs_lost: u32::try_from(runs).unwrap_or(u32::MAX),
        }))
    }

    async fn deactivate_node(
        &self,
        request: Request<wire::DeactivateNodeRequest>,
    ) -> Result<Response<wire::DeactivateNodeResponse>, Status> {
        let (caller, actor, request) = with_actor(request);
        let agent = object::node(&self.handle, "node", &request.node)?;
        let command = Command::DeactivateAgent {
            agent,
            pause: None,
            reason: request.reason,
            actor,
        };
        let (revision, _) = self.apply(&caller, command, request.dry_run).await?;
        Ok(Response::new(wire::DeactivateNodeResponse { revision }))
    }

    async fn reactivate_node(
        &self,
        request: Request<wire::ReactivateNodeRequest>,
    ) -> Result<Response<wire::ReactivateNodeResponse>, Status> {
        let (caller, actor, request) = with_actor(request);
        let agent = object::node(&self.handle, "node", &request.node)?;
        let command = Command::ReactivateAgent { agent, actor };
        let (revision, _) = self.apply(&caller, command, request.dry_run).await?;
        Ok(Response::new(wire::ReactivateNodeResponse { revision }))
    }

    async fn add_master(
        &self,
        request: Request<wire::AddMasterRequest>,
    ) -> Result<Response<wire::AddMasterResponse>, Status> {
        let (caller, actor, request) = with_actor(request);
        let desired = if request.learner { Learner } else { Voter };
        let command = Command::AddMaster(AddMaster {
            address: request.address,
            membership: desired,
            replaces: request.replaces,
            // The event loop, which knows the Raft members, fills this in.
            above: 0,
            actor,
        });
        let (revision, verdict) = self.apply(&caller, command, request.dry_run).await?;
        let raft = cluster::raft(&self.handle).await?;
        let id = if let Verdict::MasterAdded { node } = verdict {
            node
        } else {
            // The verdict of a dry run.
            0
        };
        Ok(Response::new(wire::AddMasterResponse {
            revision,
            id,
            cluster_id: raft.cluster_id,
        }))
    }

    async fn promote_master(
        &self,
        request: Request<wire::PromoteMasterRequest>,
    ) -> Result<Response<wire::PromoteMasterResponse>, Status> {
        let (caller, actor, request) = with_actor(request);
        let command = Command::SetMaster(SetMaster::membership(request.id, Voter, actor));
        let (revision, _) = self.apply(&caller, command, request.dry_run).await?;
        Ok(Response::new(wire::PromoteMasterResponse { revision }))
    }

    async fn remove_master(
        &self,
        request: Request<wire::RemoveMasterRequest>,
    ) -> Result<Response<wire::RemoveMasterResponse>, Status> {
        let (caller, actor, request) = with_actor(request);
        let command = Command::SetMaster(SetMaster::membership(request.id, Leaving, actor));
        let (revision, _) = self.apply(&caller, command, request.dry_run).await?;
        Ok(Response::new(wire::RemoveMasterResponse { revision }))
    }

    async fn sync_clock(
        &self,
        request: Request<wire::SyncClockRequest>,
    ) -> Result<Response<wire::SyncClockResponse>, Status> {
        let (caller, actor, request) = with_actor(request);
        self.handle.wait_to_lead().await?;
        let read = self.handle.read(|it| (it.now().at, it.clock_correction()));
        let (now, by) = read.await?;
        let command = Command::MoveClock {
            by,
            outage: false,
            actor,
        };
        let (revision, _) = self.apply(&caller, command, request.dry_run).await?;
        Ok(Response::new(wire::SyncClockResponse {
            revision,
            moved_ms: by,
            clock_ms: now.0.saturating_add_signed(by),
        }))
    }

    async fn transfer_leadership(
        &self,
        request: Request<wire::TransferLeadershipRequest>,
    ) -> Result<Response<wire::TransferLeadershipResponse>, Status> {
        let (caller, request) = (Caller::of(&request), request.into_inner());
        let to = Some(request.to).filter(|node| *node != 0);
        let dry_run = request.dry_run;
        caller.describe(|| format!("master m{}; dry run: {dry_run}", request.to));
        // The transfer is answered without a quorum, so confirm the leader first.
        list::read_barrier(&self.handle).await?;
        let transfer = LoopRequest::TransferLeadership { to, dry_run };
        let Reply::LeadershipTransferred { to } = self.handle.call(transfer).await? else {
            return Err(wrong_reply());
        };
        Ok(Response::new(wire::TransferLeadershipResponse { to }))
    }

    async fn save_snapshot(
        &self,
        request: Request<wire::SaveSnapshotRequest>,
    ) -> Result<Response<Self::SaveSnapshotStream>, Status> {
        review::confirm_admin(&self.handle, &Caller::of(&request)).await?;
        let responses = self.saves.begin(request.into_inner().local).await;
        responses.map(Response::new)
    }
}

/// Streams changed roles until the reader disconnects or falls behind.
async fn feed_roles(
    handle: Handle,
    feed: Arc<Feed>,
    (mut watch, mut message): (WatchRoles, wire::WatchRolesResponse),
    sink: Sink<wire::WatchRolesResponse>,
) -> Result<(), Status> {
    loop {
        match sink.send(message).await {
            Ok(()) => {}
            Err(SendError::Gone) => return Ok(()),
            Err(SendError::Slow) => {
                let detail = "this watch fell behind and was closed; watch again";
                return Err(status::refuse(Code::Busy, detail));
            }
        }
        let update = tokio::select! {
            update = watch.next(&handle, &feed) => update,
            () = sink.closed() => return Ok(()),
        };
        message = update?;
    }
}

/// Streams a watch until the reader disconnects or falls behind.
async fn feed_watch(
    handle: Handle,
    feed: Arc<Feed>,
    mut watch: Watch,
    caller: Caller,
    sink: Sink<wire::WatchResponse>,
) -> Result<(), Status> {
    loop {
        let sent = watch.sent();
        let update = tokio::select! {
            update = watch.next(&handle, &feed) => update,
            () = sink.closed() => return Ok(()),
        };
        let mut message = update?;
        objects::redact(&caller, &mut message.put);
        for part in cut(message, sent) {
            match sink.send(part).await {
                Ok(()) => {}
                Err(SendError::Gone) => return Ok(()),
                Err(SendError::Slow) => {
                    return Err(ReadError::Slow { resume: sent }.into());
                }
            }
        }
    }
}
