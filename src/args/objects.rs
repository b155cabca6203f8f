//! Arguments of the commands that list, explain and change cluster objects, and of `context` and
//! `config`.

use std::path::PathBuf;

use clap::ValueHint::{DirPath, FilePath};
use clap::{Args, Subcommand, ValueEnum};
use mete_model::Span;
use mete_model::quota::{Band, Insist, Kind, ReclaimPolicy};

use super::batch::Reading;
use super::sessions;
use super::values::{self, QuotaEntry, Since};
use crate::cli::support::names;

/// The kind of object that `why` explains.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Subject {
    /// A job of the batch framework
    Job,
    /// A task
    Task,
    /// A pod of Kubernetes, as NAMESPACE/NAME or by its name alone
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
    /// What kind of thing
    #[arg(value_name = "KIND", value_enum)]
    pub subject: Subject,
    /// Its name, or a unique prefix
    #[arg(value_name = "NAME", add = names::anything())]
    pub name: String,
    /// Of a job, task or claim: all nodes, grouped by why they do not serve
    #[arg(long)]
    pub nodes: bool,
}

/// `top`.
#[derive(Clone, Debug, Default, Args)]
#[command(after_help = "\
Keys: n nodes, q roles, j what waits, arrows choose, w why, / filter, ? help, x leaves.")]
pub struct Top {
    /// One plain frame, as in a pipe
    #[arg(long)]
    pub once: bool,
}

/// `events`.
#[derive(Clone, Debug, Args)]
pub struct Events {
    /// Go on with what happens from now on
    #[arg(short, long)]
    pub follow: bool,
    /// After this revision, or not older than this, such as 5m; without it 1h, with -f from now
    #[arg(long, value_name = "REV|SPAN", value_parser = values::since)]
    pub since: Option<Since>,
}

/// `ticket …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Ticket {
    /// Capacity that is being taken back: for whom, by which rule, by when
    List {
        /// Also those that are over
        #[arg(long)]
        all: bool,
    },
    /// One ticket, and what has become of each task
    Show {
        /// The ticket, such as t-17
        #[arg(value_name = "TICKET")]
        ticket: String,
    },
    /// End a ticket: tasks that are not stopping yet go on
    Cancel {
        /// The ticket, such as t-17
        #[arg(value_name = "TICKET")]
        ticket: String,
        /// Why, for whoever reads the ticket later
        #[arg(long, value_name = "TEXT")]
        reason: Option<String>,
    },
}

/// `framework …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Framework {
    /// All frameworks
    List,
    /// One framework, its claims and why they wait
    Show {
        /// Its name, id, or a unique prefix
        #[arg(value_name = "FRAMEWORK", add = names::frameworks())]
        framework: String,
    },
    /// Suppress or revive roles of a framework
    Set(FrameworkSet),
    /// Tear a framework down: all its tasks end. Cannot be undone
    Rm {
        /// Its name, id, or a unique prefix
        #[arg(value_name = "FRAMEWORK", add = names::frameworks())]
        framework: String,
    },
}

/// `framework set`.
#[derive(Clone, Debug, Args)]
pub struct FrameworkSet {
    /// Its name, id, or a unique prefix
    #[arg(value_name = "FRAMEWORK", add = names::frameworks())]
    pub framework: String,
    /// Make no offers in this role, or in all its roles when none is named; may be repeated
    #[arg(
        long, value_name = "ROLE", num_args = 0..=1, require_equals = true,
        default_missing_value = "", add = names::roles()
    )]
    pub suppress: Vec<String>,
    /// Make offers again and forget what was declined, as for --suppress
    #[arg(
        long, value_name = "ROLE", num_args = 0..=1, require_equals = true,
        default_missing_value = "", add = names::roles()
    )]
    pub revive: Vec<String>,
}

/// `offer …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Offer {
    /// Offers that are out, and who holds them for long
    List(OfferList),
    /// Offers that are over, the newest first, and how they ended
    ///
    /// The leader remembers the last 10 000 since it took over.
    History(OfferHistory),
    /// One offer in full
    Show {
        /// The offer, such as o-3-17
        #[arg(value_name = "OFFER")]
        offer: String,
    },
    /// Take open offers back
    Rescind {
        /// The offers, such as o-3-17
        #[arg(value_name = "OFFER", required = true)]
        offers: Vec<String>,
    },
}

