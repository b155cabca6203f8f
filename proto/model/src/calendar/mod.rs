//! The calendar: bookings, which give a role more for a time, and maintenance windows.
//!
//! An entry without a holder, which is maintenance or a *shared* booking, takes its nodes from all
//! roles. Only its *guests* run there: the jobs of the users, groups and roles that it names.

mod schedule;
mod validate;
mod zone;

use std::collections::{BTreeMap, BTreeSet};

pub use self::schedule::{DAYS, NAMED_DAYS, NEVER, Repeat, Schedule, Window, weekday};
pub(crate) use self::zone::date;
pub use self::zone::{Zone, time_of_day};
use crate::quota::Amounts;
use crate::{Code, JobTerms, RolePath, Span, Timestamp};

/// The prefixes of the labels by which the allocator knows the nodes of an entry, and the reason of
/// a claim that such a label keeps waiting.
pub const LABELS: [(&str, Code); 2] = [
    ("mete/maintenance/", Code::Maintenance),
    ("mete/booking/", Code::Booking),
];

/// The value of such a label while only guests may use the node.
pub const GUESTS_ONLY: &str = "guests";

/// The notice that remaining tasks get when an entry without a holder takes effect.
pub const MAINTENANCE_NOTICE: Span = Span::seconds(30);

/// How long before a single and a repeating window a job without a time limit stays off its nodes.
const UNLIMITED_JOB: (Span, Span) = (Span::days(1), Span::minutes(60));

/// New entries by name; `None` removes one.
pub type CalendarPatch = BTreeMap<String, Option<Entry>>;

/// What a new entry does about running jobs that are in its way.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Running {
    /// It is refused.
    #[default]
    Refuse,
    /// They run on.
    Keep,
    /// Maintenance evicts them.
    Evict,
}

impl Running {
    /// All of them.
    pub const ALL: [Self; 3] = [Self::Refuse, Self::Keep, Self::Evict];

    /// The name in flags, files and messages.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Refuse => "refuse",
            Self::Keep => "keep",
            Self::Evict => "evict",
        }
    }
}

/// A booking or a maintenance window.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Entry {
    /// Unique in the calendar.
    pub name: String,
    /// When it applies.
    pub schedule: Schedule,
    /// The holder of a booking; `None` for maintenance and for a shared booking.
    pub role: Option<RolePath>,
    /// It is a booking without a holder.
    pub is_shared: bool,
    /// What a booking adds to the holder's guarantee.
    pub guarantee: Amounts,
    /// The nodes that the holder owns, or that are out of service. Maintenance without any takes all.
    pub nodes: BTreeSet<String>,
    /// The role that gives up the capacity.
    pub from: Option<RolePath>,
    /// What the holder leaves idle is not lent.
    pub exclusive: bool,
    /// The nodes are only for jobs that name the booking.
    pub by_name: bool,
    /// The nodes are only for these users and the members of `groups`; both empty = for any user.
    pub users: BTreeSet<String>,
    /// Unix groups.
    pub groups: BTreeSet<String>,
    /// Without a holder, the nodes are only for these roles and their descendants; empty = for any.
    pub roles: BTreeSet<RolePath>,
    /// See [`Running`].
    pub running: Running,
    /// Free text.
    pub comment: String,
}

/// What the calendar needs to know of a task.
#[derive(Clone, Copy, Debug)]
pub struct Work<'a> {
    /// The role that is charged.
    pub role: &'a RolePath,
    /// `None` for pods and services.
    pub job: Option<&'a JobTerms>,
    /// How long it may run.
    pub length: Option<Span>,
    /// Whether an owner could preempt it.
    pub is_preemptible: bool,
    /// Whether its role's guarantee covers it.
    pub is_owned: bool,
}

impl Entry {
    /// `booking NAME` or `maintenance NAME`.
    #[must_use]
    pub fn title(&self) -> String {
        format!("{} {}", self.kind(), self.name)
    }

