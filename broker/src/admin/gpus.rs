//! Lists each GPU with its holders and its present load.

use std::collections::BTreeSet;

use mete_model::Device;
use mete_proto::admin::v1::{GpuRow, ListGpusResponse};
use mete_proto::kubelet::devices::HOLDER;
use mete_proto::node::v1::DeviceLoad;
use mete_state::accounting::Account;
use mete_state::{Agent, AgentCondition, Run, State};

use super::{ReadError, cluster, list, rows};
use crate::handle::Handle;
use crate::leader::gpu_loads::Reports;

/// A page ends with the node that brings it to this many rows.
const PAGE_ROWS: usize = 2_000;

/// The GPUs of the nodes whose ids follow `after`.
pub(crate) async fn page(handle: &Handle, after: &str) -> Result<ListGpusResponse, ReadError> {
    list::read_barrier(handle).await?;
    let _permit = handle.read_permit().await;
    let (reports, not_ready) = handle
        .read(|master| {
            let reports = master.leader().map(|it| it.gpu_loads().clone());
            let not_ready = master
                .read_state(|state| cluster::not_ready(master, state.agents().map(|it| it.id)));
            (reports.unwrap_or_default(), not_ready)
        })
        .await?;
    let (state, mut page) = (handle.current_copy().await?, ListGpusResponse::default());
    for agent in state
        .agents()
        .skip_while(|it| it.id.to_string().as_str() <= after)
    {
        page.gpus.extend(of_node(
            &state,
            agent,
            &reports,
            !not_ready.contains_key(&agent.id),
        ));
        if page.gpus.len() >= PAGE_ROWS {
            page.next_page_token = agent.id.to_string();
            break;
        }
    }
    Ok(page)
}

/// `is_ready` is the leader's own knowledge of the node.
pub(crate) fn of_node(
    state: &State,
    agent: &Agent,
    reports: &Reports,
    is_ready: bool,
) -> Vec<GpuRow> {
    let is_listed = |it: &&Device| it.class.is_gpu() && agent.condition != AgentCondition::Gone;
    let devices = || agent.inventory.devices.iter().filter(is_listed);
    // The ledger charges a pod that took a GPU without a grant through a pod-only device. Its row is that
    // of the real GPU.
    let taken = BTreeSet::from_iter(
        devices()
            .filter_map(|it| it.attributes.get(HOLDER))
            .map(String::as_str),
    );
    let mut all = Vec::new();
    for device in devices() {
        let pod = device.attributes.get(HOLDER);
        let is_healthy =
            device.healthy || pod.is_some() && !device.attributes.contains_key("fault");
        let gpu = |word: &str| GpuRow {
            node: agent.node_name.clone(),
            id: device.id.to_string(),
            class: device.class.to_string(),
            fault: device.attributes.get("fault").cloned().unwrap_or_default(),
            index: device.attributes.get("index").cloned().unwrap_or_default(),
            state: if is_healthy { word } else { "unhealthy" }.to_owned(),
            ..GpuRow::default()
        };
        let (load, before) = (reports.get(agent.id, &device.id), all.len());
        all.extend(state.runs_on(agent.id).filter_map(|run| {
            let task = run.id.task.as_str();
            let share = run.resources.devices.iter().find(|it| {
                match it.id.is_pod_only() && taken.contains(task) {
                    true => pod.is_some_and(|it| it == task),
                    false => it.id == device.id,
                }
            })?;
            let account = Account::of(run);
            Some(GpuRow {
                share_milli: share.milli,
                framework: rows::framework_name(state, run.framework),
                task: run.id.task.to_string(),
                holder: holder(run),
                user: account.user.to_string(),
                role: account.role.to_string(),
                load: load.cloned(),
                warned: run.idle_gpu_warning().is_some(),
                ..gpu(activity(load))
            })
        }));
        if all.len() > before || device.id.is_pod_only() && !taken.is_empty() {
            continue;
        }
        if let Some(uid) = pod {
            all.push(GpuRow {
                holder: uid.clone(),
                ..gpu("held")
            });
        } else {
            let is_offered = is_ready && rows::state_name(state, agent) == "ready";
            all.push(gpu(if is_offered { "free" } else { "unavailable" }));
        }
    }
    all
}

fn activity(load: Option<&DeviceLoad>) -> &'static str {
    match load.and_then(|it| it.busy_percent) {
        None => "held",
        Some(0) => "idle",
        Some(_) => "busy",
    }
}

fn holder(run: &Run) -> String {
    let job = run
        .labels
        .get("job")
        .or_else(|| run.spec.labels.get("job").map(String::as_str));
    rows::pod_name(run).unwrap_or_else(|| job.unwrap_or(run.id.task.as_str()).to_owned())
}
