//! The queue's part in the site policy: follows its changes, and admits a job again when it moves
//! to another partition or QOS, is released, or is requeued.

use std::collections::BTreeMap;
use std::sync::Arc;

use mete_client::Caller;
use mete_proto::batch::v1::{Changes, JobSpec};
use mete_sdk::Code;
use mete_sdk::model::policy::{JobRules, Key, Policy, Scope, ScopeKind, Violation};

use super::alter::{is_move, is_resize};
use super::check_launch;
use super::decisions::is_cluster_operator;
use super::{Queue, queued};
use crate::admission::{Admission, Waived, Waiver, set_names};
use crate::allocation::inventory::Nodes;
use crate::job::table::JobTable;
use crate::job::{Blocked, Job};
use crate::refused::Refused;
use crate::sessions::reuse;

/// Who asks for a change, and what is needed to admit the jobs again.
#[derive(Clone, Debug, Default)]
pub(crate) struct Requester {
    pub caller: Caller,
    /// The Unix groups of the jobs' owners.
    pub groups: BTreeMap<String, Vec<String>>,
    pub nodes: Nodes,
    /// The partition and role of each job that moves to an account, or to a partition that stands for a role.
    pub roles: BTreeMap<u64, Result<(String, String), Refused>>,
}

/// Why the policy no longer lets a job start.
pub(super) fn blocked(job: &Job) -> Option<Blocked> {
    removed_user(job).or_else(|| removed_table(job))
}

/// Holds the job of a user whom its role has stopped to admit, unless an operator has put it there.
/// A role that is open to a group may still admit the user.
fn removed_user(job: &Job) -> Option<Blocked> {
    let decided = job.spec.decisions.unwrap_or_default();
    if !job.admitted.policy || decided.partition || decided.qos {
        return None;
    }
    let rule = job.rules("")?.check_lists(&[]).err()?;
    let detail = format!("the job is held, because {rule}");
    matches!(rule.key, Key::AllowUsers | Key::DenyUsers).then(|| Blocked::new(Code::Policy, detail))
}

fn removed_table(job: &Job) -> Option<Blocked> {
    if job.is_in_session() && job.spec.reuse == 0 {
        return None;
    }
    let scope = job.removed_table()?;
    let flag = if scope.kind == ScopeKind::Qos {
        "qos"
    } else {
        "partition"
    };
    let detail = format!(
        "{} was removed from the site policy; choose another with mete batch set {} --{flag} NAME",
        scope.describe(),
        job.name
    );
    Some(Blocked::new(Code::Policy, detail))
}

/// Checks that a change of partition, QOS or request would have an effect.
fn check_movable(job: &Job, changes: &Changes, has_role: bool) -> Result<(), Refused> {
    let name = &job.name;
    if job.is_heterogeneous() {
        let detail =
            format!("{name} is heterogeneous, so its partitions, QOS and resources are fixed");
        return Err(Refused::new(Code::Unsupported, detail));
    }
    if is_resize(changes) && job.spec.slurm.is_none() {
        let detail = "only the resources of a Slurm job can change";
        return Err(Refused::field("changes", detail));
    }
    if changes.account.is_some()
        && (!has_role || changes.account().is_empty() || !job.spec.reservation.is_empty())
    {
        let detail = "needs a name, and a job of sbatch, srun or salloc that names no reservation";
        return Err(Refused::field("changes.account", detail));
    }
    if (is_resize(changes) || has_role) && job.counts().running > 0 {
        let detail = format!("{name} has started, so its role and resources cannot change");
        return Err(Refused::new(Code::NotReady, detail));
    }
    if job.spawns() || (job.is_in_session() && job.spec.reuse == 0) {
        let detail = format!("{name} has the partition and QOS of the job that it belongs to");
        return Err(Refused::field("changes.partition", detail));
    }
    if job.counts().pending == 0 || (job.spec.gang && job.counts().running > 0) {
        let detail = format!("{name} has started, so its partition and QOS cannot change");
        return Err(Refused::new(Code::NotReady, detail));
    }
    let partition = changes.partition.as_ref().filter(|it| !it.is_empty());
    if let Some(partition) =
        partition.filter(|_| !has_role && !job.policy.has(ScopeKind::Partition))
    {
        let detail = "the site policy has no partitions, and a job's role cannot change";
        let scope = Scope::new(ScopeKind::Partition, partition);
        return Err(Refused::policy(&scope, "partition", detail));
    }
    Ok(())
}

