//! The translation rule for every `sbatch` option.

use super::layout::SbatchRequest;
use super::option::JobOption;
use super::values;
use Rule::{Implied, Noted, Refused, Translate};
use Takes::{Nothing, OptionalValue, Value};

/// Whether a value follows an option.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Takes {
    Nothing,
    /// Only with `=`.
    OptionalValue,
    Value,
}

/// How an option is translated.
#[derive(Clone, Copy, Debug)]
pub(super) enum Rule {
    /// Parsed into the request by this function.
    Translate(fn(&mut SbatchRequest, &str) -> Result<(), String>),
    /// Accepted silently, because mete already behaves this way.
    Implied,
    /// Ignored with this note, because it does not affect execution.
    Noted(&'static str),
    /// Rejected with this advice.
    Refused(&'static str),
}

/// One option.
#[derive(Clone, Copy, Debug)]
pub(super) struct SbatchOption {
    pub(super) long: &'static str,
    /// A space if there is no short form.
    pub(super) short: char,
    pub(super) takes: Takes,
    pub(super) rule: Rule,
}

const fn known(long: &'static str, short: char, takes: Takes, rule: Rule) -> SbatchOption {
    SbatchOption {
        long,
        short,
        takes,
        rule,
    }
}

/// Stores the option's value as a positive number.
macro_rules! number {
    ($field:ident) => {
        Translate(|asked, text| {
            asked.$field = Some(values::count(text)?);
            Ok(())
        })
    };
}

/// Stores the option's value verbatim.
macro_rules! text {
    ($field:ident) => {
        Translate(|asked, text| {
            asked.$field = Some(text.to_owned());
            Ok(())
        })
    };
}

/// Passes the option's value to a job option.
macro_rules! option {
    ($option:ident) => {
        Translate(|asked, text| {
            asked.set(JobOption::$option(text.to_owned()));
            Ok(())
        })
    };
}

const MAIL: &str = "mete sends no mail; use mete batch wait JOB && mail …";
const WHOLE: &str = "request resources explicitly with -c, --mem and --gres";
const PLACES: &str = "use mete submit --align or --spread-cores";
const OWN: &str = "select the cluster with mete --context NAME";
const USER: &str = "a job's user cannot be chosen";
const BUFFERS: &str = "mete has no burst buffers; copy files in the script";
const IMAGE: &str = "use mete submit --image IMAGE";
const SYSTEM_CORES: &str = "reserve system cores in the agent's settings";
const BOOT: &str = "mete does not boot nodes for a job";
const NUMA: &str = "use mete submit --align numa";
const TOGETHER: &str = "use mete submit --together LABEL";
const COMMENT: &str = "mete does not store job comments";

/// All options, in alphabetical order, one per line.
#[rustfmt::skip]
pub(super) const TABLE: &[SbatchOption] = &[
    known("account", 'A', Value, text!(account)),
    known("acctg-freq", ' ', Value, Noted("mete always measures resource usage")),
    known("array", 'a', Value, option!(Array)),
    known("batch", ' ', Value, Refused("use --constraint")),
    known("bb", ' ', Value, Refused(BUFFERS)),
    known("bbf", ' ', Value, Refused(BUFFERS)),
    known("begin", 'b', Value, option!(Begin)),
    known("chdir", 'D', Value, option!(Chdir)),
    known("cluster-constraint", ' ', Value, Refused(OWN)),
    known("clusters", 'M', Value, Refused(OWN)),
    known("comment", ' ', Value, Noted(COMMENT)),
    known("constraint", 'C', Value, Translate(values::features)),
    known("container", ' ', Value, Refused(IMAGE)),
    known("container-id", ' ', Value, Refused(IMAGE)),
    known("contiguous", ' ', Nothing, Noted("mete has no node ordering")),
    known("core-spec", 'S', Value, Refused(SYSTEM_CORES)),
    known("cores-per-socket", ' ', Value, Refused(PLACES)),
    known("cpu-freq", ' ', Value, Refused("mete does not set CPU frequencies")),
    known("cpus-per-gpu", ' ', Value, Refused("use -c with the total number of CPUs")),
    known("cpus-per-task", 'c', Value, number!(cpus_per_task)),
    known("deadline", ' ', Value, option!(Deadline)),
    known("delay-boot", ' ', Value, Noted(BOOT)),
    known("dependency", 'd', Value, option!(Dependency)),
    known("distribution", 'm', Value, Noted("ranks are assigned node by node")),
    known("error", 'e', Value, Translate(|asked, text| asked.file(JobOption::Err, text))),
    known("exclude", 'x', Value, Translate(|asked, text| asked.nodes("!=", text))),
    known("exclusive", ' ', OptionalValue, Refused(WHOLE)),
    known("export", ' ', Value, text!(export)),
    known("export-file", ' ', Value, Refused("read the file in the script")),
    known("extra", ' ', Value, Noted(COMMENT)),
    known("extra-node-info", 'B', Value, Refused(PLACES)),
    known("get-user-env", ' ', OptionalValue, Noted("use #!/bin/bash -l for a login shell")),
    known("gid", ' ', Value, Refused(USER)),
    known("gpu-bind", ' ', Value, Refused("each task sees only its own devices")),
    known("gpu-freq", ' ', Value, Refused("mete does not set GPU frequencies")),
    known("gpus", 'G', Value, Translate(|asked, text| asked.gpus(text, 0))),
    known("gpus-per-node", ' ', Value, Translate(|asked, text| asked.gpus(text, 1))),
    known("gpus-per-socket", ' ', Value, Refused("use --gpus-per-node")),
    known("gpus-per-task", ' ', Value, Translate(|asked, text| asked.gpus(text, 2))),
    known("gres", ' ', Value, Translate(values::gres)),
    known("gres-flags", ' ', Value, Refused(NUMA)),
    known("hint", ' ', Value, Translate(values::hint)),
    known("hold", 'H', Nothing, Translate(|asked, _| asked.switch(JobOption::Hold))),
    known("ignore-pbs", ' ', Nothing, Implied),
    known("input", 'i', Value, Refused("use exec <FILE as the first command")),
    known("job-name", 'J', Value, Translate(values::name)),
    known("kill-on-invalid-dep", ' ', Value, Translate(values::unmet)),
    known("licenses", 'L', Value, Translate(values::licences)),
    known("mail-type", ' ', Value, Noted(MAIL)),
    known("mail-user", ' ', Value, Noted(MAIL)),
    known("mcs-label", ' ', Value, Refused("mete has no MCS labels")),
    known("mem", ' ', Value, Translate(|asked, text| asked.memory(text, false))),
    known("mem-bind", ' ', Value, Refused(NUMA)),
    known("mem-per-cpu", ' ', Value, Translate(|asked, text| asked.memory(text, true))),
    known("mem-per-gpu", ' ', Value, Refused("use --mem with the total memory")),
    known("mincpus", ' ', Value, Refused("use -c")),
    known("network", ' ', Value, Refused("use --constraint with a node label")),
    known("nice", ' ', OptionalValue, Translate(values::nice)),
    known("no-kill", 'k', OptionalValue, Refused("use mete submit --gang N --gang-min M")),
    known("no-requeue", ' ', Nothing, Translate(|asked, _| asked.switch(JobOption::NoRequeue))),
    known("nodefile", 'F', Value, Refused("use --nodelist")),
    known("nodelist", 'w', Value, Translate(|asked, text| asked.nodes("=", text))),
    known("nodes", 'N', Value, Translate(values::nodes)),
    known("ntasks", 'n', Value, number!(tasks)),
    known("ntasks-per-core", ' ', Value, Refused("use -c")),
    known("ntasks-per-gpu", ' ', Value, Refused("use -n and --gpus-per-task")),
    known("ntasks-per-node", ' ', Value, number!(tasks_per_node)),
    known("ntasks-per-socket", ' ', Value, Refused("use --ntasks-per-node")),
    known("open-mode", ' ', Value, Translate(values::open_mode)),
    known("output", 'o', Value, Translate(|asked, text| asked.file(JobOption::Out, text))),
    known("overcommit", 'O', Nothing, Refused("use mete submit --cpus with a fraction of a CPU")),
    known("oversubscribe", 's', Nothing, Noted("requested CPUs are not shared with other jobs")),
    known("parsable", ' ', Nothing, Implied),
    known("partition", 'p', Value, text!(partition)),
    known("power", ' ', Value, Refused("mete does not manage power")),
    known("prefer", ' ', Value, Noted("mete has no soft constraints; use --constraint")),
    known("priority", ' ', Value, option!(Priority)),
    known("profile", ' ', Value, Noted("use mete batch stats to see resource usage")),
    known("propagate", ' ', OptionalValue, Noted("tasks inherit the agent's resource limits")),
    known("qos", 'q', Value, text!(quality)),
    known("quiet", 'Q', Nothing, Implied),
    known("reboot", ' ', Nothing, Refused(BOOT)),
    known("requeue", ' ', Nothing, Implied),
    known("reservation", ' ', Value, Refused("use --role with a role that has a guarantee")),
    known("resv-ports", ' ', OptionalValue, Noted("METE_PORTS has a port for each rank")),
    known("segment", ' ', Value, Refused(TOGETHER)),
    known("signal", ' ', Value, Translate(values::signal)),
    known("sockets-per-node", ' ', Value, Refused(PLACES)),
    known("spread-job", ' ', Nothing, Translate(|asked, _| {
        asked.set(JobOption::SpreadOverNodes);
        Ok(())
    })),
    known("switches", ' ', Value, Refused(TOGETHER)),
    known("test-only", ' ', Nothing, Refused("use mete submit --dry-run")),
    known("thread-spec", ' ', Value, Refused(SYSTEM_CORES)),
    known("threads-per-core", ' ', Value, Translate(values::threads)),
    known("time", 't', Value, Translate(values::time)),
    known("time-min", ' ', Value, Translate(values::time_min)),
    known("tmp", ' ', Value, Translate(|asked, text| {
        asked.set(JobOption::Disk(values::bytes(text)?));
        Ok(())
    })),
    known("tres-per-task", ' ', Value, Refused("use -c and --gpus-per-task")),
    known("uid", ' ', Value, Refused(USER)),
    known("use-min-nodes", ' ', Nothing, Implied),
    known("verbose", 'v', Nothing, Implied),
    known("wait", 'W', Nothing, Refused("use mete submit --wait")),
    known("wait-all-nodes", ' ', Value, Noted("ranks always start together")),
    known("wckey", ' ', Value, Noted(COMMENT)),
    known("workdir", ' ', Value, option!(Chdir)),
    known("wrap", ' ', Value, Refused("use mete submit -- sh -c '…'")),
];
