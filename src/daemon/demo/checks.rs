//! Reads the cluster's state, and waits for or checks what the demo says about it.

use std::time::Duration;

use mete_cli::client::Cluster;
use mete_cli::error::{CliError, Outcome};
use mete_cli::objects::role_of;
use mete_cli::tasks;
use mete_model::Code;
use mete_proto::admin::v1::{Filter, Kind, RoleNumbers, Task};

/// How long one step may take. It allows for a very busy machine.
pub(super) const STEP_TIMEOUT: Duration = Duration::from_secs(90);

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Fails unless the claim holds.
pub(super) fn expect(holds: bool, claim: &str) -> Outcome {
    if holds {
        return Ok(());
    }
    Err(failed(Code::Internal, &format!("expected that {claim}")))
}

pub(super) fn failed(code: Code, fault: &str) -> CliError {
    CliError::new(code, format!("demo check failed: {fault}"))
        .next("mete demo -v", "show the components' logs")
}

/// Polls until the closure returns a value, which shows that the claim holds.
pub(super) async fn until<T, F>(claim: &str, mut poll: impl FnMut() -> F) -> Outcome<T>
where
    F: Future<Output = Outcome<Option<T>>>,
{
    let polling = async {
        loop {
            match poll().await {
                Ok(Some(found)) => return Ok(found),
                Err(error) if !error.is_transient() => return Err(error),
                Ok(None) | Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    };
    let found = tokio::time::timeout(STEP_TIMEOUT, polling).await;
    found.unwrap_or_else(|_late| {
        let fault = format!("expected within {}s that {claim}", STEP_TIMEOUT.as_secs());
        Err(failed(Code::TimedOut, &fault))
    })
}

/// A role's quota and usage of one kind of resource, in thousandths.
pub(super) async fn numbers(cluster: &Cluster, role: &str, kind: &str) -> Outcome<RoleNumbers> {
    let (_, objects) = cluster.list(Kind::Role, Filter::default()).await?;
    let roles = objects.into_iter().filter_map(role_of);
    let mut numbers = roles.filter(|it| it.path == role).flat_map(|it| it.numbers);
    Ok(numbers.find(|it| it.kind == kind).unwrap_or_default())
}

/// A role's tasks that are in one of these states.
pub(super) async fn tasks_in(cluster: &Cluster, role: &str, states: &[&str]) -> Outcome<Vec<Task>> {
    let filter = Filter {
        role: role.to_owned(),
        states: states.iter().map(|it| (*it).to_owned()).collect(),
        ..Filter::default()
    };
    let (_, objects) = cluster.list(Kind::Task, filter).await?;
    Ok(objects.into_iter().filter_map(tasks::of).collect())
}
