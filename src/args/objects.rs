//! Arguments of the commands that list, explain and change cluster objects, and of `context` and
//! `config`.

use std::path::PathBuf;

use clap::ValueHint::{DirPath, FilePath};
use clap::{Args, Subcommand, ValueEnum};
use mete_model::Span;
use mete_model::quota::{Band, Insist, Kind, ReclaimPolicy};

use super::batch::Reading;
use super::sessions;
use crate::client::completions;
use crate::values::{self, QuotaEntry, Since};

/// The kind of object that `why` explains.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Subject {
    /// A batch job
    Job,
    /// A task
    Task,
    /// A Kubernetes pod, as NAMESPACE/NAME or NAME
    Pod,
    /// A framework
    Framework,
    /// A node
    Node,
    /// A role
    Role,
    /// A claim, as FRAMEWORK/CLAIM
    Claim,
}

/// `why`.
#[derive(Clone, Debug, Args)]
pub struct Why {
    /// Kind of object
    #[arg(value_name = "KIND", value_enum)]
    pub subject: Subject,
    /// Name or unique prefix
    #[arg(value_name = "NAME", add = completions::anything())]
    pub name: String,
    /// For a job, task or claim, also list the nodes, grouped by why they do not fit
    #[arg(long)]
    pub nodes: bool,
}

/// `top`.
#[derive(Clone, Debug, Default, Args)]
#[command(
    after_help = "Keys: n nodes, q roles, j waiting claims, up/down select, w why, / filter, ? \
                  help, x exit."
)]
pub struct Top {
    /// Print one plain-text frame and exit
    #[arg(long)]
    pub once: bool,
}

/// `events`.
#[derive(Clone, Debug, Args)]
pub struct Events {
    /// Keep printing new events
    #[arg(short, long)]
    pub follow: bool,
    /// Start after this revision or this long ago, such as 5m; defaults to 1h, or to now with -f
    #[arg(long, value_name = "REV|SPAN", value_parser = values::since)]
    pub since: Option<Since>,
}

/// `ticket …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Ticket {
    /// List preemptions in progress, with their beneficiary, rule and deadline
    List {
        /// Include tickets that have ended
        #[arg(long)]
        all: bool,
    },
    /// Show a ticket and the state of each victim
    Show {
        /// Ticket ID, such as t-17
        #[arg(value_name = "TICKET")]
        ticket: String,
    },
    /// Cancel a preemption; victims that are not yet stopping keep running
    Cancel {
        /// Ticket ID, such as t-17
        #[arg(value_name = "TICKET")]
        ticket: String,
        /// Reason to record in the ticket
        #[arg(long, value_name = "TEXT")]
        reason: Option<String>,
    },
}

/// `framework …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Framework {
    /// List frameworks
    List,
    /// Show a framework, its claims and why they are waiting
    Show {
        /// Framework name, ID or unique prefix
        #[arg(value_name = "FRAMEWORK", add = completions::frameworks())]
        framework: String,
    },
    /// Suppress or revive offers to a framework
    Set(FrameworkSet),
    /// Remove a framework permanently and kill all its tasks
    Rm {
        /// Framework name, ID or unique prefix
        #[arg(value_name = "FRAMEWORK", add = completions::frameworks())]
        framework: String,
    },
}

/// `framework set`.
#[derive(Clone, Debug, Args)]
pub struct FrameworkSet {
    /// Framework name, ID or unique prefix
    #[arg(value_name = "FRAMEWORK", add = completions::frameworks())]
    pub framework: String,
    /// Stop offers for this role, or for all roles if none is given; may be repeated
    #[arg(
        long, value_name = "ROLE", num_args = 0..=1, require_equals = true,
        default_missing_value = "", add = completions::roles()
    )]
    pub suppress: Vec<String>,
    /// Resume offers and forget earlier declines; takes a role like --suppress
    #[arg(
        long, value_name = "ROLE", num_args = 0..=1, require_equals = true,
        default_missing_value = "", add = completions::roles()
    )]
    pub revive: Vec<String>,
}

/// `offer …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Offer {
    /// List outstanding offers, and the frameworks that are slow to answer them
    List(OfferList),
    /// List ended offers and their outcomes, newest first
    ///
    /// The leader keeps the last 10,000 offers of its term.
    History(OfferHistory),
    /// Show an offer
    Show {
        /// Offer ID, such as o-3-17
        #[arg(value_name = "OFFER")]
        offer: String,
    },
    /// Withdraw open offers
    Rescind {
        /// Offer IDs, such as o-3-17
        #[arg(value_name = "OFFER", required = true)]
        offers: Vec<String>,
    },
}

