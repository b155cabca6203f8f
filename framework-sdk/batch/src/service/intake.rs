//! Prepares submissions and changes for the event loop: runs the submit hook, and gathers what the
//! site policy is decided on.

use std::collections::BTreeSet;

use mete_client::Caller;
use mete_client::security::local;
use mete_client::security::wire::Rank;
use mete_proto::batch::v1::{Changes, JobSpec, SlurmRequest, SubmitRequest};
use mete_proto::types::v1::Constraints;
use mete_sdk::Code;
use mete_sdk::model::policy::{Scope, ScopeKind};
use tonic::Status;

use super::Api;
use crate::admission::{Admission, Waived, set_names};
use crate::allocation::{components, gpu_types};
use crate::job::input::Input;
use crate::queue::mail::message as mail;
use crate::queue::{Alteration, Requester, check_launch, is_move, is_resize, spec_for_hook};
use crate::refused::Refused;
use crate::shared::access::refuse_system_account;
use crate::site::Site;
use crate::site::hook::Event;

/// A user's Unix groups: those that the masters have verified, or else this host's.
async fn groups_of(caller: &Caller, user: &str) -> Result<Vec<String>, Refused> {
    if let Some(rights) = caller.rights().filter(|it| it.user == user) {
        return Ok(rights.groups.clone());
    }
    let user = user.to_owned();
    let groups = tokio::task::spawn_blocking(move || local::groups_of(&user)).await;
    let groups = groups.unwrap_or_else(|error| Err(error.to_string()));
    groups.map_err(|it| Refused::new(Code::NotReady, it))
}

fn by_hook(refused: Refused) -> Refused {
    if refused.code == Code::Policy {
        return Refused::policy(&Scope::CLUSTER, "hook", refused.detail);
    }
    refused
}

impl Api {
    /// Completes and checks the job of a verified user. Returns the notes for the user.
    pub(super) async fn admit(
        &self,
        caller: &Caller,
        request: &SubmitRequest,
        spec: &mut JobSpec,
        input: &Input,
    ) -> Result<Vec<String>, Status> {
        let shared = &self.shared;
        let site = shared.current_site().await;
        let mut groups = Vec::new();
        if site.needs_groups || shared.hook.is_set() || !spec.reservation.is_empty() {
            groups = groups_of(caller, &spec.user).await?;
        }
        spec.requested_size = None;
        spec.partition_time_limits_ms.clear();
        mete_jobs::amounts::remove_defaults(spec);
        let (dry_run, priority) = (request.dry_run, spec.priority);
        let (mut notes, mut parts) = (Vec::new(), components::split(std::mem::take(spec)));
        for part in &mut parts {
            // Before the hook, whose rules about a model must hold for each of its names.
            if let Some(request) = &mut part.slurm {
                Box::pin(self.resolve_gpu_types(request, &mut part.constraints)).await?;
            }
            let reviewed = shared.hook.review(Event::Submit { dry_run }, &groups, part);
            notes.extend(Box::pin(reviewed).await.map_err(by_hook)?);
            notes.extend(Box::pin(shared.assign_role(&site.policy, &groups, part)).await?);
        }
        *spec = components::join(parts)?;
        // An open cluster has no operators.
        spec.decisions = spec.decisions.filter(|_| caller.rights().is_some());
        spec.cluster_decisions = spec.decisions;
        notes.extend(mail::admit(spec));
        shared.settings.slurm.stamp(spec);
        shared.read(|queue| queue.join_session(spec, input))?;
        shared.read(|queue| shared.access(caller, queue).submit(spec, priority))?;
        // The policy copies the spec several times, and does not look at this.
        let environment = std::mem::take(&mut spec.environment);
        notes.extend(Box::pin(self.apply_policy(&site, &groups, &request.key, spec)).await?);
        spec.environment = environment;
        // A session's tasks make no claim.
        if spec.in_session.is_empty() {
            check_launch(spec)?;
            Box::pin(shared.check_booked_nodes(spec)).await?;
            notes.extend(shared.maintenance_note(spec));
            notes.extend(Box::pin(super::budgets::notes(shared, &site.policy, spec)).await?);
        }
        refuse_system_account(caller, shared.roles.profile.get(), &spec.user).await?;
        shared.subscribe(&spec.role).await?;
        Ok(notes)
    }

    pub(super) async fn resolve_gpu_types(
        &self,
        request: &mut SlurmRequest,
        constraints: &mut Option<Constraints>,
    ) -> Result<(), Refused> {
        if !gpu_types::has_type(request, constraints.as_ref()) {
            return Ok(());
        }
        let (inventory, aliases) = (
            &self.shared.inventory,
            &self.shared.settings.slurm.gpu_types,
        );
        if let Some(nodes) = inventory.recent() {
            gpu_types::resolve(request, constraints, aliases, &nodes);
            if gpu_types::unknown(request, &nodes).is_none() {
                return Ok(());
            }
        }
        gpu_types::resolve(request, constraints, aliases, &inventory.refresh().await?);
        Ok(())
    }