/// Running elements count under their QOS and are bound by it, and a job has only one. A job
/// without a QOS may also get a default.
fn check_qos_kept(job: &Job, spec: &JobSpec) -> Result<(), Refused> {
    if spec.qos == job.spec.qos || job.counts().running == 0 {
        return Ok(());
    }
    let detail = format!(
        "the QOS of {} cannot change to '{}' while any of its elements runs",
        job.name, spec.qos
    );
    Err(Refused::new(Code::NotReady, detail))
}

/// What the caller may waive. If the job `stays` as it is, so do the exceptions made for it.
fn waived<'a>(caller: &'a Caller, job: &Job, stays: bool) -> Waived<'a> {
    let decided = job.spec.decisions.filter(|_| stays).unwrap_or_default();
    let waiver = |is_decided| {
        if is_decided {
            Waiver::Granted
        } else {
            Waiver::of(caller)
        }
    };
    Waived {
        access: waiver(decided.partition || decided.qos),
        max_time: waiver(decided.time_limit),
    }
}

/// The site policy in force, and the counts for its `queued` caps.
#[derive(Debug, Default)]
pub(crate) struct SitePolicy {
    current: Arc<Policy>,
    pub(super) queued: queued::Queued,
}

impl SitePolicy {
    pub(crate) fn current(&self) -> &Arc<Policy> {
        &self.current
    }

    /// Checks the `queued` caps for a new job. Its submission checks them again.
    pub(crate) fn check_queued(
        &self,
        rules: &JobRules<'_>,
        spec: &JobSpec,
        elements: u64,
    ) -> Result<(), Violation> {
        self.queued.check(rules, spec, elements, None)
    }

    /// Admits the changed `spec` of a job that moves, or that is released by anybody but an
    /// operator of the whole cluster. Returns whether it did.
    pub(super) fn admit_changed(
        &self,
        jobs: &JobTable,
        job: &Job,
        spec: &mut JobSpec,
        changes: &Changes,
        requester: &Requester,
    ) -> Result<bool, Refused> {
        let is_held = job.spec.conditions.as_ref().is_some_and(|it| it.held);
        let is_held = is_held || !job.holds.is_empty();
        let is_release = is_held && changes.held == Some(false) && !job.spawns();
        if is_move(changes) {
            let role = requester.roles.get(&job.number);
            check_movable(job, changes, role.is_some())?;
            if let Some((partition, role)) = role.cloned().transpose()? {
                set_names(spec, Some(&partition), None);
                spec.role = role;
            }
        } else if !is_release || !self.binds(&requester.caller) {
            return Ok(false);
        }
        let waived = waived(&requester.caller, job, !is_move(changes));
        self.readmit(jobs, job, spec, queued::live(job), requester, waived)?;
        check_qos_kept(job, spec)?;
        Ok(true)
    }

    /// Whether the caller's releases and requeues are admitted again.
    fn binds(&self, caller: &Caller) -> bool {
        !self.current.is_empty() && !is_cluster_operator(caller)
    }

