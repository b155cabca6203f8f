//! Dynamic shell completion of object names, which are fetched from the cluster.
//!
//! Completion must not block typing, so any error or timeout yields no candidates.

use std::future::Future;
use std::time::Duration;

use clap::Arg;
use clap_complete::CompletionCandidate;
use clap_complete::engine::ArgValueCandidates;
use mete_client::admin::name_of;
use mete_model::Code;
use mete_proto::admin::v1::{Filter, Kind};
use mete_proto::batch::v1 as batch;

use super::Cluster;
use super::context::{self, ClientConfig, config_path};

/// Timeout for fetching candidates.
const TIMEOUT: Duration = Duration::from_millis(500);

/// Maximum number of candidates.
const MAX_CANDIDATES: usize = 200;

/// Names of nodes.
#[must_use]
pub fn nodes() -> ArgValueCandidates {
    ArgValueCandidates::new(|| list_names(&[Kind::Node]))
}

/// Names of frameworks.
#[must_use]
pub fn frameworks() -> ArgValueCandidates {
    ArgValueCandidates::new(|| list_names(&[Kind::Framework]))
}

/// Paths of roles.
#[must_use]
pub fn roles() -> ArgValueCandidates {
    ArgValueCandidates::new(|| list_names(&[Kind::Role]))
}

/// Adds completion to `--role`, for the job flags that `mete-jobs` defines.
#[must_use]
pub fn with_roles(flag: Arg) -> Arg {
    if flag.get_id() == "role" {
        flag.add(roles())
    } else {
        flag
    }
}

/// Ids of jobs.
#[must_use]
pub fn jobs() -> ArgValueCandidates {
    ArgValueCandidates::new(|| {
        candidates(fetch_names(
            |cluster| async move { job_names(&cluster).await },
        ))
    })
}

/// What `why` explains: names of nodes, frameworks, roles and jobs.
#[must_use]
pub fn anything() -> ArgValueCandidates {
    ArgValueCandidates::new(|| {
        let mut all = list_names(&[Kind::Node, Kind::Framework, Kind::Role]);
        all.extend(candidates(fetch_names(|cluster| async move {
            job_names(&cluster).await
        })));
        all
    })
}

/// Names of contexts.
#[must_use]
pub fn contexts() -> ArgValueCandidates {
    ArgValueCandidates::new(|| {
        let config = ClientConfig::load(&config_path()).unwrap_or_default();
        candidates(config.contexts.into_keys().collect())
    })
}

/// Reason codes.
#[must_use]
pub fn codes() -> ArgValueCandidates {
    ArgValueCandidates::new(|| {
        Code::ALL
            .iter()
            .map(|code| CompletionCandidate::new(code.as_str()))
            .collect()
    })
}

fn candidates(names: Vec<String>) -> Vec<CompletionCandidate> {
    names
        .into_iter()
        .take(MAX_CANDIDATES)
        .map(CompletionCandidate::new)
        .collect()
}

fn list_names(kinds: &'static [Kind]) -> Vec<CompletionCandidate> {
    candidates(fetch_names(|cluster| async move {
        let mut names = Vec::new();
        for kind in kinds {
            let listed = cluster.list(*kind, Filter::default()).await;
            names.extend(listed.unwrap_or_default().1.into_iter().filter_map(name_of));
        }
        names
    }))
}

async fn job_names(cluster: &Cluster) -> Vec<String> {
    let request = batch::ListRequest {
        page_size: 200,
        ..batch::ListRequest::default()
    };
    let answer = cluster
        .ask_batch(|mut batch| async move { batch.list(request).await })
        .await;
    answer
        .map(|page| page.jobs.into_iter().map(|row| row.job).collect())
        .unwrap_or_default()
}

fn fetch_names<F>(fetch: impl FnOnce(Cluster) -> F) -> Vec<String>
where
    F: Future<Output = Vec<String>>,
{
    let flags: Vec<String> = std::env::var("METE_MASTER")
        .map(|masters| masters.split(',').map(str::to_owned).collect())
        .unwrap_or_default();
    let context = std::env::var("METE_CONTEXT").ok();
    let Ok(masters) = context::masters(&flags, context.as_deref()) else {
        return Vec::new();
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let Ok(runtime) = runtime else {
        return Vec::new();
    };
    let cluster = Cluster::as_user(masters, TIMEOUT);
    runtime.block_on(async {
        tokio::time::timeout(TIMEOUT, fetch(cluster))
            .await
            .unwrap_or_default()
    })
}
