//! Jobs and the calendar: admits a job to the booking that it names, and keeps planned layouts off
//! the nodes that the masters will not offer.

use mete_client::calendar::nodes_text;
use mete_proto::batch::v1::JobSpec;
use mete_sdk::model::calendar::{Entry, Running, Work};
use mete_sdk::model::policy::{Policy, Scope};
use mete_sdk::model::{JobTerms, RolePath, Span, Timestamp};

use crate::allocation::bounds::NoLayout;
use crate::allocation::inventory::Node;
use crate::allocation::layout::{Basis, Layout};
use crate::job::Job;
use crate::job::partitions::{Target, time_limit_in};
use crate::launch::alternatives;
use crate::queue::check_job;
use crate::refused::Refused;
use crate::shared::Shared;

/// What the calendar needs to know of a job.
fn terms_of(spec: &JobSpec) -> JobTerms {
    let mut terms = JobTerms::default();
    (terms.user, terms.reservation) = (spec.user.clone(), spec.reservation.clone());
    terms.reservation_group.clone_from(&spec.reservation_group);
    terms
}

impl Shared {
    /// Refuses a job that fits the cluster, but not the nodes of its booking.
    pub(crate) async fn check_booked_nodes(&self, spec: &JobSpec) -> Result<(), Refused> {
        let calendar = self.inventory.calendar();
        let Some(entry) = calendar
            .iter()
            .find(|it| it.name == spec.reservation && it.has_nodes())
        else {
            return Ok(());
        };
        let all: Vec<Node> = self
            .inventory
            .refresh()
            .await?
            .iter()
            .map(|it| Node {
                is_ready: true,
                ..it.clone()
            })
            .collect();
        let booked: Vec<Node> = all
            .iter()
            .filter(|it| entry.covers(&it.name))
            .cloned()
            .collect();
        let mut job = check_job(spec.clone(), String::new(), u64::MAX, Timestamp(0))?;
        self.read(|queue| job.admit_under(queue.policy.current()));
        if alternatives::exist(&job, &booked, &job.attempts.avoided)
            || !alternatives::exist(&job, &all, &job.attempts.avoided)
        {
            return Ok(());
        }
        let detail = format!(
            "the job does not fit {}, which has only {}",
            entry.title(),
            nodes_text(entry)
        );
        Err(Refused::policy(
            &Scope::CLUSTER,
            "reservation_nodes",
            detail,
        ))
    }

    /// Tells a job without a time limit of the first window that would end it.
    pub(crate) fn maintenance_note(&self, spec: &JobSpec) -> Option<String> {
        let role = RolePath::new(&spec.role)
            .ok()
            .filter(|_| spec.time_limit_ms == 0)?;
        let (calendar, terms, now) = (self.inventory.calendar(), terms_of(spec), self.now());
        let work = Work {
            role: &role,
            job: Some(&terms),
            length: None,
            is_preemptible: true,
            is_owned: false,
        };
        let evicting = calendar.iter().filter(|it| {
            it.role.is_none() && it.running != Running::Keep && !it.is_for(&role, Some(&terms))
        });
        // The job waits for the end of a window that is near.
        let windows = evicting.filter_map(|entry| {
            let from = entry.excludes(&work, now).map_or(now, |it| it.end);
            Some((entry.schedule.next(from)?.start, entry))
        });
        let (start, entry) = windows.min_by_key(|it| it.0)?;
        Some(format!(
            "the job has no time limit, so it may start before {}, which at {} ends what runs on {}; with a limit, it starts only if it can finish",
            entry.title(),
            entry.schedule.zone.format(start),
            nodes_text(entry)
        ))
    }

    /// Gives a job its role. That is its booking's holder if the default is not admitted.
    /// `groups` are the user's. Returns a note for the user.
    pub(crate) async fn assign_role(
        &self,
        policy: &Policy,
        groups: &[String],
        spec: &mut JobSpec,
    ) -> Result<Option<String>, Refused> {
        let is_default = spec.role.is_empty() && spec.slurm.iter().all(|it| it.account.is_empty());
        self.roles.assign(policy, spec).await?;
        spec.reservation_group.clear();
        if spec.reservation.is_empty() {
            return Ok(None);
        }
        let calendar = self.inventory.refresh_calendar().await?;
        let found = calendar.iter().find(|it| it.name == spec.reservation);
        let Some(entry) = found else {
            let detail = format!(
                "there is no booking '{:.80}', or it has ended",
                spec.reservation
            );
            return Err(Refused::policy(&Scope::CLUSTER, "reservation", detail));
        };
        spec.reservation_group = entry.group_among(groups);
        let admits = |spec: &JobSpec| {
            RolePath::new(&spec.role).is_ok_and(|role| entry.admits(&role, Some(&terms_of(spec))))
        };
        if is_default
            && !admits(spec)
            && let Some(holder) = &entry.role
        {
            spec.role = holder.to_string();
            self.roles.assign(policy, spec).await?;
        }
        if !admits(spec) {
            let detail = format!(
                "{} is not for user {} in role {}",
                entry.title(),
                spec.user,
                spec.role
            );
            return Err(Refused::policy(
                &Scope::CLUSTER,
                "reservation_access",
                detail,
            ));
        }
        let now = self.now();
        let outlasted = entry
            .schedule
            .next(now)
            .filter(|it| it.start.max(now).after(Span(spec.time_limit_ms)) > it.end);
        Ok(outlasted.map(|it| {
            let end = entry.schedule.zone.format(it.end);
            format!(
                "{} ends at {end}, before the time limit; the job may be preempted from then on",
                entry.title()
            )
        }))
    }
}

/// Plans a layout on the first of `bases` that has one, preferably on nodes that the calendar leaves open.
pub(crate) fn plan(
    job: &Job,
    target: &Target,
    nodes: &[Node],
    bases: &[Basis; 3],
    (calendar, now): (&[Entry], Timestamp),
) -> Result<Layout, NoLayout> {
    let anywhere = || alternatives::plan(job, target, nodes, &job.attempts.avoided, bases);
    let Some(role) = job
        .role
        .as_ref()
        .filter(|_| calendar.iter().any(Entry::has_nodes))
    else {
        return anywhere();
    };
    let terms = terms_of(&job.spec);
    let own = calendar
        .iter()
        .find(|it| it.name == terms.reservation && it.has_nodes() && it.admits(role, Some(&terms)));
    let closed = |is_preemptible| {
        let length = [
            job.spec.time_min_ms,
            time_limit_in(&job.spec, &target.partition),
        ]
        .into_iter()
        .find(|it| *it > 0)
        .map(Span);
        let work = Work {
            role,
            job: Some(&terms),
            length,
            is_preemptible,
            is_owned: false,
        };
        calendar
            .iter()
            .filter(|it| it.excludes(&work, now).is_some())
            .collect()
    };
    let without = |closed: Vec<&Entry>, bases: &[Basis]| {
        let is_closed = |name: &&String| {
            closed.iter().any(|it| it.covers(name)) || own.is_some_and(|it| !it.covers(name))
        };
        let excluded = nodes
            .iter()
            .map(|it| &it.name)
            .filter(is_closed)
            .chain(&job.attempts.avoided);
        alternatives::plan(job, target, nodes, &excluded.cloned().collect(), bases)
    };
    // Only the masters know whether the job may borrow booked nodes, so it tries the others first.
    without(closed(false), &bases[..1])
        .or_else(|_| without(closed(!job.spec.no_reclaim), &bases[..2]))
        .or_else(|_| without(Vec::new(), bases))
        .or_else(|_| anywhere())
}
