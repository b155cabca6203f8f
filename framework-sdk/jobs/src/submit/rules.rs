//! Job options for scheduling, retries, output files and placement. Each is both a flag and a
//! job-file key.

use clap::Args;
use mete_proto::batch::v1 as wire;
use mete_proto::batch::v1::{Conditions, JobSpec, OutputFiles, Warning};
use mete_proto::types::v1::Constraints;
use mete_sdk::model::task::Checkpoint;
use mete_sdk::model::{Span, signal};
use schemars::JsonSchema;
use serde::Deserialize;

use super::moments::Moment;
use super::values;

/// When a job runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
#[command(next_help_heading = "Scheduling")]
pub struct When {
    /// Wait for other jobs: afterok:train-41,afterany:prep-3/0-4 waits for both, and ? instead of
    /// the comma for either. Other types: after, afternotok, aftercorr, singleton
    #[arg(short = 'd', long, value_name = "SPEC", value_parser = values::some_text)]
    pub dependency: Option<String>,
    /// Wait for a job: JOB or JOB:ok, JOB:notok, JOB:any, JOB:begun, JOB:each; may be repeated
    #[arg(long, value_name = "JOB[:HOW]", value_parser = values::after)]
    #[schemars(with = "Vec<String>")]
    pub after: Vec<After>,
    /// Keep the job pending instead of cancelling it if a dependency can never be met
    #[arg(long)]
    pub keep_unmet: bool,
    /// Hold the job until `batch release`
    #[arg(long)]
    pub hold: bool,
    /// Do not start before this time: now+2h, 16:00 or 2026-07-01T08:00
    #[arg(long, value_name = "WHEN")]
    #[schemars(with = "String")]
    pub begin: Option<Moment>,
    /// Cancel the job if it cannot finish by this time
    #[arg(long, value_name = "WHEN")]
    #[schemars(with = "String")]
    pub deadline: Option<Moment>,
}

/// How a job ends and when it is retried.
#[derive(Clone, Debug, Default, PartialEq, Eq, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
#[command(next_help_heading = "Termination and retries")]
pub struct Ends {
    /// Signal the command this long before its time limit or eviction, such as USR1@60s
    #[arg(long, value_name = "SIGNAL@SPAN")]
    #[schemars(with = "String")]
    pub signal: Option<SignalAhead>,
    /// How often the command saves its state, such as 30m, or notice if it does so on --signal or
    /// SIGTERM. Preemption prefers the jobs that lose least
    #[arg(long, value_name = "WHEN")]
    #[serde(deserialize_with = "checkpoint")]
    #[schemars(with = "String")]
    pub checkpoint: Option<Checkpoint>,
    /// Retry only these failures: exit codes, signals such as SIGKILL, or reasons such as
    /// OUT_OF_MEMORY and TIME_LIMIT
    #[arg(long, value_name = "LIST", value_delimiter = ',', value_parser = values::some_text)]
    pub retry_on: Vec<String>,
    /// Exit codes that count as success in addition to 0
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    pub success_codes: Vec<u8>,
    /// Do not requeue the job after a node failure or preemption
    #[arg(long)]
    pub no_requeue: bool,
    /// Requeue it then, even if the site's default is not to
    #[arg(long, conflicts_with = "no_requeue")]
    pub requeue: bool,
    /// Treat the failure of one of its devices as a node failure; by default the job continues
    #[arg(long)]
    pub end_with_device: bool,
}

fn checkpoint<'de, D: serde::Deserializer<'de>>(from: D) -> Result<Option<Checkpoint>, D::Error> {
    let parsed = String::deserialize(from)?.parse();
    parsed.map(Some).map_err(serde::de::Error::custom)
}

/// Where output goes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
#[command(next_help_heading = "Output")]
pub struct Files {
    /// Write output to this file on the node instead of the log, such as %x-%j.out (%x name, %j job
    /// number, %A array, %a index, %N node, %u user, %t rank)
    #[arg(long, value_name = "PATTERN", value_parser = values::some_text)]
    pub out: Option<String>,
    /// Write stderr to a separate file
    #[arg(long, value_name = "PATTERN", value_parser = values::some_text)]
    pub err: Option<String>,
    /// Append to the files; otherwise an element's first attempt empties those that are its own
    #[arg(long)]
    pub append: bool,
}

/// Where a job may run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
#[command(next_help_heading = "Placement")]
pub struct Places {
    /// Require matching node labels or devices: disk=ssd, zone!=a|b, rack, !old, node=n1|n2,
    /// dev/gpu:memory_gib>=40; may be repeated
    #[arg(long, value_name = "TEST", value_delimiter = ',', value_parser = values::some_text)]
    pub constraint: Vec<String>,
    /// Place all tasks on nodes with the same value of this label, such as rack; rack? makes it a
    /// preference
    #[arg(long, value_name = "LABEL", value_parser = values::some_text)]
    pub together: Vec<String>,
    /// Spread tasks over a label's values: zone spreads evenly, node:2 allows at most 2 per node
    #[arg(long, value_name = "LABEL[:MOST]", value_parser = values::some_text)]
    pub spread: Option<String>,
    /// Allow nodes with this taint; may be repeated
    #[arg(long, value_name = "TAINT", value_parser = values::some_text)]
    pub tolerate: Vec<String>,
    /// Let a gang wait for a placement within this many racks, or domains of the cluster's narrowest
    /// topology level, such as 1@30m. The wait ends after the span, by default 5m
    #[arg(long, value_name = "COUNT[@SPAN]")]
    #[schemars(with = "String")]
    pub switches: Option<Switches>,
    /// Let the ranks of a gang on one node share /dev/shm, IPC and their GPUs, as NCCL needs
    #[arg(long)]
    pub share_node: bool,
}