    /// Admits `spec` in place of the job's, with so many elements that have not ended. A job that
    /// uses `--reuse` comes back with the shape of its elements.
    fn readmit(
        &self,
        jobs: &JobTable,
        job: &Job,
        spec: &mut JobSpec,
        elements: u64,
        requester: &Requester,
        waived: Waived<'_>,
    ) -> Result<(), Refused> {
        // A name that was only recorded gives way to the default.
        let is_obsolete = |kind, new: &str, old: &str, is_admitted: bool| {
            let is_unknown = self.current.has(kind) && self.current.get(kind, old).is_none();
            (new == old && !is_admitted && is_unknown).then_some("")
        };
        let (old, admitted) = (&job.spec, job.admitted);
        let partition = is_obsolete(
            ScopeKind::Partition,
            &spec.partition,
            &old.partition,
            admitted.partitions,
        );
        let qos = is_obsolete(ScopeKind::Qos, &spec.qos, &old.qos, admitted.qos);
        set_names(spec, partition, qos);
        if spec.reuse > 0 {
            spec.shape = reuse::element_shape(&jobs.named(&spec.in_session)?.spec);
            spec.in_session.clear();
        }
        if let Some(size) = spec.requested_size.take() {
            (spec.shape, spec.constraints) = (size.shape, size.constraints);
            spec.default_cpus = size.default_cpus;
        }
        let admission = Admission {
            policy: &self.current,
            groups: requester.groups.get(&spec.user).map_or(&[], Vec::as_slice),
            nodes: &requester.nodes,
            waived,
            check_queued: &|rules, spec, _| {
                self.queued.check(rules, spec, elements, Some(job.number))
            },
        };
        admission.admit(spec)?;
        if spec.in_session.is_empty() {
            check_launch(spec)?;
        }
        spec.in_session.clone_from(&old.in_session);
        Ok(())
    }

    /// Checks that so many ended elements may wait again. A job that has ended as a whole is
    /// admitted like a new one, and its new spec is returned.
    pub(super) fn admit_requeued(
        &self,
        jobs: &JobTable,
        job: &Job,
        ended: u64,
        requester: &Requester,
    ) -> Result<Option<JobSpec>, Refused> {
        let elements = queued::live(job) + ended;
        if !self.binds(&requester.caller) {
            self.queued.check_job(job, elements)?;
            return Ok(None);
        }
        let (mut spec, waived) = (
            job.spec.clone(),
            waived(&requester.caller, job, !job.is_over()),
        );
        self.readmit(jobs, job, &mut spec, elements, requester, waived)?;
        Ok(job.is_over().then_some(spec))
    }
}

impl Queue {
    /// Applies a new policy to all jobs, and has their claims sent again.
    pub(crate) fn set_policy(&mut self, policy: Arc<Policy>) {
        let cluster = policy.tables.get(&Scope::CLUSTER);
        if let Some(first) = cluster.and_then(|it| it.number(Key::FirstJobId)) {
            self.number_after(u64::try_from(first - 1).unwrap_or(0));
        }
        for job in self.jobs.values_mut() {
            job.policy = Arc::clone(&policy);
            if !job.is_over() {
                self.policy.queued.reset(job);
                self.conditions.add(job);
                self.outbox.spec_changed(job);
            }
        }
        self.policy.current = policy;
    }

    /// Records the prices of a policy that may have changed, in the jobs that have had attempts.
    pub(crate) fn record_prices(&mut self, now: mete_sdk::model::Timestamp) {
        let jobs = self.jobs.values_mut();
        for job in jobs.filter(|it| it.started.is_some() && !it.is_over()) {
            if job.record_prices(now) {
                self.dirty.mark_job(job.number);
            }
        }
    }

    /// Moves the executors of a `--reuse` job along with it. They take over its shape.
    pub(super) fn move_executors(&mut self, number: u64) -> Option<()> {
        let job = self.jobs.get_mut(&number).filter(|it| it.spec.reuse > 0)?;
        let (moved, admitted) = (reuse::session_spec(job), job.admitted);
        job.spec.shape = None;
        let session = self.jobs.session_of(number)?;
        let session = self.jobs.get_mut(&session)?;
        set_names(&mut session.spec, Some(&moved.partition), Some(&moved.qos));
        (session.spec.shape, session.spec.constraints) = (moved.shape, moved.constraints);
        session.admitted = admitted;
        self.conditions.add(session);
        self.outbox.spec_changed(session);
        self.dirty.mark_job(session.number);
        // Elements that have not started must not run in the old partition.
        let running: Vec<_> = session.running().collect();
        self.sessions.drain_executors(&self.jobs, &running);
        Some(())
    }
}