/// `offer list`.
#[derive(Clone, Debug, Default, Args)]
pub struct OfferList {
    /// Only offers to this framework
    #[arg(long, value_name = "NAME", add = names::frameworks())]
    pub framework: Option<String>,
    /// Only offers of this node
    #[arg(long, value_name = "NODE", add = names::nodes())]
    pub node: Option<String>,
    /// Only offers that nobody has answered yet
    #[arg(long)]
    pub open: bool,
}

/// `offer history`.
#[derive(Clone, Debug, Default, Args)]
pub struct OfferHistory {
    /// Only offers to this framework
    #[arg(long, value_name = "NAME", add = names::frameworks())]
    pub framework: Option<String>,
    /// Only offers of this node
    #[arg(long, value_name = "NODE", add = names::nodes())]
    pub node: Option<String>,
    /// Only offers that ended so: accepted, declined, rescinded, expired
    #[arg(long = "state", value_name = "STATE", value_delimiter = ',',
        value_parser = ["accepted", "declined", "rescinded", "expired"])]
    pub states: Vec<String>,
    /// So many at the most
    #[arg(long, value_name = "N", default_value_t = 100,
        value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub limit: u32,
}

/// `task …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Task {
    /// Tasks of all frameworks
    List(TaskList),
    /// One task in full
    Show {
        /// TASK, TASK#ATTEMPT, FRAMEWORK/TASK#ATTEMPT, or a unique prefix
        #[arg(value_name = "TASK")]
        task: String,
    },
    /// End tasks; their frameworks may start others
    Kill(TaskKill),
    /// What a task writes
    Logs(TaskLogs),
    /// Run a command beside a task, in what it sees and within its limits
    Exec(sessions::TaskExec),
    /// The input and output of a task itself, from now on
    Attach(sessions::TaskAttach),
    /// Reach ports of a task from here
    PortForward(sessions::TaskForward),
    /// Copy files out of a task or into it
    Cp(sessions::TaskCopy),
}

/// `task list`.
#[derive(Clone, Debug, Default, Args)]
pub struct TaskList {
    /// Only these phases: staging, starting, running, finishing, finished, failed, killed, lost
    #[arg(long = "state", value_name = "PHASE", value_delimiter = ',')]
    pub states: Vec<String>,
    /// Only tasks of this framework
    #[arg(long, value_name = "NAME", add = names::frameworks())]
    pub framework: Option<String>,
    /// Only tasks on this node
    #[arg(long, value_name = "NODE", add = names::nodes())]
    pub node: Option<String>,
    /// Only tasks of this role
    #[arg(long, value_name = "ROLE", add = names::roles())]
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
    /// All tasks with this label that have not ended, after asking; may be repeated
    #[arg(long = "label", value_name = "NAME=VALUE", value_parser = values::key_value,
        conflicts_with = "tasks")]
    pub labels: Vec<(String, String)>,
    /// Of these, only tasks of this framework
    #[arg(long, value_name = "NAME", requires = "labels", add = names::frameworks())]
    pub framework: Option<String>,
    /// From SIGTERM to SIGKILL; the task's own by default
    #[arg(long, value_name = "SPAN")]
    pub grace: Option<Span>,
    /// Kept with the end, for whoever asks later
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
    /// Roles: what each owns, uses, has borrowed and lent, and waits for
    Tree {
        /// Only this kind, such as cpu, mem or gpu
        #[arg(long, value_name = "KIND", value_parser = values::quota_kind)]
        resource: Option<Kind>,
    },
    /// One role, and what waits in it
    Show {
        /// The role
        #[arg(value_name = "ROLE", add = names::roles())]
        role: String,
    },
    /// Make a role, or change it; what is not named stays as it is
    #[command(after_help = SET_HELP)]
    Set(Box<QuotaSet>),
    /// See what a change would come to: who starts, who has to make room, who waits then
    #[command(after_help = PLAN_HELP)]
    Plan(Box<QuotaPlan>),
    /// Make the changes of a plan in one step, if it still holds
    Apply {
        /// The plan, such as p-3-17
        #[arg(long, value_name = "PLAN", required_unless_present = "file")]
        plan: Option<String>,
        /// Plan a roles file and apply it at once
        #[arg(short = 'f', long, value_name = "FILE.toml", value_hint = FilePath,
              conflicts_with = "plan")]
        file: Option<PathBuf>,
    },
    /// Print all roles and the root's settings as a file for `plan -f` and `apply -f`
    Export,
    /// Who changed what, the newest first
    ///
    /// The last 1 000 changes are kept, a change of several roles once for each.
    History(QuotaHistory),
    /// Remove a role that no framework holds
    Rm {
        /// The role
        #[arg(value_name = "ROLE", add = names::roles())]
        role: String,
    },
    /// Play a scenario without a cluster: who gets what, who gives back, what waits and why
    #[command(after_help = SIMULATE_HELP)]
    Simulate {
        /// The scenario: nodes, roles, and what happens when
        #[arg(value_name = "FILE.toml")]
        file: PathBuf,
    },
}

