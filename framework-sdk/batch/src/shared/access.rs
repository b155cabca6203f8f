//! Checks a caller's permission for a job. In an open cluster, every check passes.

use mete_client::Caller;
use mete_client::security::local::is_system_user;
use mete_client::security::rights::RightsExt as _;
use mete_client::security::wire::{Profile, Rank};
use mete_proto::batch::v1::{Changes, JobSpec};
use mete_sdk::Code;
use mete_sdk::model::text::is_printable;
use tonic::Status;
use tonic_types::{ErrorDetails, StatusExt as _};

use crate::job::{Job, Ownership};
use crate::queue::{Alteration, Queue};
use crate::refused::Refused;

/// The masters' limit for a task's user name.
const MAX_USER_BYTES: usize = 128;

/// The inputs of one request's permission checks.
pub(crate) struct Access<'a> {
    pub caller: &'a Caller,
    /// The framework's enrolment profile. Without it, no job may be submitted or confirmed.
    pub profile: Option<&'a Profile>,
    pub queue: &'a Queue,
}

fn denied(status: Status) -> Refused {
    Refused::new(Code::Denied, status.message())
}

/// Marks a denial as one of the job's role, for which Slurm's commands have their own words.
fn blame_account(status: Status) -> Status {
    let mut facts = status
        .get_details_error_info()
        .map(|it| it.metadata)
        .unwrap_or_default();
    facts.insert("rule".to_owned(), "account".to_owned());
    let details = ErrorDetails::with_error_info(Code::Denied.as_str(), "mete", facts);
    Status::with_error_details(status.code(), status.message(), details)
}

