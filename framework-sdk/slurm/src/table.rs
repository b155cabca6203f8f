//! Every option of `sbatch`, `srun` and `salloc`, and what mete does with it.

use Rule::{Alias, Echoed, Implied, Job, Limited, Noted, Own, Refused};

use super::getopt::{Opt, flag, optional, value};
use super::job_option::JobOption;
use super::request::Request;
use super::values;

/// A bit set of the commands below.
pub(super) type Commands = u8;
pub(super) const SBATCH: Commands = 1;
pub(super) const SRUN: Commands = 2;
pub(super) const SALLOC: Commands = 4;
pub(super) const ALL: Commands = SBATCH | SRUN | SALLOC;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Rule {
    /// Parsed into the request by this function.
    Job(fn(&mut Request, &str) -> Result<(), String>),
    /// Passed to the job's steps in a variable.
    Echoed,
    /// Read by the command itself.
    Own,
    /// Another name for this option.
    Alias(&'static str),
    /// Accepted silently, because mete already behaves this way.
    Implied,
    /// Ignored with this note, because the job's results do not depend on it.
    Noted(&'static str),
    /// Accepted silently if the value asks for nothing, and otherwise rejected with this advice.
    Limited(fn(&str) -> bool, &'static str),
    /// Rejected with this advice.
    Refused(&'static str),
}

/// Stores the value in a field of the request, after parsing it if a parser is named.
macro_rules! field {
    ($($field:ident).+ $(, $parse:ident)?) => {
        Job(|request, text| {
            $(let text = values::$parse(text)?;)?
            request.$($field).+ = text.to_owned();
            Ok(())
        })
    };
}

/// Passes the value to a job option, after parsing it if a parser is named.
macro_rules! option {
    ($option:ident $(, $parse:ident)?) => {
        Job(|request, text| {
            $(let text = values::$parse(text)?;)?
            request.set(JobOption::$option(text.to_owned()))
        })
    };
}

const PLACEMENT: &str = "use mete submit --align or --spread-cores";
const CLUSTER: &str = "select the cluster with METE_CONTEXT";
const USER: &str = "a job's user cannot be chosen";
const BUFFERS: &str = "mete has no burst buffers; copy files in the script";
const IMAGE: &str = "use srun --container-image=IMAGE";
const SYSTEM_CORES: &str = "reserve system cores in the agent's settings";
const BOOT: &str = "mete does not boot nodes for a job";
const NUMA: &str = "use mete submit --align numa";
const TOGETHER: &str = "use mete submit --together LABEL";
const BROADCAST: &str = "put the program on a shared file system";
const TUNING: &str = "it configures Slurm's own communication";
pub(super) const HETEROGENEOUS: &str = "submit a heterogeneous job with mete slurm sbatch";

/// In alphabetical order.
#[rustfmt::skip]
pub(super) const TABLE: &[(Opt, Commands, Rule)] = &[
    (value("accel-bind", ' '), SRUN, Noted(NUMA)),
    (value("account", 'A'), ALL, field!(slurm.account)),
    (value("acctg-freq", ' '), ALL, Noted("mete always measures resource usage")),
    (value("array", 'a'), SBATCH, option!(Array, array)),
    (value("batch", ' '), SBATCH, Refused("use --constraint")),
    (value("bb", ' '), ALL, Refused(BUFFERS)),
    (value("bbf", ' '), ALL, Refused(BUFFERS)),
    (optional("bcast", ' '), SRUN, Refused(BROADCAST)),
    (value("bcast-exclude", ' '), SRUN, Noted(BROADCAST)),
    (value("begin", 'b'), ALL, option!(Begin, moment)),
    (flag("bell", ' '), SALLOC, Noted("mete does not ring the terminal bell")),
    // Slurm has no --checkpoint, so there this prefix is not ambiguous.
    (value("ch", ' '), SBATCH, Alias("chdir")),
    (value("chdir", 'D'), ALL, option!(Chdir)),
    (value("checkpoint", ' '), SBATCH, Job(Request::checkpoint)),
    (value("cluster", 'M'), ALL, Alias("clusters")),
    (value("cluster-constraint", ' '), ALL, Noted(CLUSTER)),
    (value("clusters", 'M'), ALL, Own),
    (value("comment", ' '), ALL, field!(slurm.comment)),
    (optional("compress", ' '), SRUN, Noted(BROADCAST)),
    (flag("consolidate-segments", ' '), ALL, Noted(TOGETHER)),
    (value("constraint", 'C'), ALL, Job(Request::features)),
    (value("container", ' '), ALL, Refused(IMAGE)),
    (flag("container-entrypoint", ' '), SBATCH | SRUN, Own),
    (flag("container-entrypoint-log", ' '), SBATCH | SRUN, Implied),
    (value("container-env", ' '), SBATCH | SRUN, Own),
    (value("container-id", ' '), ALL, Refused(IMAGE)),
    (value("container-image", ' '), SALLOC, Refused(IMAGE)),
    (value("container-image", ' '), SBATCH | SRUN, Own),
    (flag("container-mount-home", ' '), SBATCH | SRUN, Own),
    (value("container-mounts", ' '), SBATCH | SRUN, Own),
    (value("container-name", ' '), SBATCH | SRUN, Own),
    (flag("container-readonly", ' '), SBATCH | SRUN, Own),
    (flag("container-remap-root", ' '), SBATCH | SRUN, Own),
    (value("container-save", ' '), SBATCH, Refused("use srun --container-save")),
    (value("container-save", ' '), SRUN, Own),
    (value("container-unshare", ' '), SBATCH | SRUN, Noted("containers share the job's namespaces")),
    (value("container-workdir", ' '), SBATCH | SRUN, Own),
    (flag("container-writable", ' '), SBATCH | SRUN, Own),
    (flag("contiguous", ' '), ALL, Noted("mete has no node ordering")),
    (value("core-spec", 'S'), ALL, Noted(SYSTEM_CORES)),
    (value("cores-per-socket", ' '), ALL, Noted(PLACEMENT)),
    (value("cpu-bind", ' '), SRUN, Own),
    (value("cpu-freq", ' '), ALL, Noted("mete does not set CPU frequencies")),
    (value("cpu_bind", ' '), SRUN, Alias("cpu-bind")),
    (value("cpus-per-gpu", ' '), ALL, field!(slurm.cpus_per_gpu, count)),
    (value("cpus-per-task", 'c'), ALL, field!(slurm.cpus_per_task, count)),
    (value("deadline", ' '), ALL, option!(Deadline, moment)),
    (value("delay-boot", ' '), ALL, Noted(BOOT)),
    (value("dependency", 'd'), ALL, Job(Request::dependency)),
    (flag("disable-status", 'X'), SRUN, Own),
    (value("distribution", 'm'), ALL, Echoed),
    (value("epilog", ' '), SRUN, Own),
    (value("error", 'e'), SBATCH, option!(Err, file)),
    (value("error", 'e'), SRUN, Own),
    (flag("exact", ' '), SRUN, Own),
    (value("exclude", 'x'), ALL, Job(Request::exclude)),
    (optional("exclusive", ' '), ALL, field!(slurm.exclusive, exclusive)),
    (value("export", ' '), SBATCH | SRUN, Own),
    (value("export-file", ' '), SBATCH, Own),
    (flag("external-launcher", ' '), SRUN, Own),
    (value("extra", ' '), ALL, Noted("use --comment")),
    (value("extra-node-info", 'B'), ALL, Noted(PLACEMENT)),
    (optional("get-user-env", ' '), SBATCH, Own),
    (optional("get-user-env", ' '), SALLOC, Noted("the command runs on this host, with your variables")),
    (value("gid", ' '), ALL, Limited(values::is_own_group, USER)),
    (value("gpu-bind", ' '), ALL, Echoed),
    (value("gpu-freq", ' '), ALL, Noted("mete does not set GPU frequencies")),
    (value("gpus", 'G'), ALL, Job(|it, text| it.gpus(text, |slurm| &mut slurm.gpus))),
    (value("gpus-per-node", ' '), ALL, Job(Request::gpus_per_node)),
    (value("gpus-per-socket", ' '), ALL, Job(Request::gpus_per_socket)),
    (value("gpus-per-task", ' '), ALL, Job(|it, text| it.gpus(text, |slurm| &mut slurm.gpus_per_task))),
    (value("gres", ' '), ALL, Job(Request::gres)),
    (value("gres-flags", ' '), ALL, Noted(NUMA)),
    (flag("help", 'h'), ALL, Own),
    (value("het-group", ' '), SRUN, Own),
    (value("hint", ' '), ALL, Job(Request::hint)),
    (flag("hold", 'H'), ALL, Job(|it, _| it.set(JobOption::Hold))),
    (flag("ignore-pbs", ' '), SBATCH, Own),
    (optional("immediate", 'I'), SRUN | SALLOC, Own),
    // This was a unique prefix before --interactive.
    (value("in", ' '), SRUN, Alias("input")),
    (value("input", 'i'), SBATCH | SRUN, Own),
    (flag("interactive", ' '), SRUN, Own),
    (value("job-name", 'J'), ALL, option!(Name)),
    (value("jobid", ' '), SRUN, Own),
    (optional("kill-command", 'K'), SALLOC, Own),
    (optional("kill-on-bad-exit", 'K'), SRUN, Own),
    (value("kill-on-invalid-dep", ' '), SBATCH, Job(Request::kill_on_invalid_dependency)),
    (flag("label", 'l'), SRUN, Own),
    (value("licenses", 'L'), ALL, Job(Request::licences)),
    (value("mail-type", ' '), ALL, option!(MailOn, mail_types)),
    (value("mail-user", ' '), ALL, option!(MailTo)),
    (value("mcs-label", ' '), ALL, Refused("mete has no MCS labels")),
    (value("mem", ' '), ALL, Job(|it, text| it.memory(text, |slurm| slurm.memory_per_node_bytes.insert(0)))),
    (value("mem-bind", ' '), ALL, Noted(NUMA)),
    (value("mem-per-cpu", ' '), ALL, Job(|it, text| it.memory(text, |slurm| &mut slurm.memory_per_cpu_bytes))),
    (value("mem-per-gpu", ' '), ALL, Job(|it, text| it.memory(text, |slurm| &mut slurm.memory_per_gpu_bytes))),
    (value("mincpus", ' '), ALL, field!(slurm.min_cpus_per_node, count)),
    (value("mpi", ' '), SRUN, Own),
    (value("msg-timeout", ' '), SRUN, Noted(TUNING)),
    (flag("multi-prog", ' '), SRUN, Own),
    (value("network", ' '), ALL, Noted("use --constraint with a node label")),
    (optional("nice", ' '), ALL, Job(|it, text| it.set(JobOption::Priority(values::nice(text)?)))),
    (flag("no-allocate", 'Z'), SRUN, Refused("every task needs an allocation")),
    (flag("no-bell", ' '), SALLOC, Implied),
    (flag("no-container-entrypoint", ' '), SBATCH | SRUN, Implied),
    (flag("no-container-mount-home", ' '), SBATCH | SRUN, Own),
    (flag("no-container-remap-root", ' '), SBATCH | SRUN, Implied),
    (optional("no-kill", 'k'), ALL, Noted("a job always ends or restarts when it loses a node")),
    (flag("no-requeue", ' '), SBATCH, Job(|it, _| it.set(JobOption::Requeue(false)))),
    (flag("no-shell", ' '), SALLOC, Own),
    (value("nodefile", 'F'), ALL, field!(slurm.required_nodes, node_file)),
    (value("nodelist", 'w'), ALL, field!(slurm.required_nodes, node_names)),
    (value("nodes", 'N'), ALL, Job(Request::nodes)),
    (value("ntasks", 'n'), ALL, field!(slurm.tasks, count)),
    (value("ntasks-per-core", ' '), ALL, Job(Request::per_core)),
    (value("ntasks-per-gpu", ' '), ALL, field!(slurm.tasks_per_gpu, count)),
    (value("ntasks-per-node", ' '), ALL, field!(slurm.tasks_per_node, count)),
    (value("ntasks-per-socket", ' '), ALL, Noted("use --ntasks-per-node")),
    (optional("oom-kill-step", ' '), ALL, Limited(|it| it == "0", "use srun --kill-on-bad-exit")),
    (value("open-mode", ' '), SBATCH, Job(Request::open_mode)),
    (value("open-mode", ' '), SRUN, Own),
    (value("output", 'o'), SBATCH, option!(Out, file)),
    (value("output", 'o'), SRUN, Own),
    (flag("overcommit", 'O'), ALL, Job(|it, _| { it.slurm.overcommit = true; Ok(()) })),
    (flag("overlap", ' '), SRUN, Own),
    (flag("oversubscribe", 's'), ALL, Noted("requested CPUs are not shared with other jobs")),
    (flag("parsable", ' '), SBATCH, Own),
    (value("partition", 'p'), ALL, field!(slurm.partition)),
    (value("power", ' '), ALL, Noted("mete does not manage power")),
    (value("prefer", ' '), ALL, Noted("mete has no soft constraints; use --constraint")),
    (flag("preserve-env", 'E'), SRUN, Own),
    (value("priority", ' '), ALL, Job(|it, text| it.set(JobOption::Priority(text.parse().map_err(|_| "expected a whole number")?)))),
    (value("profile", ' '), ALL, Noted("use mete batch stats to see resource usage")),
    (value("prolog", ' '), SRUN, Own),
    (optional("propagate", ' '), SBATCH, Own),
    (optional("propagate", ' '), SRUN, Noted("tasks always inherit the limits of srun")),
    (flag("pty", ' '), SRUN, Own),
    (value("qos", 'q'), ALL, field!(slurm.qos)),
    (flag("quiet", 'Q'), ALL, Own),
    (flag("quit-on-interrupt", ' '), SRUN, Own),
    (flag("reboot", ' '), ALL, Noted(BOOT)),
    (value("relative", 'r'), SRUN, Own),
    (flag("requeue", ' '), SBATCH, Job(|it, _| it.set(JobOption::Requeue(true)))),
    (value("reservation", ' '), ALL, option!(Reservation)),
    (value("resources", ' '), ALL, Refused("use --licenses")),
    (optional("resv-ports", ' '), ALL, Noted("use mete submit --ports")),
    (value("segment", ' '), ALL, Noted(TOGETHER)),
    (optional("send-libs", ' '), SRUN, Noted(BROADCAST)),
    (value("signal", ' '), ALL, Job(Request::signal)),
    (value("slurmd-debug", ' '), SRUN, Noted("see the agent's log")),
    (value("sockets-per-node", ' '), ALL, Noted(PLACEMENT)),
    (flag("spread-job", ' '), ALL, Job(|it, _| { it.slurm.spread = true; Ok(()) })),
    (flag("spread-segments", ' '), ALL, Noted(TOGETHER)),
    (flag("stepmgr", ' '), ALL, Implied),
    (value("switches", ' '), ALL, Job(Request::switches)),
    (value("task-epilog", ' '), SRUN, Own),
    (value("task-prolog", ' '), SRUN, Own),
    (value("tasks-per-node", ' '), ALL, Alias("ntasks-per-node")),
    (flag("test-only", ' '), SBATCH, Own),
    (flag("test-only", ' '), SRUN, Refused("use sbatch --test-only")),
    (value("thread-spec", ' '), ALL, Noted(SYSTEM_CORES)),
    (value("threads", 'T'), SRUN, Noted(TUNING)),
    (value("threads-per-core", ' '), ALL, Job(Request::per_core)),
    (value("time", 't'), ALL, Job(|it, text| it.time(JobOption::Time, text))),
    (value("time-min", ' '), ALL, Job(|it, text| it.time(JobOption::TimeMin, text))),
    (value("tmp", ' '), ALL, option!(Disk, size)),
    (value("tres-bind", ' '), ALL, Noted("it applies only to gres/gpu, under Slurm 25.11; use --gpu-bind")),
    (value("tres-per-task", ' '), ALL, Job(Request::per_task)),
    (value("uid", ' '), ALL, Limited(values::is_own_user, USER)),
    (flag("unbuffered", 'u'), SRUN, Own),
    (flag("usage", ' '), ALL, Own),
    (flag("use-min-nodes", ' '), ALL, Own),
    (flag("verbose", 'v'), ALL, Own),
    (flag("version", 'V'), ALL, Own),
    (flag("wait", 'W'), SBATCH, Own),
    (value("wait", 'W'), SRUN, Own),
    (value("wait-all-nodes", ' '), SBATCH | SALLOC, Implied),
    (flag("wait-for-children", ' '), SRUN, Own),
    (value("wckey", ' '), ALL, Echoed),
    (flag("whole", ' '), SRUN, Own),
    (value("workdir", ' '), SBATCH, Alias("chdir")),
    (value("wrap", ' '), SBATCH, Own),
    (optional("x11", ' '), SBATCH, Refused("a batch job has no display; use srun or salloc")),
    (optional("x11", ' '), SRUN | SALLOC, Own),
];

/// A command that requests resources.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Command {
    /// `sbatch` and `#SBATCH` lines.
    Sbatch,
    /// `srun`.
    Srun,
    /// `salloc`.
    Salloc,
}

impl Command {
    pub(crate) fn is_in(self, commands: Commands) -> bool {
        let own = match self {
            Self::Sbatch => SBATCH,
            Self::Srun => SRUN,
            Self::Salloc => SALLOC,
        };
        commands & own != 0
    }

    pub(crate) fn rows(self) -> impl Iterator<Item = (Opt, Rule)> {
        let own = TABLE.iter().filter(move |row| self.is_in(row.1));
        own.map(|row| (row.0, row.2))
    }

    pub(crate) fn row(self, name: &str) -> Option<(Opt, Rule)> {
        self.rows().find(|row| row.0.long == name)
    }
}