const SIMULATE_HELP: &str = "\
The real master decides, on simulated nodes and in simulated time. What a file looks like is in
docs/quota-scenarios.md; docs/operate/scenarios has some to begin with.";

const PLAN_HELP: &str = "\
The leader tries the change on a copy of everything it knows, until nothing moves any more. Nothing
changes. --check: 0 = nothing would change, 10 = something would, 8 = it is not possible.

  mete quota plan ml/vision --guarantee gpu=24
  mete quota plan --move gpu=8 ml/lab ml/vision
  mete quota plan -f roles.toml --check";

const SET_HELP: &str = "\
Amounts: cpu=8, mem=16GiB, disk=1TiB, gpu=4, gpu/a100=2, xcpu=8 (pinned CPUs), count/NAME=10;
KIND=none unsets one. Several with commas. cpu=25% is a part of the parent's guarantee or limit, or
of the cluster if no ancestor sets one; in --reserve, of the role's own guarantee.

  mete quota set ml --guarantee cpu=50,gpu=8 --limit cpu=100
  mete quota set ml/vision --weight 2 --grace 1m
  mete quota set / --count matlab=20          what no node has is counted at the root";

/// `quota set`.
#[derive(Clone, Debug, Args)]
pub struct QuotaSet {
    /// The role, such as ml/vision; / is the root
    #[arg(value_name = "ROLE", add = names::roles())]
    pub role: String,
    /// The settings to change.
    #[command(flatten)]
    pub flags: RoleFlags,
}

/// `quota history`.
#[derive(Clone, Debug, Args)]
pub struct QuotaHistory {
    /// Only this role and those below it; / is the root
    #[arg(value_name = "ROLE", add = names::roles())]
    pub role: Option<String>,
    /// So many at the most
    #[arg(long, value_name = "N", default_value_t = 100,
        value_parser = clap::value_parser!(u32).range(1..=1_000))]
    pub limit: u32,
}

/// `quota plan`.
#[derive(Clone, Debug, Args)]
pub struct QuotaPlan {
    /// The role that would be changed, such as ml/vision; / is the root
    #[arg(value_name = "ROLE", add = names::roles(),
          required_unless_present_any = ["moves", "file", "remove", "again"])]
    pub role: Option<String>,
    /// The settings to change.
    #[command(flatten)]
    pub flags: RoleFlags,
    /// Give a part of one role's guarantee to another one; may be repeated
    #[arg(long = "move", num_args = 3, value_names = ["KIND=AMOUNT", "FROM", "TO"],
          action = clap::ArgAction::Append)]
    pub moves: Vec<String>,
    /// Remove a role; may be repeated
    #[arg(long = "remove", value_name = "ROLE", add = names::roles())]
    pub remove: Vec<String>,
    /// Roles in a file, as a scenario has them: tables named roles.NAME, and root
    #[arg(short = 'f', long, value_name = "FILE.toml", value_hint = FilePath)]
    pub file: Option<PathBuf>,
    /// Guarantees may pass what there is from then on
    #[arg(long)]
    pub allow_overcommit: bool,
    /// The changes of an earlier plan, as things are now
    #[arg(long, value_name = "PLAN",
          conflicts_with_all = ["role", "moves", "remove", "file", "allow_overcommit"])]
    pub again: Option<String>,
}

