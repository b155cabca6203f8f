//! Flags, text and JSON of the settings for defaults, owned nodes and usage.

use clap::Args;
use mete_cli::command::Client;
use mete_cli::error::{CliError, Outcome};
use mete_cli::output::view;
use mete_cli::output::view::Counts;
use mete_model::quota::Kind;
use mete_model::quota::sharing::{Sharing, SharingKey, SharingPatch};
use mete_model::{Code, MilliCpu, Span};
use mete_proto::admin::v1 as admin;
use mete_proto::convert::{At, Faults, read_sharing};
use mete_proto::types::v1::SharingSettings;

/// The flags for defaults, owned nodes and usage.
#[derive(Clone, Debug, Default, PartialEq, Eq, Args)]
pub struct SharingFlags {
    /// The reclaim, grace and max_band of roles in this subtree that do not set their own
    #[arg(long, value_name = "KEY=VALUE")]
    defaults: Vec<String>,
    /// Drop the role's own reclaim, grace or max_band, so that the defaults apply
    #[arg(long, value_name = "KEY")]
    inherit: Vec<String>,
    /// Nodes that the role owns, comma-separated; replaces the stored list
    #[arg(long, value_name = "NAMES")]
    nodes: Vec<String>,
    /// How many nodes the role owns from its pool, beside the named ones
    #[arg(long, value_name = "NUMBER")]
    pool_nodes: Option<String>,
    /// Label conditions that define the pool, such as rack=a; by default any node
    #[arg(long, value_name = "CONDITION")]
    pool: Vec<String>,
    /// Root only: the age up to which fair share spares protected tasks; by default always
    #[arg(long, value_name = "TIME")]
    protect_for: Option<String>,
    /// Root only: the half-life of past usage, by default 7d; 0 turns usage ranking off
    #[arg(long, value_name = "TIME")]
    usage_half_life: Option<String>,
    /// Root only: the weight of one CPU, GiB or device in usage; by default the dominant share
    #[arg(long, value_name = "KIND=WEIGHT")]
    usage_weights: Vec<String>,
    /// Root only: the node labels that name the levels of the network, narrowest first; by default
    /// rack,zone
    #[arg(long, value_name = "LABELS")]
    topology: Vec<String>,
    /// Root only: the cpu and mem that a node keeps for each free GPU, and lends to the spill band
    #[arg(long, value_name = "KIND=AMOUNT")]
    keep_per_gpu: Vec<String>,
    /// Root only: warn a task once all its GPUs have been idle for this long
    #[arg(long, value_name = "TIME")]
    idle_gpu_warn: Option<String>,
    /// Root only: this long after the warning, any job that waits for GPUs may preempt the task
    #[arg(long, value_name = "TIME")]
    idle_gpu_preempt: Option<String>,
}

impl SharingFlags {
    pub(super) fn sets_nodes(&self) -> bool {
        !self.nodes.is_empty() || self.pool_nodes.is_some() || !self.pool.is_empty()
    }

    pub(super) fn add_to(&self, patch: &mut SharingPatch) -> Outcome {
        for (key, values) in [
            ("defaults", self.defaults.as_slice()),
            ("inherit", self.inherit.as_slice()),
            ("nodes", self.nodes.as_slice()),
            ("pool_nodes", self.pool_nodes.as_slice()),
            ("pool", self.pool.as_slice()),
            ("protect_for", self.protect_for.as_slice()),
            ("usage_half_life", self.usage_half_life.as_slice()),
            ("usage_weights", self.usage_weights.as_slice()),
            ("topology", self.topology.as_slice()),
            ("keep_per_gpu", self.keep_per_gpu.as_slice()),
            ("idle_gpu_warn", self.idle_gpu_warn.as_slice()),
            ("idle_gpu_preempt", self.idle_gpu_preempt.as_slice()),
        ] {
            if !values.is_empty() {
                mete_client::quota::sharing::set(patch, key, &values.join(",")).map_err(|bad| {
                    CliError::new(Code::Usage, format!("--{}: {bad}", key.replace('_', "-")))
                })?;
            }
        }
        Ok(())
    }
}