/// `offer list`.
#[derive(Clone, Debug, Default, Args)]
pub struct OfferList {
    /// Only offers to this framework
    #[arg(long, value_name = "NAME", add = completions::frameworks())]
    pub framework: Option<String>,
    /// Only offers on this node
    #[arg(long, value_name = "NODE", add = completions::nodes())]
    pub node: Option<String>,
    /// Only unanswered offers
    #[arg(long)]
    pub open: bool,
}

/// `offer history`.
#[derive(Clone, Debug, Default, Args)]
pub struct OfferHistory {
    /// Only offers to this framework
    #[arg(long, value_name = "NAME", add = completions::frameworks())]
    pub framework: Option<String>,
    /// Only offers on this node
    #[arg(long, value_name = "NODE", add = completions::nodes())]
    pub node: Option<String>,
    /// Only offers with these outcomes
    #[arg(long = "state", value_name = "STATE", value_delimiter = ',',
        value_parser = ["accepted", "declined", "rescinded", "expired"])]
    pub states: Vec<String>,
    /// Maximum number of offers
    #[arg(long, value_name = "N", default_value_t = 100,
        value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub limit: u32,
}

/// `task …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Task {
    /// List the tasks of all frameworks
    List(TaskList),
    /// Show a task
    Show {
        /// TASK, TASK#ATTEMPT, FRAMEWORK/TASK#ATTEMPT, or a unique prefix
        #[arg(value_name = "TASK")]
        task: String,
    },
    /// Kill tasks; their frameworks may start replacements
    Kill(TaskKill),
    /// Print a task's output
    Logs(TaskLogs),
    /// Run a command inside a running task's environment and limits
    Exec(sessions::TaskExec),
    /// Attach to a running task's input and output
    Attach(sessions::TaskAttach),
    /// Forward local ports to a task
    PortForward(sessions::TaskForward),
    /// Copy files to or from a task
    Cp(sessions::TaskCopy),
}

/// `task list`.
#[derive(Clone, Debug, Default, Args)]
pub struct TaskList {
    /// Only these phases: staging, starting, running, finishing, finished, failed, killed, lost
    #[arg(long = "state", value_name = "PHASE", value_delimiter = ',')]
    pub states: Vec<String>,
    /// Only tasks of this framework
    #[arg(long, value_name = "NAME", add = completions::frameworks())]
    pub framework: Option<String>,
    /// Only tasks on this node
    #[arg(long, value_name = "NODE", add = completions::nodes())]
    pub node: Option<String>,
    /// Only tasks of this role
    #[arg(long, value_name = "ROLE", add = completions::roles())]
    pub role: Option<String>,
    /// Only tasks with this label; may be repeated
    #[arg(long = "label", value_name = "NAME=VALUE", value_parser = values::key_value)]
    pub labels: Vec<(String, String)>,
}

/// `task kill`.
#[derive(Clone, Debug, Args)]
pub struct TaskKill {
    /// The tasks: TASK, TASK#ATTEMPT, FRAMEWORK/TASK#ATTEMPT, or a unique prefix
    #[arg(value_name = "TASK", required_unless_present = "labels")]
    pub tasks: Vec<String>,
    /// Kill all live tasks with this label, after confirmation; may be repeated
    #[arg(long = "label", value_name = "NAME=VALUE", value_parser = values::key_value,
        conflicts_with = "tasks")]
    pub labels: Vec<(String, String)>,
    /// With --label, only tasks of this framework
    #[arg(long, value_name = "NAME", requires = "labels", add = completions::frameworks())]
    pub framework: Option<String>,
    /// Time from SIGTERM to SIGKILL; defaults to the task's own grace period
    #[arg(long, value_name = "SPAN")]
    pub grace: Option<Span>,
    /// Reason to record with the task
    #[arg(long, value_name = "TEXT", default_value = "")]
    pub reason: String,
}

/// `task logs`.
#[derive(Clone, Debug, Args)]
pub struct TaskLogs {
    /// TASK, TASK#ATTEMPT, FRAMEWORK/TASK#ATTEMPT, or a unique prefix
    #[arg(value_name = "TASK")]
    pub task: String,
    /// Which part of the log to print.
    #[command(flatten)]
    pub reading: Reading,
}

