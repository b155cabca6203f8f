//! `mete why pod`: combines the leader's explanation of a pod's task or claim with what
//! Kubernetes knows about the pod.

mod lookup;

use futures_util::future::BoxFuture;
use mete_cli::command::Client;
use mete_cli::error::Outcome;
use mete_cli::explain::ask;
use mete_cli::jobs::reasons::reason;
use mete_cli::output::display;
use mete_cli::tasks::{self, run_name};
use mete_common::shell::quote;
use mete_kubernetes::why::Known;
use mete_model::Code;
use mete_proto::admin::v1::{Filter, Kind, Task};
use mete_proto::explain::v1::{ExplainResponse, Help, Reason, Subject};

use self::lookup::known;

/// The namespace of a pod that is named without one.
const DEFAULT_NAMESPACE: &str = "default";

/// Explains the pod `NAMESPACE/NAME`, or `NAME`.
///
/// # Errors
/// `NOT_FOUND`, `FRAMEWORK_AWAY`, `UNREACHABLE`, or the refusal of a master.
pub(crate) fn explain<'a>(
    client: &'a Client,
    pod: &'a str,
    nodes: bool,
) -> BoxFuture<'a, Outcome<ExplainResponse>> {
    Box::pin(answered(client, pod, nodes))
}

async fn answered(client: &Client, pod: &str, nodes: bool) -> Outcome<ExplainResponse> {
    let (namespace, name) = pod.split_once('/').unwrap_or((DEFAULT_NAMESPACE, pod));
    let title = format!("{namespace}/{name}");
    let task = newest(client, namespace, name).await?;
    if let Some(task) = task.as_ref().filter(|task| task.ended_ms == 0) {
        let mut answer = explain_task(client, task, &title).await?;
        // Only Kubernetes knows the containers' state. Its absence is not an error here.
        let known = known(client, namespace, name).await.unwrap_or_default();
        let problems = known
            .obstacles
            .into_iter()
            .filter(|it| it.code == Code::NotReady.as_str());
        let volumes = (known.node.is_none() && !known.volumes.is_empty()).then(|| {
            let names = known.volumes.join(", ");
            let detail = format!("the scheduler waits for the pod's volumes: {names}");
            reason(Code::NotReady.as_str(), "framework", detail)
        });
        let problems = problems.map(|it| reason(&it.code, "node", it.detail));
        answer.reasons.splice(..0, problems.chain(volumes));
        return Ok(answer);
    }
    let known = match known(client, namespace, name).await {
        Ok(known) => known,
        // The ended task can still be explained.
        Err(error) => match &task {
            Some(task) => return explain_task(client, task, &title).await,
            None => return Err(error),
        },
    };
    // The task of a kubelet's pod can end without the pod's result.
    let task = task.filter(|task| {
        let is_released = task.reason == Code::KilledByFramework.as_str();
        match known.phase.as_str() {
            "Succeeded" => !is_released,
            "Failed" => !is_released && !task.reason.is_empty(),
            _ => true,
        }
    });
    if let (Some(task), true) = (&task, known.node.is_some()) {
        let mut answer = explain_task(client, task, &title).await?;
        let is_exit = |code: &str| code == Code::ExitCode.as_str();
        let exits = known
            .obstacles
            .iter()
            .filter(|it| is_exit(&it.code) && is_exit(&task.reason));
        let exits = exits.map(|it| reason(&it.code, "node", it.detail.clone()));
        answer.reasons.splice(..0, exits);
        return Ok(answer);
    }
    waiting(client, &known, &title, nodes).await
}

/// The last run of a pod of this name.
async fn newest(client: &Client, namespace: &str, name: &str) -> Outcome<Option<Task>> {
    let labels = [("namespace", namespace), ("pod", name)];
    let labels = labels.map(|(label, value)| (label.to_owned(), value.to_owned()));
    let filter = Filter {
        labels: labels.into(),
        ..Filter::default()
    };
    let (_, objects) = client.cluster.list(Kind::Task, filter).await?;
    let tasks = objects.into_iter().filter_map(tasks::of);
    Ok(tasks.max_by_key(|task| (task.ended_ms == 0, task.launched_ms)))
}

async fn explain_task(client: &Client, task: &Task, title: &str) -> Outcome<ExplainResponse> {
    let mut answer = ask(client, Subject::Task, &run_name(task), false).await?;
    answer.title = format!("{title}   {}", answer.title);
    if task.ended_ms == 0 {
        let detail = format!("granted {}", display::amounts(&task.resources));
        answer.reasons.push(reason("OK", "role", detail));
    }
    Ok(answer)
}

async fn waiting(
    client: &Client,
    known: &Known,
    title: &str,
    nodes: bool,
) -> Outcome<ExplainResponse> {
    let obstacles = known.obstacles.iter();
    let mut reasons: Vec<Reason> = obstacles
        .map(|it| reason(&it.code, "framework", it.detail.clone()))
        .collect();
    match &known.node {
        Some(node) if known.is_elsewhere => reasons.push(reason(
            "OK",
            "node",
            format!("the pod is on node {node}, which mete does not manage"),
        )),
        Some(node)
            if known.phase == "Succeeded" || known.phase == "Failed" && reasons.is_empty() =>
        {
            reasons.push(reason(
                "OK",
                "node",
                format!("the pod has ended on node {node}"),
            ));
        }
        Some(node) if reasons.is_empty() => {
            let detail = format!(
                "the pod is bound to {node} but has no grant; see mete node show {}",
                quote(&node)
            );
            reasons.push(reason(Code::NotDecided.as_str(), "node", detail));
        }
        Some(_) | None => {}
    }
    let mut answer = match &known.claim {
        Some(claim) if known.node.is_none() => {
            // The claim does not exist if the framework has requested nothing for the pod.
            let response = ask(client, Subject::Claim, claim, nodes).await;
            response.unwrap_or_default()
        }
        Some(_) | None => ExplainResponse::default(),
    };
    let is_informative = |reason: &Reason| reason.code != Code::NothingWaits.as_str();
    answer.reasons.retain(is_informative);
    // Problems of the pod itself come first, since free resources would not help.
    let own = [Code::Held, Code::Unsupported, Code::Invalid, Code::Ending].map(Code::as_str);
    let is_own = |reason: &Reason| own.contains(&reason.code.as_str());
    let (mut first, rest): (Vec<_>, Vec<_>) = reasons.into_iter().partition(is_own);
    first.append(&mut answer.reasons);
    first.extend(rest);
    if first.is_empty() {
        let detail = "the scheduler has not considered the pod yet".to_owned();
        first.push(reason(Code::NotDecided.as_str(), "framework", detail));
    }
    answer.reasons = first;
    let is_waiting = known.node.is_none() && known.phase == "Pending";
    answer.state = if is_waiting { "waiting" } else { "known" }.to_owned();
    answer.title = format!("{title}  {}", known.phase.to_uppercase());
    let (namespace, name) = title.split_once('/').unwrap_or((DEFAULT_NAMESPACE, title));
    if is_waiting && known.is_surge {
        answer.helps.push(Help {
            who: "you".to_owned(),
            text: "this pod is the surge of a rolling update, and the old pods keep their room until \
                   it is ready; set maxUnavailable to 1, or ask for a guarantee that covers maxSurge"
                .to_owned(),
            command: format!("kubectl get deployments -n {namespace}"),
        });
    }
    answer.helps.push(Help {
        who: "wait".to_owned(),
        text: "see its events".to_owned(),
        command: format!("kubectl describe pod {name} -n {namespace}"),
    });
    Ok(answer)
}
