//! The nodes and pods of a trace in the format of Alibaba's `cluster-trace-gpu-v2023`.

use std::path::Path;

use mete_cli::error::Outcome;
use mete_model::text::{check_node_name, is_word};
use mete_model::{Bytes, ClaimId, TaskId};
use mete_replay::table::{self, Row};
use mete_sdk::Claim;
use mete_testing::NodeBuilder;

/// The most devices that a master accepts of one node or task.
const MAX_GPUS: u32 = 4096;

/// One node.
#[derive(Clone, Debug)]
pub(super) struct Node {
    pub(super) name: String,
    pub(super) cpus: u32,
    pub(super) memory: Bytes,
    pub(super) gpus: u32,
    pub(super) model: String,
}

impl Node {
    /// As a node of the test broker.
    pub(super) fn describe(&self, builder: NodeBuilder) -> NodeBuilder {
        // A zero run time makes a task without its own run time run until it is killed.
        let builder = builder
            .cpus(self.cpus)
            .memory(self.memory)
            .tasks_run(std::time::Duration::ZERO, 0);
        if self.model.is_empty() {
            builder.devices(self.gpus, "gpu")
        } else {
            builder.gpus(self.gpus, &self.model)
        }
    }
}

/// One pod.
#[derive(Clone, Debug)]
pub(super) struct Pod {
    pub(super) name: String,
    pub(super) cpu_milli: u64,
    pub(super) memory: Bytes,
    pub(super) gpus: u32,
    gpu_milli: u32,
    /// The acceptable GPU models; empty for any.
    pub(super) models: Vec<String>,
    /// `BE`: of role `batch`; everything else is of role `service`.
    pub(super) best_effort: bool,
    /// Seconds from the start of the trace.
    pub(super) created: u64,
    /// Seconds from the start of the trace.
    pub(super) ended: u64,
}

impl Pod {
    /// Thousandths of each of its GPUs: only a single one is shared.
    pub(super) fn milli_per_gpu(&self) -> u32 {
        match (self.gpus, self.gpu_milli) {
            (1, milli @ 1..1000) => milli,
            _ => 1000,
        }
    }

    /// As a claim of one task.
    pub(super) fn claim(&self) -> Claim {
        let claim = Claim::cpu_milli(self.cpu_milli)
            .memory(self.memory)
            .count(1);
        let claim = match (self.gpus, self.milli_per_gpu()) {
            (0, _) => return claim,
            (count, 1000) => claim.gpus(count),
            (_, milli) => claim.device_milli("gpu", milli),
        };
        match self.models.as_slice() {
            [] => claim,
            [model] => claim.model(model),
            models => claim.gpu_models(models),
        }
    }

    /// A pod that needs these GPUs and one CPU.
    #[cfg(test)]
    pub(super) fn with_gpus(gpus: u32, gpu_milli: u32) -> Self {
        Self {
            name: "pod".to_owned(),
            cpu_milli: 1000,
            memory: Bytes(1),
            gpus,
            gpu_milli,
            models: Vec::new(),
            best_effort: false,
            created: 0,
            ended: 0,
        }
    }
}

fn memory(row: &Row<'_>) -> Result<Bytes, String> {
    Ok(Bytes(u64::from(row.number::<u32>("memory_mib")?) << 20))
}

fn gpus(row: &Row<'_>, column: &str) -> Result<u32, String> {
    let count = Some(row.number::<u32>(column)?).filter(|count| *count <= MAX_GPUS);
    count.ok_or_else(|| format!("{column} must be at most {MAX_GPUS}"))
}

/// A model in lower case; empty if the cell is, or holds a tool's word for a missing value.
fn model(text: &str) -> Result<String, String> {
    match text.trim().to_lowercase().as_str() {
        "" | "-" | "na" | "n/a" | "nan" | "none" | "null" => Ok(String::new()),
        model if is_word(model, 63) => Ok(model.to_owned()),
        _ => Err(format!(
            "'{text}' is not a GPU model; use one word, such as V100"
        )),
    }
}

/// The nodes, in file order.
pub(super) fn nodes(path: &Path) -> Outcome<Vec<Node>> {
    table::read(path, &["sn", "cpu_milli", "memory_mib", "gpu"], |row| {
        check_node_name(row.text("sn")).map_err(|bad| bad.to_string())?;
        Ok(Node {
            name: row.text("sn").to_owned(),
            cpus: row.number::<u32>("cpu_milli")? / 1000,
            memory: memory(row)?,
            gpus: gpus(row, "gpu")?,
            model: model(row.text("model"))?,
        })
    })
}

/// The pods, in file order. Their times are read only `with_times`.
pub(super) fn pods(path: &Path, with_times: bool) -> Outcome<Vec<Pod>> {
    let mut required = vec!["name", "cpu_milli", "memory_mib", "num_gpu"];
    if with_times {
        required.extend(["creation_time", "deletion_time"]);
    }
    table::read(path, &required, |row| {
        let name = row.text("name");
        TaskId::new(name)
            .and(ClaimId::new(name))
            .map_err(|bad| bad.to_string())?;
        let models = row.text("gpu_spec").split('|').map(model);
        let mut models = models.collect::<Result<Vec<_>, _>>()?;
        models.retain(|model| !model.is_empty());
        let (created, ended) = if with_times {
            (row.number("creation_time")?, row.optional("deletion_time")?)
        } else {
            (0, None)
        };
        Ok(Pod {
            name: name.to_owned(),
            cpu_milli: row.number("cpu_milli")?,
            memory: memory(row)?,
            gpus: gpus(row, "num_gpu")?,
            gpu_milli: row.optional("gpu_milli")?.unwrap_or(1000),
            models,
            best_effort: row.text("qos").eq_ignore_ascii_case("BE"),
            created,
            ended: ended.unwrap_or(created),
        })
    })
}

/// A seeded sample of the GPU nodes, with at most `gpus` GPUs in total.
pub(super) fn sample(nodes: Vec<Node>, gpus: u32, seed: u64) -> Vec<Node> {
    let mut gpu_nodes: Vec<Node> = nodes.into_iter().filter(|node| node.gpus > 0).collect();
    // A walk with a stride that is prime to most lengths: reproducible, spread over the file.
    let length = gpu_nodes.len().max(1);
    let start = usize::try_from(seed).unwrap_or(0).wrapping_mul(7919) % length;
    gpu_nodes.rotate_left(start);
    let mut chosen = Vec::new();
    let mut sum = 0;
    for at in 0..gpu_nodes.len() {
        let node = &gpu_nodes[(at * 211) % length];
        if sum + node.gpus <= gpus && !chosen.iter().any(|other: &Node| other.name == node.name) {
            sum += node.gpus;
            chosen.push(node.clone());
        }
    }
    chosen
}