/// `quota …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Quota {
    /// Show the role tree with each role's guarantee, usage, borrowing and waiting demand
    Tree {
        /// Only this resource kind, such as cpu, mem or gpu
        #[arg(long, value_name = "KIND", value_parser = values::quota_kind)]
        resource: Option<Kind>,
    },
    /// Show a role's settings, usage and claims
    Show {
        /// Role path, such as ml/vision; / is the root
        #[arg(value_name = "ROLE", add = completions::roles())]
        role: String,
    },
    /// Create or change a role; omitted settings keep their values
    #[command(after_help = SET_HELP)]
    Set(Box<QuotaSet>),
    /// Preview a quota change: which tasks would start, be preempted or wait
    #[command(after_help = PLAN_HELP)]
    Plan(Box<QuotaPlan>),
    /// Apply a plan atomically, unless it is out of date
    Apply {
        /// Plan ID, such as p-3-17
        #[arg(long, value_name = "PLAN", required_unless_present = "file")]
        plan: Option<String>,
        /// Plan and apply this roles file in one step
        #[arg(short = 'f', long, value_name = "FILE.toml", value_hint = FilePath,
              conflicts_with = "plan")]
        file: Option<PathBuf>,
    },
    /// Print all roles and the root's settings as a file for `plan -f` and `apply -f`
    Export,
    /// List quota changes and who made them, newest first
    ///
    /// The last 1,000 changes are kept. A change to several roles counts once per role.
    History(QuotaHistory),
    /// Remove a role that no framework uses
    Rm {
        /// Role path, such as ml/vision
        #[arg(value_name = "ROLE", add = completions::roles())]
        role: String,
    },
    /// Simulate a quota scenario without a cluster
    #[command(after_help = SIMULATE_HELP)]
    Simulate {
        /// Scenario file with nodes, roles and timed events
        #[arg(value_name = "FILE.toml")]
        file: PathBuf,
    },
}

const SIMULATE_HELP: &str = "\
The scenario runs the real master code on simulated nodes in virtual time.
docs/quota-scenarios.md describes the file format, and docs/operate/scenarios has samples.";

const PLAN_HELP: &str = "\
The leader simulates the change on a copy of its state; the cluster is not changed.
Exit code with --check: 0 if nothing would change, 10 if something would, 8 if it is impossible.";

const SET_HELP: &str = "\
Amounts are comma-separated: cpu=8, mem=16GiB, disk=1TiB, gpu=4, gpu/a100=2, xcpu=8 (exclusive
CPUs), count/NAME=10. KIND=none unsets one. A percentage such as cpu=25% refers to the parent's
guarantee or limit, or to the cluster if no ancestor sets one. In --reserve it refers to the role's
own guarantee.";

/// `quota set`.
#[derive(Clone, Debug, Args)]
pub struct QuotaSet {
    /// Role path, such as ml/vision; / is the root
    #[arg(value_name = "ROLE", add = completions::roles())]
    pub role: String,
    /// The settings to change.
    #[command(flatten)]
    pub flags: RoleFlags,
}

/// `quota history`.
#[derive(Clone, Debug, Args)]
pub struct QuotaHistory {
    /// Only this role and its descendants; / is the root
    #[arg(value_name = "ROLE", add = completions::roles())]
    pub role: Option<String>,
    /// Maximum number of changes
    #[arg(long, value_name = "N", default_value_t = 100,
        value_parser = clap::value_parser!(u32).range(1..=1_000))]
    pub limit: u32,
}

/// `quota plan`.
#[derive(Clone, Debug, Args)]
pub struct QuotaPlan {
    /// Role to change, such as ml/vision; / is the root
    #[arg(value_name = "ROLE", add = completions::roles(),
          required_unless_present_any = ["moves", "file", "remove", "again"])]
    pub role: Option<String>,
    /// The settings to change.
    #[command(flatten)]
    pub flags: RoleFlags,
    /// Move part of one role's guarantee to another role; may be repeated
    #[arg(long = "move", num_args = 3, value_names = ["KIND=AMOUNT", "FROM", "TO"],
          action = clap::ArgAction::Append)]
    pub moves: Vec<String>,
    /// Remove a role; may be repeated
    #[arg(long = "remove", value_name = "ROLE", add = completions::roles())]
    pub remove: Vec<String>,
    /// Read the roles from a file, in the format of `quota export`
    #[arg(short = 'f', long, value_name = "FILE.toml", value_hint = FilePath)]
    pub file: Option<PathBuf>,
    /// Allow guarantees to exceed the cluster's capacity from now on
    #[arg(long)]
    pub allow_overcommit: bool,
    /// Plan the changes of an earlier plan again, against the current state
    #[arg(long, value_name = "PLAN",
          conflicts_with_all = ["role", "moves", "remove", "file", "allow_overcommit"])]
    pub again: Option<String>,
}

