//! The data of one request. It is read with the commands' own functions, through the cache.

use std::sync::Arc;
use std::time::Duration;

use mete_cli::command::Client;
use mete_cli::error::{CliError, Outcome};
use mete_cli::explain::ExplainPod;
use mete_cli::health::queues::{self, Queue};
use mete_cli::jobs::{self, JobDetails, own_user};
use mete_cli::output::display;
use mete_cli::{explain, health, masters, nodes, objects, tasks};
use mete_model::Code;
use mete_proto::admin::v1::{
    Filter, Framework, GetRaftResponse, GetStatusResponse, Kind, Node, Object, Task,
};
use mete_proto::explain::v1::ExplainResponse;
use mete_proto::node::v1::{LoadRequest, LoadResponse};
use parking_lot::Mutex;

use super::cache::{Cache, Entry, Value};

/// Why there is nothing to show.
pub(super) enum Missing {
    Loading,
    Failed(Box<CliError>),
}

impl From<CliError> for Missing {
    fn from(error: CliError) -> Self {
        Self::Failed(Box::new(error))
    }
}

pub(super) type Loaded<T> = Result<T, Missing>;

/// How current the data of a page is.
#[derive(Clone, Default)]
pub(super) struct Freshness {
    pub(super) age: Duration,
    /// Why some of it could not be refreshed.
    pub(super) problem: Option<String>,
}

pub(super) struct Reader<'a> {
    pub(super) client: &'a Client,
    cache: &'a Cache,
    pod: ExplainPod,
    pub(super) freshness: Mutex<Freshness>,
}

impl<'a> Reader<'a> {
    pub(super) fn new(client: &'a Client, cache: &'a Cache, pod: ExplainPod) -> Self {
        Self {
            client,
            cache,
            pod,
            freshness: Mutex::default(),
        }
    }

    /// `fetch` returns a value and the number of rows behind it, which sets how long it is reused.
    /// `name` distinguishes values of one type.
    pub(super) async fn read<T, F>(
        &self,
        name: &str,
        fetch: impl FnOnce(Client) -> F,
    ) -> Loaded<Arc<T>>
    where
        T: Send + Sync + 'static,
        F: Future<Output = Outcome<(T, usize)>> + Send + 'static,
    {
        let fetch = Box::pin(fetch(self.client.clone()));
        let fetch = async { fetch.await.map(|(it, rows)| (Arc::new(it) as Value, rows)) };
        let key = format!("{} {name}", std::any::type_name::<T>());
        let value = self.record(self.cache.get(key, Box::pin(fetch)).await)?;
        Ok(value.downcast().expect("the key names the type"))
    }

    fn record(&self, entry: Entry) -> Loaded<Value> {
        let is_late = entry.is_late();
        let Some((value, at)) = entry.value else {
            return Err(entry.error.map_or(Missing::Loading, Missing::from));
        };
        let mut freshness = self.freshness.lock();
        freshness.age = freshness.age.max(at.elapsed());
        if let Some(error) = entry.error {
            freshness.problem = Some(error.message);
        } else if is_late {
            freshness
                .problem
                .get_or_insert("the cluster is slow to answer".to_owned());
        }
        Ok(value)
    }