impl Access<'_> {
    /// Checks a spec whose user, role and session have been filled in. `asked` is the priority that
    /// the user gave it, which the submit hook may have raised.
    pub(crate) fn submit(&self, spec: &JobSpec, asked: i32) -> Result<(), Status> {
        const ACTION: &str = "submit a job";
        if self.caller.rights().is_none() {
            return Ok(());
        }
        self.run_as(spec, &spec.user, ACTION)?;
        if !spec.in_session.is_empty() {
            let session = self.queue.find(&spec.in_session)?;
            let name = &session.name;
            if session.spec.user != spec.user {
                let why = format!("session {name} belongs to another user");
                return Err(self.caller.deny(ACTION, &why));
            }
            if session.ownership != Ownership::Verified {
                let why = format!("confirm its session first: mete batch release {name}");
                return Err(self.caller.deny(ACTION, &why));
            }
        }
        self.priority(spec, asked.min(spec.priority))
    }

    /// Checks a change to the job that [`Queue::alter`] resolves `selector` to.
    pub(crate) fn alter(&self, selector: &str, alteration: &Alteration) -> Result<(), Refused> {
        if self.caller.rights().is_none() {
            return Ok(());
        }
        let jobs = self.queue.table();
        // To a change, `41_7` is a job's name and never an element.
        let is_whole = matches!(alteration, Alteration::Change(_)) && !selector.contains('/');
        let name = if is_whole {
            selector
        } else {
            jobs.split(selector).0
        };
        let job = jobs.named(name)?;
        let checked = match alteration {
            Alteration::Cancel => self.manage(job, "cancel"),
            Alteration::Saved => self.manage(job, "record a checkpoint of"),
            Alteration::Suspend(_) => self.manage(job, "suspend or resume"),
            Alteration::Requeue | Alteration::RequeueHeld => {
                self.manage(job, "requeue").and_then(|()| {
                    self.caller
                        .require(Rank::User, &job.spec.role, "requeue a job")
                })
            }
            Alteration::Change(changes) => self.change(job, changes),
        };
        checked.map_err(denied)
    }

    /// Checks a signal to a job or to some of its elements.
    pub(crate) fn signal(&self, selector: &str) -> Result<(), Refused> {
        let jobs = self.queue.table();
        let job = jobs.named(jobs.split(selector).0)?;
        self.manage(job, "signal").map_err(denied)
    }

    /// Requires the job's owner or an operator of its role.
    fn manage(&self, job: &Job, verb: &str) -> Result<(), Status> {
        let role = &job.spec.role;
        let other = self
            .caller
            .rights()
            .filter(|_| !self.caller.acts_for(&job.spec.user));
        let Some(rights) = other.filter(|it| !it.holds(Rank::Operator, role)) else {
            return Ok(());
        };
        let action = format!("{verb} {}, which is another user's job", job.name);
        Err(self
            .caller
            .deny(&action, &rights.lacks(Rank::Operator, role)))
    }

    fn change(&self, job: &Job, changes: &Changes) -> Result<(), Status> {
        let spec = &job.spec;
        if changes.owner.is_some() {
            self.caller.require(Rank::Admin, "", "set a job's owner")?;
        }
        if job.is_confirmed_by(changes) {
            let action = format!("confirm {}", job.name);
            require_owner(self.caller, job, "confirm")?;
            self.run_as(spec, changes.owner.as_ref().unwrap_or(&spec.user), &action)?;
        }
        // Through `%x`, the name selects a file that is written as the job's owner.
        if changes.full_name.is_some() {
            require_owner(self.caller, job, "rename")?;
        }
        if changes.mail.is_some() {
            require_owner(self.caller, job, "change the mail of")?;
        }
        self.manage(job, "change")?;
        let raised = changes.priority.filter(|it| *it > spec.priority);
        self.priority(spec, raised.unwrap_or(0))
    }

    /// Priority orders the jobs of all users in a role, except among the tasks of one session.
    fn priority(&self, spec: &JobSpec, priority: i32) -> Result<(), Status> {
        if priority <= 0 || (!spec.in_session.is_empty() && spec.reuse == 0) {
            return Ok(());
        }
        self.caller
            .require(Rank::Operator, &spec.role, "set a priority above 0")
    }

    /// Checks that the caller may use the job's role, and that the framework may run it as `user`.
    fn run_as(&self, spec: &JobSpec, user: &str, action: &str) -> Result<(), Status> {
        self.caller
            .require(Rank::User, &spec.role, action)
            .map_err(blame_account)?;
        let is_privileged = self.profile.is_some_and(|it| it.privileged);
        let mut listed = self.profile.into_iter().flat_map(|it| &it.run_as);
        let why = if matches!(user, "" | "root") || !is_printable(user, MAX_USER_BYTES) {
            "a job runs as its owner, who must be an ordinary user and not root; submit from such \
             an account, or release an older job with --owner NAME"
        } else if is_privileged && spec.containers.is_some() {
            // Agents would give the user's containers whatever privileges they ask for.
            "a privileged batch framework runs no containers; an admin can enrol it again without \
             privileges"
        } else if is_privileged || listed.any(|it| it == "*" || it == user) {
            return Ok(());
        } else {
            "the job's owner is not in the batch framework's run-as list; an admin can enrol the \
             framework again with a longer list"
        };
        Err(self.caller.deny(action, why))
    }
}

/// Refuses a system account that the run-as list does not name. Agents refuse its tasks too, but
/// only after the job has preempted others. An account that this host does not know passes.
pub(crate) async fn refuse_system_account(
    caller: &Caller,
    profile: Option<&Profile>,
    user: &str,
) -> Result<(), Status> {
    let user = user.to_owned();
    if caller.rights().is_none()
        || profile.is_some_and(|it| it.privileged || it.run_as.contains(&user))
    {
        return Ok(());
    }
    let lookup = move || uzers::get_user_by_name(&user).is_some_and(|it| is_system_user(it.uid()));
    if tokio::task::spawn_blocking(lookup).await.unwrap_or(false) {
        let why = "its owner is a system account; an admin must name it in the batch framework's \
                   run-as list";
        return Err(caller.deny("submit a job", why));
    }
    Ok(())
}

/// Requires the job's owner or an admin.
pub(crate) fn require_owner(caller: &Caller, job: &Job, verb: &str) -> Result<(), Status> {
    if caller.acts_for(&job.spec.user) {
        return Ok(());
    }
    let action = format!("{verb} {}", job.name);
    Err(caller.deny(&action, "only the job's owner or an admin may"))
}
