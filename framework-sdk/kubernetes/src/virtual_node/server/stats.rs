//! Serves resource usage in the kubelet's formats: the Summary API and Prometheus metrics.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Arc;

use hyper::StatusCode;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::jiff::Timestamp;
use mete_sdk::node::groups::{GroupUse, ResourceUse, RunRef, UsageResponse};
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::{HttpResponse, Refusal, Server, full_response};
use crate::pod::fields::all_containers;

/// The previous time and CPU counter of each node, pod and container, for computing rates.
#[derive(Debug, Default)]
pub(super) struct Samples(Mutex<BTreeMap<String, (u64, u64)>>);

impl Samples {
    /// Nanocores used since the previous sample; 0 for the first.
    fn rate(&self, of: String, at_ms: u64, cpu_ns: u64) -> u64 {
        let mut all = self.0.lock();
        let (before_ms, before_ns) = all.insert(of, (at_ms, cpu_ns)).unwrap_or((at_ms, cpu_ns));
        let used = cpu_ns.saturating_sub(before_ns).saturating_mul(1000);
        used.checked_div(at_ms.saturating_sub(before_ms))
            .unwrap_or(0)
    }

    /// Drops the samples that were not updated at `at_ms`.
    fn prune(&self, at_ms: u64) {
        let mut all = self.0.lock();
        all.retain(|_, (seen_ms, _)| *seen_ms == at_ms);
    }
}

/// A node's pods with their resource usage.
type PodUsage = Vec<(Arc<Pod>, GroupUse)>;

fn names(pod: &Pod) -> [&str; 3] {
    let metadata = &pod.metadata;
    [&metadata.namespace, &metadata.name, &metadata.uid]
        .map(|text| text.as_deref().unwrap_or_default())
}

fn time(ms: u64) -> String {
    let ms = i64::try_from(ms).unwrap_or(0);
    Timestamp::from_millisecond(ms)
        .unwrap_or_default()
        .to_string()
}

/// Formats seconds with nine decimals, without going through a float.
fn seconds(ns: u64) -> String {
    format!("{}.{:09}", ns / 1_000_000_000, ns % 1_000_000_000)
}

impl Server {
    async fn pod_usage(&self) -> Result<(UsageResponse, PodUsage), Refusal> {
        let mut usage = self.node.agent.usage(&self.node.framework_id).await?;
        let groups = std::mem::take(&mut usage.groups).into_iter();
        let key = |run: &RunRef| run.run.as_ref().map(|run| (run.task.clone(), run.attempt));
        let mut groups: BTreeMap<_, _> = groups
            .filter_map(|group| Some((key(group.run.as_ref()?)?, group)))
            .collect();
        let of_pod = |pod: Arc<Pod>| {
            let [.., uid] = names(&pod);
            let run = self.node.pods.run_of(uid)?;
            let group = groups.remove(&(run.task.to_string(), run.attempt))?;
            Some((pod, group))
        };
        let pod_usage = self
            .node
            .pods
            .pods()
            .into_iter()
            .filter_map(of_pod)
            .collect();
        Ok((usage, pod_usage))
    }

    fn amounts(&self, of: String, at_ms: u64, used: &ResourceUse) -> (Value, Value) {
        let at = time(at_ms);
        let cpu = json!({
            "time": at,
            "usageNanoCores": self.samples.rate(of, at_ms, used.cpu_ns),
            "usageCoreNanoSeconds": used.cpu_ns,
        });
        let memory = json!({
            "time": at,
            "usageBytes": used.memory_bytes,
            "workingSetBytes": used.working_set_bytes,
        });
        (cpu, memory)
    }

    /// `/stats/summary`.
    pub(super) async fn summary(&self) -> Result<HttpResponse, Refusal> {
        let (usage, pod_usage) = self.pod_usage().await?;
        let at_ms = usage.at_ms;
        let of_node = usage.node.unwrap_or_default();
        let (cpu, memory) = self.amounts(String::new(), at_ms, &of_node);
        let pods = pod_usage.iter().map(|(pod, group)| {
            let [namespace, name, uid] = names(pod);
            let (cpu, memory) = self.amounts(uid.to_owned(), at_ms, &group.all.unwrap_or_default());
            let containers = group.containers.iter().map(|(container, used)| {
                let (cpu, memory) = self.amounts(format!("{uid}/{container}"), at_ms, used);
                json!({ "name": container, "cpu": cpu, "memory": memory })
            });
            let started = pod
                .status
                .as_ref()
                .and_then(|status| status.start_time.clone());
            json!({
                "podRef": { "name": name, "namespace": namespace, "uid": uid },
                "startTime": started,
                "containers": containers.collect::<Vec<_>>(),
                "cpu": cpu,
                "memory": memory,
            })
        });
        let text = json!({
            "node": { "nodeName": self.node.name, "cpu": cpu, "memory": memory },
            "pods": pods.collect::<Vec<_>>(),
        });
        self.samples.prune(at_ms);
        Ok(full_response(
            StatusCode::OK,
            "application/json",
            text.to_string(),
        ))
    }