/// The settings of a role or of the root.
#[derive(Clone, Debug, Default, PartialEq, Eq, Args)]
pub struct RoleFlags {
    /// Its part of what is idle: twice the weight, twice the share; 0 = what nobody else wants
    #[arg(long, value_name = "NUMBER", value_parser = values::weight)]
    pub weight: Option<u32>,
    /// Owned: what is lent of it comes back within the grace
    #[arg(long, value_name = "KIND=AMOUNT", value_delimiter = ',',
          value_parser = values::quota_entry)]
    pub guarantee: Vec<QuotaEntry>,
    /// The part of the guarantee that is never lent
    #[arg(long, value_name = "KIND=AMOUNT", value_delimiter = ',',
          value_parser = values::quota_entry)]
    pub reserve: Vec<QuotaEntry>,
    /// Never passed
    #[arg(long, value_name = "KIND=AMOUNT", value_delimiter = ',',
          value_parser = values::quota_entry)]
    pub limit: Vec<QuotaEntry>,
    /// Higher tiers fill first from what is idle
    #[arg(long, value_name = "NUMBER", allow_negative_numbers = true)]
    pub tier: Option<i32>,
    /// Time within which lent guarantee is back
    #[arg(long, value_name = "TIME")]
    pub grace: Option<Span>,
    /// A fresh task is not taken back before it ran so long, except for an owner
    #[arg(long, value_name = "TIME")]
    pub min_runtime: Option<Span>,
    /// What the role may take back: never, guarantee, fair
    #[arg(long, value_name = "POLICY", value_parser = values::reclaim_policy)]
    pub reclaim: Option<ReclaimPolicy>,
    /// The highest band its claims may use: spill, batch, production, system
    #[arg(long, value_name = "BAND", value_parser = values::band)]
    pub max_band: Option<Band>,
    /// Never push the role below its guarantee, not even for a lump
    #[arg(long, value_name = "YES", num_args = 0..=1, default_missing_value = "true")]
    pub strict_owner: Option<bool>,
    /// To reclaim its guarantee, preempt a whole task or gang that only partly borrows: true, false,
    /// or inherit from the parent
    #[arg(long, value_name = "YES", num_args = 0..=1, default_missing_value = "true",
          value_parser = values::insist)]
    pub insist: Option<Insist>,
    /// Its tasks may be ended to begin again elsewhere, where that makes room for a larger one
    #[arg(long, value_name = "YES", num_args = 0..=1, default_missing_value = "true")]
    pub movable: Option<bool>,
    /// From a lowered limit to the taking back of what is above it
    #[arg(long, value_name = "TIME")]
    pub limit_delay: Option<Span>,
    /// Waiting time after which capacity is kept for a claim
    #[arg(long, value_name = "TIME")]
    pub starve_after: Option<Span>,
    /// Claims that may have capacity kept for them at a time
    #[arg(long, value_name = "NUMBER")]
    pub reserve_depth: Option<u32>,
    /// Of the root: guarantees may pass what there is
    #[arg(long, value_name = "YES", num_args = 0..=1, default_missing_value = "true")]
    pub overcommit: Option<bool>,
    /// Of the root: how many there are of what no node has, such as licences
    #[arg(long, value_name = "NAME=NUMBER", value_delimiter = ',',
          value_parser = values::counted)]
    pub count: Vec<(Kind, Option<u64>)>,
}

/// `admin …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Admin {
    /// The log that the masters share
    #[command(subcommand)]
    Raft(Raft),
    /// Who the masters are
    #[command(subcommand)]
    Member(Member),
    /// Backups of everything that the masters know
    #[command(subcommand)]
    Snapshot(Snapshot),
    /// Before another release goes onto the masters
    #[command(subcommand)]
    Upgrade(Upgrade),
    /// For whoever looks into a problem
    #[command(subcommand)]
    Debug(Debug),
}

/// `admin upgrade …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Upgrade {
    /// Say whether one master after another can be stopped now; --check makes it an exit code
    Check,
}

/// `admin debug …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Debug {
    /// Write what the cluster says of itself into one file, without what tasks are started with
    Bundle {
        /// Where to; - is stdout
        #[arg(value_name = "FILE", value_hint = FilePath)]
        file: PathBuf,
        /// Write over a file that is there
        #[arg(long)]
        force: bool,
    },
}

/// `admin snapshot …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Snapshot {
    /// Write a backup into a file; the cluster goes on meanwhile
    Save(SnapshotSave),
    /// Check a backup and say what it holds; needs no cluster
    Inspect {
        /// Which
        #[arg(value_name = "FILE", value_hint = FilePath)]
        file: PathBuf,
    },
    /// Found a cluster of one master with what a backup holds
    Restore(SnapshotRestore),
}