    /// A recent list of the nodes serves to accept a job, but a refusal uses a new one.
    async fn apply_policy(
        &self,
        site: &Site,
        groups: &[String],
        key: &str,
        spec: &mut JobSpec,
    ) -> Result<Vec<String>, Refused> {
        let admit = |nodes: &[_], spec: &mut JobSpec| {
            let admission = Admission {
                policy: &site.policy,
                groups,
                nodes,
                waived: Waived::default(),
                check_queued: &|rules, spec, elements| {
                    self.shared
                        .read(|queue| match queue.by_key(&spec.user, key) {
                            Some(_) => Ok(()),
                            None => queue.policy.check_queued(rules, spec, elements),
                        })
                },
            };
            admission.admit(spec)
        };
        if spec.slurm.is_none() && !site.needs_nodes {
            return admit(&[], spec);
        }
        let waits = spec.slurm.as_ref().is_some_and(|it| it.wait_for_nodes);
        let recent = self.shared.inventory.recent();
        if let Some(nodes) = recent.filter(|it| !it.is_empty() && !waits) {
            let named = spec.partition.split(',').count();
            let mut admitted = spec.clone();
            if let Ok(notes) = admit(&nodes, &mut admitted)
                && admitted.partition.split(',').count() == named
            {
                *spec = admitted;
                return Ok(notes);
            }
        }
        admit(&self.shared.inventory.refresh().await?, spec)
    }

    /// Gathers what the queue needs if the change may admit jobs again.
    pub(super) async fn requester(
        &self,
        caller: &Caller,
        jobs: &[String],
        what: &Alteration,
    ) -> Result<Requester, Refused> {
        let mut requester = Requester {
            caller: caller.clone(),
            ..Requester::default()
        };
        if matches!(
            what,
            Alteration::Cancel | Alteration::Suspend(_) | Alteration::Saved
        ) {
            return Ok(requester);
        }
        let site = self.shared.current_site().await;
        let may_admit = match what {
            Alteration::Change(it) if is_move(it) => true,
            Alteration::Change(it) => it.held == Some(false) && !site.policy.is_empty(),
            Alteration::Requeue | Alteration::RequeueHeld => !site.policy.is_empty(),
            Alteration::Cancel | Alteration::Suspend(_) | Alteration::Saved => false,
        };
        if !may_admit {
            return Ok(requester);
        }
        let (mut owners, mut needs_nodes) = (BTreeSet::new(), site.needs_nodes);
        self.shared.read(|queue| {
            let table = queue.table();
            for job in jobs
                .iter()
                .filter_map(|it| table.named(table.split(it).0).ok())
            {
                owners.extend(site.needs_groups.then(|| job.spec.user.clone()));
                needs_nodes |= job.spec.slurm.is_some();
            }
        });
        for owner in owners {
            let groups = groups_of(caller, &owner).await?;
            requester.groups.insert(owner, groups);
        }
        if needs_nodes {
            requester.nodes = self.shared.inventory.refresh().await?;
        }
        if let Alteration::Change(changes) = what
            && (changes.account.is_some()
                || (!changes.partition().is_empty() && !site.policy.has(ScopeKind::Partition)))
        {
            for job in jobs {
                let role = Box::pin(self.role_in(caller, &site, job, changes));
                requester.roles.extend(role.await);
            }
        }
        Ok(requester)
    }

    /// A Slurm job's number, with its partition and role after a move to another account, or to a
    /// partition that stands for a role.
    async fn role_in(
        &self,
        caller: &Caller,
        site: &Site,
        job: &str,
        changes: &Changes,
    ) -> Option<(u64, Result<(String, String), Refused>)> {
        let (number, mut spec) = self.shared.read(|queue| {
            let job = queue.table().named(job).ok()?;
            let is_sbatch = !job.spec.slurm.as_ref()?.wait_for_nodes;
            is_sbatch.then(|| (job.number, job.spec.clone()))
        })?;
        spec.role.clear();
        set_names(&mut spec, changes.partition.as_deref(), None);
        if let Some(account) = &changes.account {
            spec.slurm.as_mut()?.account.clone_from(account);
        }
        let assigned = async {
            self.shared.roles.assign(&site.policy, &mut spec).await?;
            let rank = if spec.priority > 0 {
                Rank::Operator
            } else {
                Rank::User
            };
            let allowed = caller.require(rank, &spec.role, "move a job");
            allowed.map_err(|it| Refused::new(Code::Denied, it.message()))?;
            self.shared.subscribe(&spec.role).await
        };
        let assigned = assigned.await;
        Some((number, assigned.map(|()| (spec.partition, spec.role))))
    }

    /// Lets the hook refuse a user's change to a job.
    pub(super) async fn review_change(
        &self,
        caller: &Caller,
        job: &str,
        what: &Alteration,
    ) -> Result<(), Refused> {
        let Alteration::Change(changes) = what else {
            return Ok(());
        };
        if !self.shared.hook.is_set() {
            return Ok(());
        }
        let spec = self.shared.read(|queue| {
            self.shared.access(caller, queue).alter(job, what)?;
            Ok::<_, Refused>(spec_for_hook(queue.table(), caller, job, changes))
        });
        let Some(mut spec) = spec? else {
            return Ok(());
        };
        let groups = groups_of(caller, &spec.user).await?;
        if is_resize(changes) {
            let reviewed = Box::pin(self.shared.hook.review_resize(&groups, &spec, changes));
            reviewed.await.map_err(by_hook)?;
        }
        let reviewed = Box::pin(self.shared.hook.review(Event::Change, &groups, &mut spec));
        reviewed.await.map(drop).map_err(by_hook)
    }
}