    /// The rows that match the filter, in the natural order of their names.
    pub(super) async fn list<T: Send + Sync + 'static>(
        &self,
        kind: Kind,
        filter: Filter,
        convert: fn(Object) -> Option<T>,
        name: fn(&T) -> String,
    ) -> Loaded<Arc<Vec<T>>> {
        let key = format!("{filter:?}");
        let fetch = |client: Client| async move {
            let (_, objects) = client.cluster.list(kind, filter).await?;
            let count = objects.len();
            let mut rows: Vec<T> = objects.into_iter().filter_map(convert).collect();
            rows.sort_by_cached_key(|it| display::natural(&name(it)));
            Ok((rows, count))
        };
        self.read(&key, fetch).await
    }

    pub(super) async fn nodes(&self, filter: Filter) -> Loaded<Arc<Vec<Node>>> {
        self.list(Kind::Node, filter, nodes::of, |it| it.name.clone())
            .await
    }

    pub(super) async fn frameworks(&self) -> Loaded<Arc<Vec<Framework>>> {
        self.list(
            Kind::Framework,
            Filter::default(),
            objects::framework_of,
            |it| it.name.clone(),
        )
        .await
    }

    /// Whether a batch framework is registered. Without one, a call would wait for it.
    pub(super) async fn has_batch(&self) -> Loaded<bool> {
        Ok(self
            .frameworks()
            .await?
            .iter()
            .any(mete_client::admin::serves_batch))
    }

    pub(super) async fn user(&self) -> Loaded<Arc<String>> {
        let fetch = |client| async move {
            // `mete dev --secure` has its master's credentials, which name no user.
            let user = Some(own_user(&client).await?).filter(|it| !it.is_empty());
            Ok((user.unwrap_or_else(mete_jobs::submit::job::user), 0))
        };
        self.read("user", fetch).await
    }

    pub(super) async fn status(&self) -> Loaded<Arc<GetStatusResponse>> {
        let fetch = |client| async move {
            let (status, _) = health::with_problems(&client).await?;
            let nodes: u32 = status.nodes.values().sum();
            // Counting a task costs the master far less than summing up a node.
            let tasks = usize::try_from(status.tasks.values().sum::<u64>() / 20);
            Ok((status, tasks.unwrap_or(usize::MAX).max(nodes as usize)))
        };
        self.read("", fetch).await
    }

    /// Empty while they load, because no page depends on them.
    pub(super) async fn queues(&self) -> Arc<Vec<Queue>> {
        let fetch = |client| async move { Ok((queues::fetch(&client).await.0, 0)) };
        let reader = Self::new(self.client, self.cache, self.pod);
        reader.read("", fetch).await.unwrap_or_default()
    }

    pub(super) async fn raft(&self) -> Loaded<Arc<GetRaftResponse>> {
        self.read("", |client| async move {
            Ok((masters::raft(&client).await?, 0))
        })
        .await
    }

    pub(super) async fn job(&self, name: &str) -> Loaded<Arc<JobDetails>> {
        let job = name.to_owned();
        let fetch = |client| async move {
            let job = jobs::details(&client, &job).await?;
            let rows = job.elements.len();
            Ok((job, rows))
        };
        self.read(name, fetch).await
    }

    pub(super) async fn task(&self, name: &str) -> Loaded<Arc<Task>> {
        let task = name.to_owned();
        self.read(name, |client| async move {
            Ok((tasks::find(&client, &task).await?.1, 0))
        })
        .await
    }

    /// `rows` is the size of the subject.
    pub(super) async fn why(
        &self,
        subject: explain::Kind,
        name: &str,
        rows: usize,
    ) -> Loaded<Arc<ExplainResponse>> {
        let (object, pod) = (name.to_owned(), self.pod);
        let fetch = |client| async move {
            let answer = explain::answered(&client, subject, &object, true, pod).await?;
            let rows = rows.max(answer.nodes_total as usize);
            Ok((answer, rows))
        };
        self.read(&format!("{subject:?} {name}"), fetch).await
    }

    /// What a node uses now, or why that is unknown. An agent that this machine cannot reach does
    /// not make the page stale.
    pub(super) async fn load(&self, address: &str) -> Result<LoadResponse, String> {
        if address.is_empty() {
            return Err("the node is simulated".to_owned());
        }
        let agent = address.to_owned();
        let fetch = |client: Client| async move {
            let call = async {
                let mut node = mete_cli::client::node(&agent).await?;
                Ok(node.load(LoadRequest {}).await?.into_inner())
            };
            let load = tokio::time::timeout(client.cluster.timeout(), call).await;
            let late = |_| Err(CliError::new(Code::TimedOut, "the agent does not answer"));
            Ok((load.unwrap_or_else(late).map_err(|it| it.message), 0))
        };
        let load = Self::new(self.client, self.cache, self.pod)
            .read(address, fetch)
            .await;
        load.map_or_else(
            |_| Err("waiting for the agent".to_owned()),
            Arc::unwrap_or_clone,
        )
    }
}
