//! `mete node gpus`: each GPU with its holder and its present load.

use clap::Args;
use mete_cli::client::completions;
use mete_cli::command::Client;
use mete_cli::error::Outcome;
use mete_cli::gpus;
use mete_cli::output::{Table, display, view};
use mete_model::{MilliCpu, Span};
use mete_proto::admin::v1::GpuRow;

use crate::values;

/// `node gpus`.
#[derive(Clone, Debug, Args)]
pub struct NodeGpus {
    /// Only this node: its name or a unique prefix
    #[arg(value_name = "NODE", add = completions::nodes())]
    node: Option<String>,
    /// Only GPUs that their holder has left idle for at least this long
    #[arg(long, value_name = "SPAN")]
    idle: Option<Span>,
    /// Only GPUs that this user holds
    #[arg(long, value_name = "NAME", value_parser = values::some_text)]
    user: Option<String>,
}

view! {
    struct GpuView(gpu: &GpuRow) as "GpuList" {
        name: String = gpu.id.clone(),
        node: String,
        index: Option<String>,
        class: String,
        state: String,
        fault: Option<String>,
        holder: Option<String>,
        user: Option<String>,
        role: Option<String>,
        framework: Option<String>,
        task: Option<String>,
        share_milli: u32,
        busy_percent: Option<u32> = busy(gpu),
        memory_bytes: Option<u64> = gpu.load.as_ref().map(|it| it.memory_bytes),
        capacity_bytes: Option<u64> = gpu.load.as_ref().map(|it| it.capacity_bytes),
        idle_ms: Option<u64> = gpus::idle_ms(gpu),
        warned: bool,
    }
}

fn busy(gpu: &GpuRow) -> Option<u32> {
    gpu.load.as_ref()?.busy_percent
}

pub(super) async fn list(client: &Client, flags: NodeGpus) -> Outcome {
    let mut rows = gpus::list(client).await?;
    if let Some(name) = &flags.node {
        let (_, node) = Box::pin(mete_cli::nodes::get(client, name)).await?;
        rows.retain(|it| it.node == node.name);
    }
    rows.retain(|it| {
        gpus::idle_ms(it).map(Span) >= flags.idle
            && flags.user.as_ref().is_none_or(|user| *user == it.user)
    });
    Table::new("GpuList", &rows, GpuView::new)
        .column("NODE", |it| &it.node)
        .column("GPU", gpus::number)
        .column("CLASS", |it| &it.class)
        .column("STATE", |it| &it.state)
        .column("HOLDER", |it| &it.holder)
        .column("USER", |it| &it.user)
        .column("BUSY", |it| {
            busy(it)
                .map(|percent| format!("{percent}%"))
                .unwrap_or_default()
        })
        .column("MEMORY", |it| {
            let load = it.load.as_ref();
            load.map(|it| display::memory_of(it.memory_bytes, it.capacity_bytes))
                .unwrap_or_default()
        })
        .column("IDLE", gpus::idle_text)
        .wide()
        .column("SHARE", |it| MilliCpu(it.share_milli.into()))
        .column("ROLE", |it| &it.role)
        .column("TASK", |it| &it.task)
        .column("ID", |it| &it.id)
        .column("FAULT", |it| &it.fault)
        .problem(|it| {
            if it.warned || it.state == "unhealthy" {
                format!("is {}", it.state)
            } else {
                String::new()
            }
        })
        .finish(None)
        .print(&client.style)
}
