//! Prepares submissions and changes for the event loop: runs the submit hook, and gathers what the
//! site policy is decided on.

use std::collections::BTreeSet;

use mete_client::Caller;
use mete_client::security::local;
use mete_proto::batch::v1::{JobSpec, SubmitRequest};
use mete_sdk::Code;
use mete_sdk::model::policy::Scope;
use tonic::Status;

use super::Api;
use crate::access::refuse_system_account;
use crate::admission::{Admission, Waived};
use crate::hook::Event;
use crate::input::Input;
use crate::queue::check_launch;
use crate::queue::{Alteration, Requester};
use crate::refused::Refused;
use crate::site::Site;

/// A user's Unix groups: those that the masters have verified, or else this host's.
async fn groups_of(caller: &Caller, user: &str) -> Vec<String> {
    if let Some(rights) = caller.rights().filter(|it| it.user == user) {
        return rights.groups.clone();
    }
    let user = user.to_owned();
    let lookup = move || local::account(uzers::get_user_by_name(&user)?.uid()).ok();
    let account = tokio::task::spawn_blocking(lookup).await.ok().flatten();
    account.map(|it| it.groups).unwrap_or_default()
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
        if site.needs_groups || shared.hook.is_set() {
            groups = groups_of(caller, &spec.user).await;
        }
        spec.requested_size = None;
        let (dry_run, priority) = (request.dry_run, spec.priority);
        let reviewed = shared.hook.review(Event::Submit { dry_run }, &groups, spec);
        let mut notes = Box::pin(reviewed).await.map_err(by_hook)?;
        // An open cluster has no operators.
        spec.decisions = spec.decisions.filter(|_| caller.rights().is_some());
        Box::pin(shared.roles.assign(&site.policy, spec)).await?;
        shared.read(|queue| queue.join_session(spec, input))?;
        shared.read(|queue| shared.access(caller, queue).submit(spec, priority))?;
        // The policy copies the spec several times, and does not look at this.
        let environment = std::mem::take(&mut spec.environment);
        notes.extend(Box::pin(self.apply_policy(&site, &groups, &request.key, spec)).await?);
        spec.environment = environment;
        // A session's tasks make no claim.
        if spec.in_session.is_empty() {
            check_launch(spec)?;
        }
        refuse_system_account(caller, shared.roles.profile.get(), &spec.user).await?;
        shared.subscribe(&spec.role).await?;
        Ok(notes)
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
                            None => queue.check_queued(rules, spec, elements),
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
        if *what == Alteration::Cancel {
            return Ok(requester);
        }
        let site = self.shared.current_site().await;
        let may_admit = match what {
            Alteration::Change(it) if it.partition.is_some() || it.qos.is_some() => true,
            Alteration::Change(it) => it.held == Some(false) && !site.policy.is_empty(),
            Alteration::Cancel | Alteration::Requeue => !site.policy.is_empty(),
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
            let groups = groups_of(caller, &owner).await;
            requester.groups.insert(owner, groups);
        }
        if needs_nodes {
            requester.nodes = self.shared.inventory.refresh().await?;
        }
        Ok(requester)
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
            Ok::<_, Refused>(queue.spec_for_hook(caller, job, changes))
        });
        let Some(mut spec) = spec? else {
            return Ok(());
        };
        let groups = groups_of(caller, &spec.user).await;
        let reviewed = Box::pin(self.shared.hook.review(Event::Change, &groups, &mut spec));
        reviewed.await.map(drop).map_err(by_hook)
    }
}