/// The settings of a role or of the root.
#[derive(Clone, Debug, Default, PartialEq, Eq, Args)]
pub struct RoleFlags {
    /// Relative share of idle capacity; 0 gets only what no other role wants
    #[arg(long, value_name = "NUMBER", value_parser = values::weight)]
    pub weight: Option<u32>,
    /// Resources that the role owns; the unused part is lent and reclaimed within --grace
    #[arg(long, value_name = "KIND=AMOUNT", value_delimiter = ',',
          value_parser = values::quota_entry)]
    pub guarantee: Vec<QuotaEntry>,
    /// The part of the guarantee that is never lent
    #[arg(long, value_name = "KIND=AMOUNT", value_delimiter = ',',
          value_parser = values::quota_entry)]
    pub reserve: Vec<QuotaEntry>,
    /// Maximum usage of the role and its descendants
    #[arg(long, value_name = "KIND=AMOUNT", value_delimiter = ',',
          value_parser = values::quota_entry)]
    pub limit: Vec<QuotaEntry>,
    /// Roles in higher tiers receive idle capacity first
    #[arg(long, value_name = "NUMBER", allow_negative_numbers = true)]
    pub tier: Option<i32>,
    /// Time that borrowers get to return this role's resources
    #[arg(long, value_name = "TIME")]
    pub grace: Option<Span>,
    /// Exempt tasks younger than this from fair-share preemption
    #[arg(long, value_name = "TIME")]
    pub min_runtime: Option<Span>,
    /// What the role may preempt for: never, guarantee, or fair (also its fair share)
    #[arg(long, value_name = "POLICY", value_parser = values::reclaim_policy)]
    pub reclaim: Option<ReclaimPolicy>,
    /// The highest band its claims may use: spill, batch, production, system
    #[arg(long, value_name = "BAND", value_parser = values::band)]
    pub max_band: Option<Band>,
    /// Never take the role below its guarantee by preempting a task or gang that only partly
    /// borrows
    #[arg(long, value_name = "YES", num_args = 0..=1, default_missing_value = "true")]
    pub strict_owner: Option<bool>,
    /// To reclaim its guarantee, preempt a whole task or gang that only partly borrows: true, false,
    /// or inherit from the parent
    #[arg(long, value_name = "YES", num_args = 0..=1, default_missing_value = "true",
          value_parser = values::insist)]
    pub insist: Option<Insist>,
    /// Allow its tasks to be restarted elsewhere to make room for a larger task
    #[arg(long, value_name = "YES", num_args = 0..=1, default_missing_value = "true")]
    pub movable: Option<bool>,
    /// Delay before usage above a lowered limit is preempted
    #[arg(long, value_name = "TIME")]
    pub limit_delay: Option<Span>,
    /// Make a backfill reservation for a claim that has waited this long
    #[arg(long, value_name = "TIME")]
    pub starve_after: Option<Span>,
    /// Maximum number of claims with a backfill reservation
    #[arg(long, value_name = "NUMBER")]
    pub reserve_depth: Option<u32>,
    /// Root only: allow guarantees to exceed the cluster's capacity
    #[arg(long, value_name = "YES", num_args = 0..=1, default_missing_value = "true")]
    pub overcommit: Option<bool>,
    /// Root only: the amount of a cluster-wide resource, such as floating licences
    #[arg(long, value_name = "NAME=NUMBER", value_delimiter = ',',
          value_parser = values::counted)]
    pub count: Vec<(Kind, Option<u64>)>,
}

/// `admin …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Admin {
    /// Inspect Raft or transfer leadership
    #[command(subcommand)]
    Raft(Raft),
    /// List, add, promote and remove masters
    #[command(subcommand)]
    Member(Member),
    /// Back up and restore the cluster state
    #[command(subcommand)]
    Snapshot(Snapshot),
    /// Prepare a rolling upgrade of the masters
    #[command(subcommand)]
    Upgrade(Upgrade),
    /// Collect diagnostics
    #[command(subcommand)]
    Debug(Debug),
}

/// `admin upgrade …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Upgrade {
    /// Check that it is safe to stop one master; with --check, exit with code 9 if not
    Check,
}

/// `admin debug …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Debug {
    /// Write a diagnostic bundle; it omits the commands and environments of tasks
    Bundle {
        /// Output file, or - for stdout
        #[arg(value_name = "FILE", value_hint = FilePath)]
        file: PathBuf,
        /// Overwrite an existing file
        #[arg(long)]
        force: bool,
    },
}

/// `admin snapshot …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Snapshot {
    /// Save a backup of the running cluster's state
    Save(SnapshotSave),
    /// Verify a backup and summarize its contents; needs no cluster
    Inspect {
        /// Backup file
        #[arg(value_name = "FILE", value_hint = FilePath)]
        file: PathBuf,
    },
    /// Bootstrap a new single-master cluster from a backup
    Restore(SnapshotRestore),
}