/// `admin snapshot save`.
#[derive(Clone, Debug, Args)]
pub struct SnapshotSave {
    /// Where to; - is stdout
    #[arg(value_name = "FILE", value_hint = FilePath)]
    pub file: PathBuf,
    /// Write over a file that is there
    #[arg(long)]
    pub force: bool,
}

/// `admin snapshot restore`.
#[derive(Clone, Debug, Args)]
pub struct SnapshotRestore {
    /// The backup
    #[arg(value_name = "FILE", value_hint = FilePath)]
    pub file: PathBuf,
    /// Where log and snapshots of the new cluster's first master shall live; empty or not there
    #[arg(long, value_name = "DIR", value_parser = values::directory, value_hint = DirPath)]
    pub state_dir: PathBuf,
    /// Do not ask the masters of the backup whether they are still there
    #[arg(long)]
    pub force: bool,
}

/// `admin raft …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Raft {
    /// Who leads, who follows, how far
    Status,
    /// Give the leadership to another voter
    Transfer {
        /// To whom, such as m2; without it any voter that has everything
        #[arg(long, value_name = "MASTER", value_parser = values::master)]
        to: Option<u64>,
    },
}

/// `admin member …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Member {
    /// Who the masters are
    List,
    /// Take a master in; it gets its vote by itself once it has caught up
    Add(MemberAdd),
    /// Give a learner its vote, once it has caught up
    Promote {
        /// Which, such as m4
        #[arg(value_name = "MASTER", value_parser = values::master)]
        master: u64,
    },
    /// Take a master out, for ever; refused where the others would be no majority
    Rm {
        /// Which, such as m2
        #[arg(value_name = "MASTER", value_parser = values::master)]
        master: u64,
    },
}

/// `admin member add`.
#[derive(Clone, Debug, Args)]
pub struct MemberAdd {
    /// Where the new master will listen
    #[arg(value_name = "HOST:PORT", value_parser = values::host_port)]
    pub address: String,
    /// Let it receive the log without a vote
    #[arg(long)]
    pub learner: bool,
    /// The master that leaves in the step in which the new one gets its vote
    #[arg(long, value_name = "MASTER", value_parser = values::master)]
    pub replaces: Option<u64>,
}

/// `context …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Context {
    /// Clusters this user knows
    List,
    /// Choose the cluster that is meant when none is named
    Use {
        /// Its name
        #[arg(value_name = "NAME", add = names::contexts())]
        name: String,
    },
    /// Add or change a cluster; its masters are given with --master
    Set {
        /// Its name
        #[arg(value_name = "NAME", add = names::contexts())]
        name: String,
        /// Ask for its name before anything is done that cannot be undone; =false takes that back
        #[arg(
            long, value_name = "BOOL", num_args = 0..=1, require_equals = true,
            default_missing_value = "true"
        )]
        protected: Option<bool>,
    },
    /// One cluster
    Show {
        /// Its name; without it the current one
        #[arg(value_name = "NAME", add = names::contexts())]
        name: Option<String>,
    },
    /// Forget a cluster
    Rm {
        /// Its name
        #[arg(value_name = "NAME", add = names::contexts())]
        name: String,
    },
}

/// `config …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Config {
    /// Print a configuration file with every key explained
    Default {
        /// The file of this daemon; without it the user's own
        #[arg(value_name = "DAEMON", value_parser = daemons())]
        daemon: Option<String>,
    },
    /// What is set, and where that was said
    Show {
        /// What this daemon would be told here; without it what the command line goes by
        #[arg(value_name = "DAEMON", value_parser = daemons())]
        daemon: Option<String>,
        /// The daemon's file, if it is not the usual one
        #[arg(long, value_name = "FILE", requires = "daemon", value_hint = FilePath)]
        config: Option<PathBuf>,
        /// Say where each value comes from
        #[arg(long)]
        origin: bool,
    },
    /// Read a configuration file and name every mistake
    Validate {
        /// The file; the user's own by default
        #[arg(value_name = "FILE", value_hint = FilePath)]
        file: Option<PathBuf>,
        /// It is the file of this daemon; without it the file's name says so, such as agent.toml
        #[arg(long, value_name = "DAEMON", value_parser = daemons(), requires = "file")]
        daemon: Option<String>,
    },
}

/// The names of the daemons that have a settings file.
fn daemons() -> clap::builder::PossibleValuesParser {
    crate::settings::DAEMONS.map(|daemon| daemon.name).into()
}