    /// `booking` or `maintenance`.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        if self.is_booking() {
            "booking"
        } else {
            "maintenance"
        }
    }

    /// Whether it is a booking, with or without a holder.
    #[must_use]
    pub fn is_booking(&self) -> bool {
        self.role.is_some() || self.is_shared
    }

    /// Whether it is a maintenance window.
    #[must_use]
    pub fn is_maintenance(&self) -> bool {
        !self.is_booking()
    }

    /// Whether it names users or groups.
    #[must_use]
    pub fn names_people(&self) -> bool {
        !self.users.is_empty() || !self.groups.is_empty()
    }

    /// Whether it has no holder, and admits some jobs.
    #[must_use]
    pub fn has_guests(&self) -> bool {
        self.role.is_none() && (self.names_people() || !self.roles.is_empty())
    }

    /// Whether it needs the feature level that has guests and groups.
    #[must_use]
    pub fn has_guests_or_groups(&self) -> bool {
        self.has_guests() || !self.groups.is_empty()
    }

    /// One of a user's groups that it names, for [`JobTerms::reservation_group`].
    #[must_use]
    pub fn group_among(&self, groups: &[String]) -> String {
        let named = self.groups.iter().find(|it| groups.contains(it));
        named.cloned().unwrap_or_default()
    }

    /// The label of its nodes; see [`LABELS`].
    #[must_use]
    pub fn label(&self) -> String {
        format!("mete/{}/{}", self.kind(), self.name)
    }

    /// Whether it takes whole nodes.
    #[must_use]
    pub fn has_nodes(&self) -> bool {
        self.is_maintenance() || !self.nodes.is_empty()
    }

    /// Whether it takes this node.
    #[must_use]
    pub fn covers(&self, node: &str) -> bool {
        self.nodes.contains(node) || self.is_maintenance() && self.nodes.is_empty()
    }

    /// Whether work of this role may name it. `job` is `None` for pods and services.
    #[must_use]
    pub fn admits(&self, role: &RolePath, job: Option<&JobTerms>) -> bool {
        let has_role = match &self.role {
            Some(holder) => role.is_within(holder),
            None => {
                self.has_guests()
                    && job.is_some()
                    && (self.roles.is_empty() || self.roles.iter().any(|it| role.is_within(it)))
            }
        };
        let is_named = |job: &JobTerms| {
            self.users.contains(&job.user) || self.groups.contains(&job.reservation_group)
        };
        has_role && (!self.names_people() || job.is_some_and(is_named))
    }

    /// Whether its nodes are for this work: it is admitted, and names the entry if it has to.
    #[must_use]
    pub fn is_for(&self, role: &RolePath, job: Option<&JobTerms>) -> bool {
        let needs_name = self.by_name || self.is_maintenance();
        self.admits(role, job) && (!needs_name || job.is_some_and(|it| it.reservation == self.name))
    }

    /// The window that keeps work off the entry's nodes, if it starts at `now`.
    #[must_use]
    pub fn excludes(&self, work: &Work<'_>, now: Timestamp) -> Option<Window> {
        let window = self.schedule.next(now).filter(|_| self.has_nodes())?;
        let mut unlimited = match (work.job, self.schedule.repeat) {
            (None, _) => Span::ZERO,
            (Some(_), None) => UNLIMITED_JOB.0,
            (Some(_), Some(_)) => UNLIMITED_JOB.1,
        };
        if self.is_for(work.role, work.job) {
            return None;
        }
        if self.is_shared && !work.is_preemptible {
            unlimited = Span(u64::MAX);
        }
        if let Some(holder) = &self.role {
            // Owned work has room elsewhere, and would lose its protection here.
            let would_be_exposed = work.is_owned && now < window.start;
            if !work.is_preemptible || work.role.is_within(holder) {
                unlimited = Span(u64::MAX);
            } else if !self.exclusive && !would_be_exposed {
                return None;
            }
        }
        (now.after(work.length.unwrap_or(unlimited)) >= window.start).then_some(window)
    }
}

/// The reason and the entry's name, if this is one of the calendar's [`LABELS`].
#[must_use]
pub fn read_label(label: &str) -> Option<(Code, &str)> {
    LABELS
        .iter()
        .find_map(|(prefix, code)| Some((*code, label.strip_prefix(prefix)?)))
}