/// `admin snapshot save`.
#[derive(Clone, Debug, Args)]
pub struct SnapshotSave {
    /// Output file, or - for stdout
    #[arg(value_name = "FILE", value_hint = FilePath)]
    pub file: PathBuf,
    /// Overwrite an existing file
    #[arg(long)]
    pub force: bool,
}

/// `admin snapshot restore`.
#[derive(Clone, Debug, Args)]
pub struct SnapshotRestore {
    /// Backup file
    #[arg(value_name = "FILE", value_hint = FilePath)]
    pub file: PathBuf,
    /// State directory for the new master; must be empty or absent
    #[arg(long, value_name = "DIR", value_parser = values::directory, value_hint = DirPath)]
    pub state_dir: PathBuf,
    /// Do not check whether the backup's masters are still running
    #[arg(long)]
    pub force: bool,
}

/// `admin raft …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Raft {
    /// Show each master's Raft role, term and replication lag
    Status,
    /// Transfer leadership to another voter
    Transfer {
        /// The new leader, such as m2; defaults to any up-to-date voter
        #[arg(long, value_name = "MASTER", value_parser = values::master)]
        to: Option<u64>,
    },
}

/// `admin member …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Member {
    /// List the masters
    List,
    /// Add a master; it becomes a voter when it has caught up
    Add(MemberAdd),
    /// Promote a learner to voter when it has caught up
    Promote {
        /// The learner, such as m4
        #[arg(value_name = "MASTER", value_parser = values::master)]
        master: u64,
    },
    /// Remove a master permanently; refused if the rest would lose quorum
    Rm {
        /// The master, such as m2
        #[arg(value_name = "MASTER", value_parser = values::master)]
        master: u64,
    },
}

/// `admin member add`.
#[derive(Clone, Debug, Args)]
pub struct MemberAdd {
    /// Address that the new master will listen on
    #[arg(value_name = "HOST:PORT", value_parser = values::host_port)]
    pub address: String,
    /// Add it as a non-voting learner
    #[arg(long)]
    pub learner: bool,
    /// Remove this master in the same step that makes the new one a voter
    #[arg(long, value_name = "MASTER", value_parser = values::master)]
    pub replaces: Option<u64>,
}

/// `context …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Context {
    /// List contexts
    List,
    /// Set the current context
    Use {
        /// Context name
        #[arg(value_name = "NAME", add = completions::contexts())]
        name: String,
    },
    /// Create or change a context; give its masters with --master
    Set {
        /// Context name
        #[arg(value_name = "NAME", add = completions::contexts())]
        name: String,
        /// Require the context's name to confirm irreversible commands; =false turns this off
        #[arg(
            long, value_name = "BOOL", num_args = 0..=1, require_equals = true,
            default_missing_value = "true"
        )]
        protected: Option<bool>,
    },
    /// Show a context
    Show {
        /// Context name; defaults to the current context
        #[arg(value_name = "NAME", add = completions::contexts())]
        name: Option<String>,
    },
    /// Remove a context
    Rm {
        /// Context name
        #[arg(value_name = "NAME", add = completions::contexts())]
        name: String,
    },
}

/// `config …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Config {
    /// Print a default configuration file with every key documented
    Default {
        /// Print this daemon's file instead of the command line's
        #[arg(value_name = "DAEMON", value_parser = daemons())]
        daemon: Option<String>,
    },
    /// Show the effective configuration
    Show {
        /// Show this daemon's settings instead of the command line's
        #[arg(value_name = "DAEMON", value_parser = daemons())]
        daemon: Option<String>,
        /// Read the daemon's settings from this file instead of the default one
        #[arg(long, value_name = "FILE", requires = "daemon", value_hint = FilePath)]
        config: Option<PathBuf>,
        /// Show where each value comes from
        #[arg(long)]
        origin: bool,
    },
    /// Check a configuration file and report every error
    Validate {
        /// File to check; defaults to the command line's configuration
        #[arg(value_name = "FILE", value_hint = FilePath)]
        file: Option<PathBuf>,
        /// The daemon that the file is for; inferred from a file name such as agent.toml
        #[arg(long, value_name = "DAEMON", value_parser = daemons(), requires = "file")]
        daemon: Option<String>,
    },
}

/// The names of the daemons that have a settings file.
fn daemons() -> clap::builder::PossibleValuesParser {
    crate::config::DAEMONS.map(|daemon| daemon.name).into()
}
