//! The flags that describe the cluster of a replay, and the one that it is compared with.

use std::path::{Path, PathBuf};

use clap::ValueHint::FilePath;
use clap::{ArgGroup, Args};
use mete_cli::error::{CliError, Outcome};
use mete_cli::output::display::count;
use mete_model::{Inventory, MilliCpu};
use mete_replay::cluster::Cluster;
use mete_replay::trace::checkpoints::{Checkpoints, Share};

use super::live::Live;
use crate::cli::policy::import::failure;
use crate::cli::quota::scenario::roles;
use crate::daemon::fake_size::FakeSize;
use crate::daemon::machine::{self, FakeLabels};
use crate::values;

const MAX_NODES: u16 = 10_000;

fn node_count() -> impl clap::builder::TypedValueParser<Value = u32> {
    clap::value_parser!(u32).range(1..=i64::from(MAX_NODES))
}

/// Nodes, roles and a policy.
#[derive(Clone, Debug, Args)]
pub(super) struct Setup {
    /// Number of equal nodes
    #[arg(long, value_name = "N", required_unless_present_any = ["cluster", "slurm_conf", "history"], value_parser = node_count())]
    nodes: Option<u32>,
    /// Size of each node, such as cpu=64,mem=512GiB,gpu/a100=8 [default: 16 CPUs and 64GiB]
    #[arg(long, value_name = "KIND=AMOUNT,…", requires = "nodes")]
    node_size: Option<FakeSize>,
    /// Number of nodes in each rack
    #[arg(long, value_name = "N", value_parser = values::some, requires = "nodes")]
    rack_size: Option<u32>,
    /// Take the nodes and roles from this scenario file instead
    #[arg(long, value_name = "FILE", value_hint = FilePath, conflicts_with_all = ["nodes", "node_size", "rack_size"])]
    cluster: Option<PathBuf>,
    /// Take the nodes from Slurm's configuration instead
    #[arg(long, value_name = "FILE", value_hint = FilePath, conflicts_with_all = ["nodes", "node_size", "rack_size", "cluster"])]
    slurm_conf: Option<PathBuf>,
    /// Roles file, as `mete quota export` writes it
    #[arg(long, value_name = "FILE", value_hint = FilePath)]
    roles: Option<PathBuf>,
    /// Policy file, as `mete policy export` or `mete policy import` writes it
    #[arg(long, value_name = "FILE", value_hint = FilePath)]
    policy: Option<PathBuf>,
    /// Assume that jobs save their state: 1h, notice, or for a share of them 50%@1h
    #[arg(long, value_name = "[SHARE@]WHEN")]
    pub(super) checkpoints: Option<Checkpoints>,
    /// Assume that preemption suspends this share of the single-node jobs, also with GPUs, such as 100%
    #[arg(long, value_name = "SHARE")]
    pub(super) suspend: Option<Share>,
    #[arg(skip)]
    added: Option<(u32, FakeSize)>,
}

/// How the alternative differs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Args)]
#[command(group(ArgGroup::new("other_nodes").args(["vs_nodes", "vs_add_nodes", "vs_cluster", "vs_slurm_conf"])))]
pub(super) struct Versus {
    /// Compare with this policy
    #[arg(long, value_name = "FILE", value_hint = FilePath)]
    vs_policy: Option<PathBuf>,
    /// Compare with these checkpoints
    #[arg(long, value_name = "[SHARE@]WHEN")]
    vs_checkpoints: Option<Checkpoints>,
    /// Compare with suspension of this share of the jobs
    #[arg(long, value_name = "SHARE")]
    vs_suspend: Option<Share>,
    /// Compare with these roles
    #[arg(long, value_name = "FILE", value_hint = FilePath)]
    vs_roles: Option<PathBuf>,
    /// Compare with this many equal nodes
    #[arg(long, value_name = "N", value_parser = node_count())]
    vs_nodes: Option<u32>,
    /// Compare with this many further nodes
    #[arg(long, value_name = "N", value_parser = node_count())]
    vs_add_nodes: Option<u32>,
    /// Size of each of those nodes [default: --node-size]
    #[arg(long, value_name = "KIND=AMOUNT,…", conflicts_with_all = ["vs_cluster", "vs_slurm_conf"])]
    vs_node_size: Option<FakeSize>,
    /// Compare with the nodes and roles of this scenario file
    #[arg(long, value_name = "FILE", value_hint = FilePath)]
    vs_cluster: Option<PathBuf>,
    /// Compare with the nodes of this configuration of Slurm
    #[arg(long, value_name = "FILE", value_hint = FilePath)]
    vs_slurm_conf: Option<PathBuf>,
}