/// Warns of new placement settings that do not suit the cluster's nodes.
pub(super) async fn warnings(client: &Client, set: &Sharing) -> Outcome<Vec<String>> {
    if set.topology.is_empty() && set.keep_per_gpu.is_empty() {
        return Ok(Vec::new());
    }
    let (_, rows) = client
        .cluster
        .list(admin::Kind::Node, admin::Filter::default())
        .await?;
    let nodes = Vec::from_iter(rows.into_iter().filter_map(mete_cli::nodes::of));
    let unknown = set
        .topology
        .iter()
        .filter(|label| nodes.iter().all(|it| !it.labels.contains_key(*label)));
    let unknown = unknown.map(|label| format!("no node has the label '{label}'"));
    let too_large = set.keep_per_gpu.iter().filter_map(|(kind, per_gpu)| {
        let node = nodes.iter().find(|node| {
            node.total.as_ref().is_some_and(|it| {
                let gpus = it
                    .devices
                    .iter()
                    .filter(|it| it.class.split('/').next() == Some("gpu"));
                let total = if *kind == Kind::Cpu {
                    it.cpu_milli
                } else {
                    it.memory_bytes
                };
                per_gpu.saturating_mul(gpus.count() as u64) >= total.max(1)
            })
        })?;
        Some(format!(
            "nodes such as {} keep all their {kind} for GPUs",
            node.name
        ))
    });
    Ok(unknown.chain(too_large).collect())
}

/// The settings in a response. They read as unset if only a later release understands them.
pub(super) fn read(message: Option<&SharingSettings>) -> Sharing {
    read_sharing(message, At::root("quota"), &mut Faults::default()).unwrap_or_default()
}

/// A setting as its flag takes it, but with rounded times; `None` if it is unset.
pub(super) fn text(sharing: &Sharing, key: SharingKey) -> Option<String> {
    let time = |span: Option<Span>| span.map(|span| span.to_string());
    let items: Vec<String> = match key {
        SharingKey::DefaultReclaim => vec![sharing.default_reclaim?.as_str().to_owned()],
        SharingKey::DefaultGrace => vec![time(sharing.default_grace)?],
        SharingKey::DefaultMaxBand => vec![sharing.default_max_band?.as_str().to_owned()],
        SharingKey::Nodes => sharing.nodes.iter().cloned().collect(),
        SharingKey::PoolNodes => vec![sharing.pool_nodes.to_string()],
        SharingKey::Pool => sharing.pool.iter().map(ToString::to_string).collect(),
        SharingKey::ProtectFor => vec![time(sharing.protect_for)?],
        SharingKey::UsageHalfLife => vec![time(sharing.usage_half_life)?],
        SharingKey::Topology => sharing.topology.clone(),
        SharingKey::KeepPerGpu => (sharing.keep_per_gpu.iter())
            .map(|(kind, it)| {
                format!(
                    "{kind}={}",
                    super::export::amount(kind, *it).trim_matches('"')
                )
            })
            .collect(),
        SharingKey::IdleGpuWarn => vec![time(sharing.idle_gpu_warn)?],
        SharingKey::IdleGpuPreempt => vec![time(sharing.idle_gpu_preempt)?],
        SharingKey::UsageWeights => (sharing.usage_weights.iter())
            .map(|(kind, milli)| format!("{kind}={}", MilliCpu(*milli)))
            .collect(),
    };
    sharing.has(key).then(|| items.join(","))
}

/// The name and text of each setting that is set.
pub(super) fn lines(sharing: &Sharing) -> Vec<(&'static str, String)> {
    let keys = SharingKey::ALL.iter();
    keys.filter_map(|key| Some((key.name(), text(sharing, *key)?)))
        .collect()
}

view! {
    struct SharingView(sharing: &Sharing) {
        default_reclaim: Option<String> = text(sharing, SharingKey::DefaultReclaim),
        default_grace_ms: Option<u64> = sharing.default_grace.map(|span| span.0),
        default_max_band: Option<String> = text(sharing, SharingKey::DefaultMaxBand),
        inherited: Vec<String> = sharing.inherited.iter().map(|it| it.name().to_owned()).collect(),
        explicit: Vec<String> = sharing.explicit.iter().map(|it| it.name().to_owned()).collect(),
        nodes: Vec<String> = sharing.nodes.iter().cloned().collect(),
        pool_nodes: u32 = sharing.pool_nodes,
        pool: Vec<String> = sharing.pool.iter().map(ToString::to_string).collect(),
        protect_for_ms: Option<u64> = sharing.protect_for.map(|span| span.0),
        usage_half_life_ms: Option<u64> = sharing.usage_half_life.map(|span| span.0),
        usage_weights_milli: Counts =
            sharing.usage_weights.iter().map(|(kind, it)| (kind.to_string(), *it)).collect(),
        topology: Vec<String> = sharing.topology.clone(),
        keep_per_gpu: Counts =
            sharing.keep_per_gpu.iter().map(|(kind, it)| (kind.to_string(), *it)).collect(),
        idle_gpu_warn_ms: Option<u64> = sharing.idle_gpu_warn.map(|span| span.0),
        idle_gpu_preempt_ms: Option<u64> = sharing.idle_gpu_preempt.map(|span| span.0),
    }
}