    /// `/metrics/cadvisor`: CPU and memory. A pod's total has empty `container` and `image` labels,
    /// which dashboards rely on.
    pub(super) async fn cadvisor(&self) -> Result<HttpResponse, Refusal> {
        let (usage, pod_usage) = self.pod_usage().await?;
        let mut cpu = Family::counter("container_cpu_usage_seconds_total", "CPU time");
        let mut memory = Family::gauge("container_memory_usage_bytes", "Memory including caches");
        let mut working = Family::gauge("container_memory_working_set_bytes", "Memory in use");
        for (pod, group) in &pod_usage {
            let [namespace, name, _] = names(pod);
            let each = group
                .containers
                .iter()
                .map(|(name, used)| (name.as_str(), used));
            for (container, used) in each.chain(group.all.iter().map(|all| ("", all))) {
                let image = image(pod, container);
                let labels = format!(
                    "container={container:?},image={image:?},namespace={namespace:?},pod={name:?}"
                );
                cpu.add(&labels, &seconds(used.cpu_ns), usage.at_ms);
                memory.add(&labels, &used.memory_bytes.to_string(), usage.at_ms);
                working.add(&labels, &used.working_set_bytes.to_string(), usage.at_ms);
            }
        }
        Ok(metrics_response([cpu, memory, working]))
    }

    /// `/metrics/resource`.
    pub(super) async fn metrics(&self) -> Result<HttpResponse, Refusal> {
        let (usage, pod_usage) = self.pod_usage().await?;
        let at = usage.at_ms;
        let node = usage.node.unwrap_or_default();
        let mut cpu = Family::counter("container_cpu_usage_seconds_total", "CPU time");
        let mut memory = Family::gauge("container_memory_working_set_bytes", "Memory in use");
        let mut start = Family::gauge("container_start_time_seconds", "Start, Unix time");
        let mut pod_cpu = Family::counter("pod_cpu_usage_seconds_total", "CPU time");
        let mut pod_memory = Family::gauge("pod_memory_working_set_bytes", "Memory in use");
        for (pod, group) in &pod_usage {
            let [namespace, name, _] = names(pod);
            let of_pod = format!("namespace=\"{namespace}\",pod=\"{name}\"");
            let all = group.all.unwrap_or_default();
            pod_cpu.add(&of_pod, &seconds(all.cpu_ns), at);
            pod_memory.add(&of_pod, &all.working_set_bytes.to_string(), at);
            for (container, used) in &group.containers {
                let labels = format!("container=\"{container}\",{of_pod}");
                cpu.add(&labels, &seconds(used.cpu_ns), at);
                memory.add(&labels, &used.working_set_bytes.to_string(), at);
                if let Some(started) = started(pod, container) {
                    start.add(&labels, &started.to_string(), at);
                }
            }
        }
        let mut node_cpu = Family::counter("node_cpu_usage_seconds_total", "CPU time");
        node_cpu.add("", &seconds(node.cpu_ns), at);
        let mut node_memory = Family::gauge("node_memory_working_set_bytes", "Memory in use");
        node_memory.add("", &node.working_set_bytes.to_string(), at);
        let mut errors = Family::gauge("scrape_error", "1 if the scrape is incomplete");
        errors.add("", "0", at);
        let all = [
            cpu,
            memory,
            start,
            node_cpu,
            node_memory,
            pod_cpu,
            pod_memory,
            errors,
        ];
        Ok(metrics_response(all))
    }
}

fn metrics_response(all: impl IntoIterator<Item = Family>) -> HttpResponse {
    let text: String = all.into_iter().map(|family| family.0).collect();
    full_response(StatusCode::OK, "text/plain; version=0.0.4", text)
}

/// A container's image name, reduced to printable ASCII for use as a label.
fn image(pod: &Pod, container: &str) -> String {
    let mut all = pod.spec.iter().flat_map(all_containers);
    let image = all
        .find(|it| it.name == container)
        .and_then(|it| it.image.as_deref());
    image
        .unwrap_or_default()
        .chars()
        .filter(char::is_ascii_graphic)
        .collect()
}

/// A container's start time from the pod's status, in Unix seconds.
fn started(pod: &Pod, container: &str) -> Option<i64> {
    let status = pod.status.as_ref()?;
    let all = [&status.container_statuses, &status.init_container_statuses];
    let mut all = all.into_iter().flatten().flatten();
    let status = all.find(|status| status.name == container)?;
    let running = status.state.as_ref()?.running.as_ref()?;
    Some(running.started_at.as_ref()?.0.as_second())
}

/// A Prometheus metric family in text format.
struct Family(String, &'static str);

impl Family {
    fn counter(name: &'static str, help: &str) -> Self {
        Self(
            format!("# HELP {name} {help}\n# TYPE {name} counter\n"),
            name,
        )
    }

    fn gauge(name: &'static str, help: &str) -> Self {
        Self(format!("# HELP {name} {help}\n# TYPE {name} gauge\n"), name)
    }

    fn add(&mut self, labels: &str, value: &str, at_ms: u64) {
        let Self(text, name) = self;
        let labels = match labels {
            "" => String::new(),
            labels => format!("{{{labels}}}"),
        };
        // Writing to a `String` cannot fail.
        let _written = writeln!(text, "{name}{labels} {value} {at_ms}");
    }
}