impl Setup {
    /// The alternative, if any flag asks for one.
    pub(super) fn changed(&self, flags: Versus) -> Outcome<Option<Self>> {
        if flags == Versus::default() {
            return Ok(None);
        }
        if self.nodes.is_none()
            && flags.vs_nodes.or(flags.vs_add_nodes).is_some() != flags.vs_node_size.is_some()
        {
            return Err(CliError::flag(
                "--vs-node-size",
                "give it together with --vs-nodes or --vs-add-nodes",
            ));
        }
        let (mut other, size) = (self.clone(), flags.vs_node_size.or(self.node_size.clone()));
        if flags.vs_nodes.is_some() || flags.vs_cluster.is_some() || flags.vs_slurm_conf.is_some() {
            (other.nodes, other.cluster, other.slurm_conf) =
                (flags.vs_nodes, flags.vs_cluster, flags.vs_slurm_conf);
        }
        match flags.vs_add_nodes {
            Some(count) => other.added = Some((count, size.unwrap_or_default())),
            None => other.node_size = size,
        }
        Ok(Some(Self {
            roles: flags.vs_roles.or(other.roles),
            policy: flags.vs_policy.or(other.policy),
            checkpoints: flags.vs_checkpoints.or(other.checkpoints),
            suspend: flags.vs_suspend.or(other.suspend),
            ..other
        }))
    }

    /// What the flags leave open is as in the `live` cluster.
    pub(super) fn build(&self, live: Option<&Live>) -> Outcome<Cluster> {
        let mut cluster = self
            .cluster
            .as_deref()
            .map(Cluster::read)
            .transpose()?
            .unwrap_or_default();
        let own = live.filter(|_| self.cluster.is_none());
        cluster.add_nodes(match (self.nodes, &self.slurm_conf) {
            (Some(count), _) => {
                self.equal_nodes("n", count, &self.node_size.clone().unwrap_or_default())?
            }
            (None, Some(path)) => slurm_nodes(path)?,
            (None, None) => own.map(|it| it.nodes.clone()).unwrap_or_default(),
        });
        if let Some((count, size)) = &self.added {
            cluster.add_nodes(self.equal_nodes("added", *count, size)?);
        }
        let changes = own
            .map(|it| it.roles.clone())
            .into_iter()
            .chain(self.roles.as_deref().map(roles).transpose()?);
        changes.for_each(|it| cluster.change_roles(it));
        match &self.policy {
            Some(path) => cluster.read_policy(path)?,
            None => cluster.set_policy(live.map(|it| it.policy.clone()).unwrap_or_default()),
        }
        if self.suspend.is_some() {
            cluster.choose_suspension();
        }
        Ok(cluster)
    }

    fn equal_nodes(
        &self,
        prefix: &str,
        count: u32,
        size: &FakeSize,
    ) -> Outcome<Vec<(String, Inventory)>> {
        machine::check_gpus("--node-size", size, count)?;
        let labels = FakeLabels::new(Vec::new(), self.rack_size)?;
        Ok((1..=count)
            .map(|it| {
                (
                    format!("{prefix}{it:05}"),
                    labels.add_to(machine::sized(size), it),
                )
            })
            .collect())
    }

    /// `16 nodes, policy new.toml`.
    pub(super) fn describe(&self) -> String {
        let file = self
            .cluster
            .as_ref()
            .or(self.slurm_conf.as_ref())
            .map(|it| format!("the nodes of {}", it.display()));
        let mut text = self
            .nodes
            .map(|it| count(it, "node"))
            .or(file)
            .unwrap_or_else(|| "the present cluster".to_owned());
        text.extend(
            self.added
                .iter()
                .map(|it| format!(" and {}", count(it.0, "further node"))),
        );
        text.extend(
            self.roles
                .iter()
                .map(|it| format!(", roles {}", it.display())),
        );
        text.extend(
            self.policy
                .iter()
                .map(|it| format!(", policy {}", it.display())),
        );
        text.extend(
            self.checkpoints
                .iter()
                .map(|it| format!(", checkpoints {it}")),
        );
        text.extend(self.suspend.map(|it| format!(", suspension of {it}")));
        text
    }
}

fn slurm_nodes(path: &Path) -> Outcome<Vec<(String, Inventory)>> {
    let machines = mete_slurm::import::machines(path).map_err(failure)?;
    if !(1..=MAX_NODES.into()).contains(&machines.len())
        || machines
            .iter()
            .any(|it| it.cpus > mete_model::cpu_set::LARGEST_CPU.into())
    {
        return Err(CliError::flag(
            "--slurm-conf",
            format!(
                "{} must describe 1 to {MAX_NODES} nodes of possible sizes",
                path.display()
            ),
        ));
    }
    let nodes = machines.into_iter().map(|it| {
        let default = FakeSize::default();
        let size = FakeSize {
            cpu: MilliCpu(it.cpus * 1000),
            memory: it.memory.unwrap_or(default.memory),
            gpus: it.gpus,
            ..default
        };
        (
            it.name,
            Inventory {
                labels: it.labels,
                ..machine::sized(&size)
            },
        )
    });
    Ok(nodes.collect())
}