/// A bound on the switches of a job, and how long it waits for that.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "toml::Value")]
pub struct Switches {
    /// 0 = any number.
    pub max: u32,
    /// `None` = the default.
    pub wait: Option<Span>,
}

impl TryFrom<toml::Value> for Switches {
    type Error = String;

    fn try_from(value: toml::Value) -> Result<Self, String> {
        let count = value.as_integer().map(|it| it.to_string());
        count
            .as_deref()
            .or(value.as_str())
            .unwrap_or_default()
            .parse()
    }
}

impl std::str::FromStr for Switches {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        Self::parse(text, |it| {
            it.parse::<Span>().or_else(|_| values::some_time(it))
        })
    }
}

impl Switches {
    /// Parses `COUNT[@TIME]`, given the syntax of times.
    pub fn parse(text: &str, time: impl Fn(&str) -> Result<Span, String>) -> Result<Self, String> {
        let (max, wait) = text.split_once('@').unzip();
        let max = max.unwrap_or(text).trim().parse::<u32>();
        Ok(Self {
            max: max.map_err(|_| "expected a number of switches, optionally with @ and a time")?,
            wait: wait.map(time).transpose()?,
        })
    }
}

/// A dependency in Slurm's syntax, converted from `JOB:HOW`.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct After(pub String);

impl TryFrom<String> for After {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        values::after(&text)
    }
}

/// A signal that is sent some time before a task is stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct SignalAhead {
    /// Its number.
    pub signal: u8,
    /// How long before.
    pub before: Span,
}

impl TryFrom<String> for SignalAhead {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl std::str::FromStr for SignalAhead {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (signal, before) = text.split_once('@').unwrap_or((text, "60s"));
        Ok(Self {
            signal: signal_number(signal)?,
            before: values::some_time(before)?,
        })
    }
}

/// `USR1`, `SIGUSR1` or `10`.
pub fn signal_number(text: &str) -> Result<u8, String> {
    let upper = text.to_uppercase();
    let name = upper.strip_prefix("SIG").unwrap_or(&upper);
    let named = signal::number_of(&format!("SIG{name}"));
    let number = named.or_else(|| name.parse().ok().filter(|number| (1..=64).contains(number)));
    number.ok_or_else(|| format!("'{text}' is not a signal; use a name such as USR1, or a number"))
}

/// Applies all four groups, overriding what `spec` already contains.
pub fn apply((when, ends, files, places): (&When, &Ends, &Files, &Places), spec: &mut JobSpec) {
    let mut conditions = spec.conditions.take().unwrap_or_default();
    apply_when(when, &mut conditions);
    spec.conditions = (conditions != Conditions::default()).then_some(conditions);
    apply_ends(ends, spec);
    let mut out = spec.files.take().unwrap_or_default();
    out.output = files.out.clone().unwrap_or(out.output);
    out.error = files.err.clone().unwrap_or(out.error);
    out.append |= files.append;
    spec.files = (out != OutputFiles::default()).then_some(out);
    apply_places(places, spec);
}

fn apply_when(when: &When, conditions: &mut Conditions) {
    let after = when.after.iter().map(|after| after.0.clone());
    let dependencies: Vec<String> = when.dependency.iter().cloned().chain(after).collect();
    if !dependencies.is_empty() {
        conditions.dependency = dependencies.join(",");
    }
    conditions.keep_unmet |= when.keep_unmet;
    conditions.held |= when.hold;
    if let Some(begin) = when.begin {
        conditions.begin_ms = begin.0;
    }
    if let Some(deadline) = when.deadline {
        conditions.deadline_ms = deadline.0;
    }
}

fn apply_ends(ends: &Ends, spec: &mut JobSpec) {
    if let Some(ahead) = ends.signal {
        spec.warning = Some(Warning {
            signal: ahead.signal.into(),
            before_ms: ahead.before.0,
            steps: false,
        });
    }
    let mut all = spec.ends.take().unwrap_or_default();
    if !ends.retry_on.is_empty() {
        all.retry_on.clone_from(&ends.retry_on);
    }
    if !ends.success_codes.is_empty() {
        let codes = ends.success_codes.iter();
        all.success_codes = codes.map(|code| u32::from(*code)).collect();
    }
    if let Some(checkpoint) = ends.checkpoint {
        crate::checkpoint::set(&mut all, checkpoint);
    }
    if ends.no_requeue || ends.requeue {
        (all.no_requeue, all.requeue) = (ends.no_requeue, !ends.no_requeue);
    }
    all.end_with_device |= ends.end_with_device;
    spec.ends = (all != wire::Ends::default()).then_some(all);
}

fn apply_places(places: &Places, spec: &mut JobSpec) {
    let mut all = spec.constraints.take().unwrap_or_default();
    for test in &places.constraint {
        // A constraint tests either device attributes or node labels.
        if test.starts_with("dev/") {
            all.devices.push(test.clone());
        } else {
            all.nodes.push(test.clone());
        }
    }
    all.together.extend(places.together.iter().cloned());
    all.tolerates.extend(places.tolerate.iter().cloned());
    all.spread = places.spread.clone().unwrap_or(all.spread);
    spec.share_node |= places.share_node;
    if let Some(Switches { max, wait }) = places.switches {
        let wait = wait.unwrap_or(mete_sdk::model::Switches::DEFAULT_WAIT);
        (spec.max_switches, spec.switch_wait_ms) = (max, wait.0);
    }
    spec.constraints = (all != Constraints::default()).then_some(all);
}
