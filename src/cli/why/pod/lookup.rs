//! Finds a pod's state and claim. A framework with virtual nodes in an open cluster answers itself.
//! Otherwise they come from the user's kubeconfig and from the claims that the masters hold.

use mete_cli::command::Client;
use mete_cli::error::{CliError, Outcome};
use mete_cli::objects;
use mete_client::security::Credentials;
use mete_kubernetes::why::{self, Known, Mention, Obstacle, Unknown};
use mete_model::Code;
use mete_proto::admin::v1::object::Object;
use mete_proto::admin::v1::{Filter, Framework, Kind};
use mete_proto::kubelet::NODE_LABEL;

/// A pod's namespace and name.
type PodName<'a> = (&'a str, &'a str);

/// Looks the pod up for each Kubernetes framework, and prefers one that has a claim for it.
pub(super) async fn known(client: &Client, namespace: &str, name: &str) -> Outcome<Known> {
    let filter = labelled(why::SERVES.0, why::SERVES.1);
    let (_, objects) = client.cluster.list(Kind::Framework, filter).await?;
    let mut best = Err(
        CliError::new(Code::FrameworkAway, "no Kubernetes framework is connected")
            .next("mete kube start", "start one for this cluster"),
    );
    for framework in objects.into_iter().filter_map(objects::framework_of) {
        let is_private = framework.labels.contains_key(why::SCHEDULER_LABEL)
            || Credentials::of_process().is_some();
        let found = match framework.state.as_str() {
            "connected" | "disconnected" if is_private => {
                assemble(client, &framework, (namespace, name)).await
            }
            "connected" => ask(&framework, (namespace, name)).await,
            _ => continue,
        };
        match found {
            Ok(known) if known.claim.is_some() => {
                // The masters know claims by their framework.
                let claim = known.claim.map(|it| format!("{}/{it}", framework.name));
                return Ok(Known { claim, ..known });
            }
            found => best = best.or(found),
        }
    }
    best
}

fn labelled(label: &str, value: &str) -> Filter {
    Filter {
        labels: [(label.to_owned(), value.to_owned())].into(),
        ..Filter::default()
    }
}

fn not_found((namespace, name): PodName<'_>) -> CliError {
    let message = format!("pod {name} not found in namespace {namespace}");
    CliError::new(Code::NotFound, message).next("kubectl get pods -A", "list the pods")
}

async fn ask(framework: &Framework, pod: PodName<'_>) -> Outcome<Known> {
    let answer = why::ask(&framework.service_address, pod.0, pod.1).await;
    answer.map_err(|error| match error {
        Unknown::NoPod => not_found(pod),
        Unknown::Away(why) => CliError::new(
            Code::Unreachable,
            "the Kubernetes framework does not answer",
        )
        .detail(why),
    })
}

/// Combines the pod's object with the claim that names it. Either is enough.
async fn assemble(client: &Client, framework: &Framework, pod: PodName<'_>) -> Outcome<Known> {
    let (namespace, name) = pod;
    let obstacle = |code: Code, detail: &str| Obstacle {
        code: code.to_string(),
        detail: detail.to_owned(),
    };
    let pending = |obstacles| Known {
        phase: "Pending".to_owned(),
        obstacles,
        ..Known::default()
    };
    let scheduler = framework.labels.get(why::SCHEDULER_LABEL);
    let object = Box::pin(why::read(scheduler.map(String::as_str), namespace, name)).await;
    let (mention, claim) = claim_of(client, framework, pod).await?.unzip();
    let mut known = match (object, mention) {
        (Ok(known), _) => known,
        (Err(_), Some(Mention::Exact)) => pending(Vec::new()),
        (Err(Unknown::NoPod), _) => return Err(not_found(pod)),
        (Err(Unknown::Away(_)), Some(Mention::Prefix(_))) => {
            let text = "the claim has too many pods to name them all, and may not count this one";
            pending(vec![obstacle(Code::Unknown, text)])
        }
        (Err(Unknown::Away(why)), None) => {
            let message = format!("the masters have no task or claim for pod {namespace}/{name}");
            return Err(CliError::new(Code::NotFound, message)
                .detail(format!("your kubeconfig cannot read the pod: {why}"))
                .next(
                    format!("kubectl describe pod {name} -n {namespace}"),
                    "see the reason in its events",
                ));
        }
    };
    if let Some(node) = &known.node {
        let filter = match scheduler {
            Some(_) => labelled(NODE_LABEL, node),
            None => Filter {
                node: node.clone(),
                ..Filter::default()
            },
        };
        known.is_elsewhere = client.cluster.list(Kind::Node, filter).await?.1.is_empty();
    }
    if framework.state != "connected" && claim.is_none() {
        let text = "the Kubernetes framework is not connected to the masters";
        known.obstacles.push(obstacle(Code::FrameworkAway, text));
    }
    Ok(Known { claim, ..known })
}

/// The framework's claim that names the pod most precisely.
async fn claim_of(
    client: &Client,
    framework: &Framework,
    (namespace, name): PodName<'_>,
) -> Outcome<Option<(Mention, String)>> {
    let filter = Filter {
        framework: framework.id.clone(),
        ..labelled("namespace", namespace)
    };
    let (_, rows) = client.cluster.list(Kind::Claim, filter).await?;
    let found = rows.into_iter().filter_map(|row| {
        let Object::Claim(row) = row.object? else {
            return None;
        };
        let claim = row.status?.claim?;
        Some((why::mention(&claim.labels, name)?, claim.id))
    });
    Ok(found.max())
}
