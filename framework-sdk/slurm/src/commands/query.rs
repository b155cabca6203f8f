//! Fetches jobs, nodes and the site policy for the status commands.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use mete_cli::command::Client;
use mete_cli::error::{CliError, Outcome};
use mete_cli::jobs::missing::MissingPeriods;
use mete_cli::jobs::starts::Starts;
use mete_cli::jobs::{own_user, waits};
use mete_cli::nodes;
use mete_cli::output::{display, out, reader_is_gone};
use mete_client::calendar::Calendar;
use mete_client::policy::service;
use mete_common::hostlist;
use mete_jobs::client::BatchConnection;
use mete_model::Code;
use mete_model::policy::{Cap, Key, Policy, ScopeKind};
use mete_proto::admin::v1::{self as admin, Kind, Node};
use mete_proto::batch::v1::{
    GetRequest, GetResponse, JobRow, JobState, PartitionsRequest, PartitionsResponse,
    QueryAllRequest, QueryRequest, QueryResponse,
};
use mete_proto::convert::policy::read_cap_usage;
use tokio::sync::mpsc;
use tokio::task::JoinError;
use tonic::Status;

use super::accounts::Caller;
use super::syntax::print;
use super::usage;
use crate::getopt::Parsed;
use crate::status::job::{self, Row};
use crate::status::job_fields::license_counts;
use crate::status::node::{self, Group};
use crate::status::partition::Terms;
use crate::status::select::Filter;
use crate::status::{cluster, limits};
use crate::time;

/// As a bound on the end time, selects the jobs that have not ended.
pub(super) const ACTIVE: u64 = u64::MAX;

/// Scripts search for this text to learn that a job has left the queue.
pub(super) const INVALID_ID: &str = "Invalid job id specified";

pub(super) const CONCURRENT_CALLS: usize = 16;

/// For more jobs, the order of the queue is selected only by their users.
const MAX_NAMED_JOBS: usize = 1_000;

/// The filter that the options describe, `--me` included.
pub(super) async fn filter(client: &Client, options: &Parsed) -> Outcome<Filter> {
    let mut filter = Filter::read(options).map_err(usage)?;
    if options.has("me") {
        filter.users = Some(vec![own_user(client).await?]);
    }
    if options.has("notme") {
        filter.except_user = Some(own_user(client).await?);
    }
    Ok(filter)
}

/// Limits a filter without users and ids to the caller's jobs, unless the caller is root.
pub(super) async fn default_to_own_jobs(client: &Client, filter: &mut Filter) -> Outcome {
    if filter.users.is_none() && filter.id_count() == 0 {
        let user = own_user(client).await?;
        filter.users = (user != "root").then(|| vec![user]);
    }
    Ok(())
}

pub(super) async fn partitions(client: &Client) -> Outcome<PartitionsResponse> {
    let call = client
        .cluster
        .ask_batch(|mut batch| async move { batch.partitions(PartitionsRequest {}).await });
    let names = Box::pin(call).await?;
    cluster::learn(&names.cluster_name);
    Ok(names)
}

pub(super) async fn policy(client: &Client) -> Outcome<Policy> {
    let (_, policy) = Box::pin(mete_client::policy::fetch(&client.cluster)).await?;
    cluster::learn(policy.cluster_name().unwrap_or_default());
    Ok(policy)
}

/// The shares of all roles and users.
pub(super) async fn shares(client: &Client) -> Outcome<admin::GetSharesResponse> {
    let call = |it| async {
        service(it)
            .get_shares(admin::GetSharesRequest::default())
            .await
    };
    Box::pin(client.cluster.read(call)).await
}

/// The minutes of a table's budget, and those that are spent.
pub(super) fn budget_minutes(
    budgets: &[admin::Budget],
    scope: &mete_model::policy::Scope,
) -> Option<(u64, u64)> {
    let scope = Some(mete_proto::convert::policy::write_scope(scope));
    let budget = budgets.iter().find(|it| it.scope == scope)?;
    Some((budget.limit_ms / 60_000, budget.spent_ms / 60_000))
}

/// The same for an account, if `user` is empty, or for a user in it.
pub(super) fn association_minutes(
    budgets: &[admin::Budget],
    role: &str,
    user: &str,
) -> Option<(u64, u64)> {
    use mete_model::policy::{Scope, ScopeKind};
    let of = |scope| budget_minutes(budgets, &scope);
    match user {
        "" => of(Scope::new(ScopeKind::Role, role)),
        _ => of(Scope::role_user(role, user)).or_else(|| of(Scope::new(ScopeKind::User, user))),
    }
}

/// The places of the waiting rows in their roles' queues, and perhaps those of other jobs.
pub(super) async fn queue_order(
    client: &Client,
    rows: &[Row],
) -> Outcome<admin::GetQueueOrderResponse> {
    let waiting = rows
        .iter()
        .filter(|it| it.may_have_claim())
        .map(|it| &it.job.summary);
    let (users, jobs): (BTreeSet<_>, BTreeSet<_>) =
        waiting.map(|it| (it.user.clone(), it.job.clone())).unzip();
    let request = match jobs.len() {
        0 => return Ok(admin::GetQueueOrderResponse::default()),
        1..=MAX_NAMED_JOBS => admin::GetQueueOrderRequest {
            users: Vec::new(),
            jobs: jobs.into_iter().collect(),
        },
        _ => admin::GetQueueOrderRequest {
            users: users.into_iter().collect(),
            jobs: Vec::new(),
        },
    };
    let call = |it| async { service(it).get_queue_order(request.clone()).await };
    Box::pin(client.cluster.read(call)).await
}

/// Under a site policy, adds the positions that the priorities of waiting rows follow from.
pub(super) async fn rank(client: &Client, rows: &mut [Row]) -> Outcome {
    if rows.first().is_none_or(|it| it.job.policy.is_empty()) {
        return Ok(());
    }
    // A job with several partitions has several entries, of which the first counts.
    let entries = queue_order(client, rows).await?.entries.into_iter().rev();
    let positions: BTreeMap<_, _> = entries.map(|it| (it.job, it.position)).collect();
    for row in rows {
        row.position = positions.get(&row.job.summary.job).copied();
    }
    Ok(())
}

/// The matching jobs of the queue in the order of their ids, without those that ended before `ended_after_ms`.
pub(super) async fn jobs(
    client: &Client,
    filter: &Filter,
    ended_after_ms: u64,
) -> Outcome<Vec<Row>> {
    Queue::open(client)
        .await?
        .jobs(filter, ended_after_ms)
        .await
}

/// The rows of a query that `select` returns, and the periods that they may lack.
pub(super) async fn search(
    client: &Client,
    request: QueryRequest,
    select: impl FnMut(Row) -> Option<Row>,
) -> Outcome<(Vec<Row>, MissingPeriods)> {
    Queue::open(client).await?.search(request, select).await
}

/// A connection for one query, for commands that need the version before they make it.
pub(super) struct Queue {
    batch: BatchConnection,
    names: PartitionsResponse,
    policy: Arc<Policy>,
}

impl Queue {
    pub(super) async fn open(client: &Client) -> Outcome<Self> {
        let policy = Arc::new(policy(client).await?);
        let batch = Box::pin(BatchConnection::open(&client.cluster)).await?;
        let names =
            batch.ask(|mut batch| async move { batch.partitions(PartitionsRequest {}).await });
        let names = Box::pin(names).await?;
        Ok(Self {
            batch,
            names,
            policy,
        })
    }

    /// See [`jobs`].
    pub(super) async fn jobs(self, filter: &Filter, ended_after_ms: u64) -> Outcome<Vec<Row>> {
        let search = self.search(filter.request(ended_after_ms), |row| filter.narrow(row));
        Ok(Box::pin(search).await?.0)
    }

    /// See [`search`].
    pub(super) async fn search(
        self,
        request: QueryRequest,
        mut select: impl FnMut(Row) -> Option<Row>,
    ) -> Outcome<(Vec<Row>, MissingPeriods)> {
        let Self {
            batch,
            names,
            policy,
        } = self;
        let (sender, mut fetched) = mpsc::channel(2);
        // The next pages are received and decoded while one is converted.
        let fetching = mete_client::spawn(fetch_pages(batch, request, sender));
        let (mut rows, mut pages, mut last_job) = (Vec::new(), Vec::new(), None);
        let mut convert = |pages| {
            let converted = job::rows(pages, &names, &policy).into_iter();
            rows.extend(converted.filter_map(&mut select));
        };
        while let Some(page) = fetched.recv().await {
            // The pages of one array are converted together, so that its waiting elements share a row.
            if page.jobs.first().map(|it| it.number) != last_job {
                convert(std::mem::take(&mut pages));
            }
            last_job = page.jobs.last().map(|it| it.number);
            pages.push(page);
        }
        convert(pages);
        let failed = |error: JoinError| CliError::new(Code::Internal, error.to_string());
        Ok((rows, fetching.await.map_err(failed)??))
    }
}

async fn fetch_pages(
    batch: BatchConnection,
    request: QueryRequest,
    pages: mpsc::Sender<QueryResponse>,
) -> Outcome<MissingPeriods> {
    let (mut missing, query) = (MissingPeriods::default(), Some(request));
    let sent = QueryAllRequest { query };
    let mut stream = batch
        .ask(|mut batch| async move { batch.query_all(sent).await })
        .await?;
    loop {
        let cut = || Status::unavailable("the batch framework ended the list early");
        let message = batch.in_time(stream.message()).await?;
        let mut page = message.and_then(|it| it.page).ok_or_else(cut)?;
        let is_last = std::mem::take(&mut page.next_page_token).is_empty();
        missing.add(std::mem::take(&mut page.missing));
        if pages.send(page).await.is_err() || is_last {
            return Ok(missing);
        }
    }
}

/// Adds the masters' reasons to the rows that wait for resources.
pub(super) async fn explain(client: &Client, rows: &mut [Row]) -> Outcome {
    let waiting = rows.iter().filter(|it| it.may_have_claim());
    let jobs: BTreeMap<_, _> = waiting.map(|it| (it.job.number, &it.job.summary)).collect();
    // An array waits even while some of its elements run.
    let as_pending = |job: &JobRow| JobRow {
        state: JobState::Pending.into(),
        ..job.clone()
    };
    let jobs: Vec<JobRow> = jobs.into_values().map(as_pending).collect();
    let reasons = Box::pin(waits(client, &jobs)).await?;
    let mut holders = BTreeMap::new();
    for row in rows.iter_mut() {
        if let Some(wait) = reasons.get(&row.job.summary.job) {
            let mut cap = wait.cap.clone().and_then(read_cap_usage);
            if let Some(Cap { scope, key, .. }) = cap.as_mut().map(|it| &mut it.cap)
                && (scope.kind, *key) == (ScopeKind::Partition, Key::CapPerUser)
            {
                let find = |name: &String| limits::holder_of_user_cap(&row.job.policy, name);
                scope.kind = *holders.entry(scope.name.clone()).or_insert_with_key(find);
            }
            row.claim_reason = cap.map_or(wait.code.clone(), |it| limits::waiting_reason(&it));
        }
    }
    Box::pin(blame_licenses(client, rows)).await
}

/// The total and the used number of each licence.
pub(super) async fn licenses(client: &Client) -> Outcome<BTreeMap<String, (u64, u64)>> {
    let (_, root) = Box::pin(client.cluster.get(Kind::Role, "/")).await?;
    let Some(admin::object::Object::Role(role)) = root.object else {
        return Ok(BTreeMap::new());
    };
    let totals = role.root.iter().flat_map(|it| &it.counted);
    let counts = totals.filter_map(|total| {
        let used = role
            .numbers
            .iter()
            .find(|it| it.kind == total.kind)
            .map_or(0, |it| it.used);
        Some((
            total.kind.strip_prefix("count/")?.to_owned(),
            (total.amount?, used),
        ))
    });
    Ok(counts.collect())
}

/// Gives the reason `Licenses` to the jobs that wait for their turn or for room, and lack a licence.
async fn blame_licenses(client: &Client, rows: &mut [Row]) -> Outcome {
    let may_lack = |row: &Row| {
        matches!(
            &*row.claim_reason,
            "ORDER" | "FAIR_WAIT" | "NO_CAPACITY" | "NO_SHAPE" | "QUOTA_BORROW_EXHAUSTED"
        ) && license_counts(row).next().is_some()
    };
    if !rows.iter().any(may_lack) {
        return Ok(());
    }
    let counts = licenses(client).await?;
    let free = |name: &str| {
        counts
            .get(name)
            .map_or(0, |(total, used)| total.saturating_sub(*used))
    };
    for row in rows.iter_mut().filter(|it| may_lack(it)) {
        if license_counts(row).any(|(name, wanted)| wanted > free(name)) {
            "Licenses".clone_into(&mut row.claim_reason);
        }
    }
    Ok(())
}

/// Adds the expected starts to the waiting rows. Returns whether a later call may know more.
pub(super) async fn estimate(client: &Client, rows: &mut [Row], wait: Duration) -> bool {
    let jobs: Vec<&JobRow> = rows
        .iter()
        .filter(|it| it.is_pending())
        .map(|it| &it.job.summary)
        .collect();
    let mut starts = Starts::fetch(client, &jobs, wait).await;
    let mut is_missing = false;
    for row in rows
        .iter_mut()
        .filter(|it| it.is_pending() && it.element.reason != "HELD")
    {
        row.expected = starts.by_job.remove(&row.job.summary.job).map(Arc::new);
        is_missing |= row.expected.is_none();
    }
    is_missing && starts.is_partial
}

/// The jobs with these ids, from the queue or the history database.
pub(super) async fn recorded_jobs(client: &Client, filter: &Filter) -> Outcome<Vec<Row>> {
    let request = QueryRequest {
        history: true,
        ..filter.request(0)
    };
    let search = search(client, request, |row| filter.narrow(row));
    let (rows, missing) = Box::pin(search).await?;
    if rows.is_empty() && missing.is_temporary() {
        return Err(CliError::new(
            Code::Unreachable,
            missing.warnings().join("; "),
        ));
    }
    Ok(rows)
}

/// The whole spec of a row's job, and the earlier attempts of the row's first element.
pub(super) async fn details(client: &Client, row: &Row) -> Outcome<GetResponse> {
    let summary = &row.job.summary;
    let request = GetRequest {
        job: if summary.array {
            format!("{}/{}", summary.job, row.element.index)
        } else {
            summary.job.clone()
        },
        page_token: String::new(),
        page_size: 1,
    };
    let call = client
        .cluster
        .ask_batch(|mut batch| async move { batch.get(request).await });
    Box::pin(call).await
}

/// The nodes in the order of their names: all, or those among `names`.
pub(super) async fn nodes(
    client: &Client,
    names: Option<&[String]>,
    with_topology: bool,
) -> Outcome<Vec<Arc<Node>>> {
    let (_, objects) = Box::pin(client.cluster.list(Kind::Node, admin::Filter::default())).await?;
    let mut nodes: Vec<Node> = objects.into_iter().filter_map(nodes::of).collect();
    nodes.retain(|it| it.state != "gone" && names.is_none_or(|names| names.contains(&it.name)));
    nodes.sort_by(|a, b| hostlist::sort_key(&a.name).cmp(&hostlist::sort_key(&b.name)));
    let calendar = Box::pin(Calendar::fetch(&client.cluster)).await?;
    nodes
        .iter_mut()
        .for_each(|it| node::apply_calendar(it, &calendar));
    let complete = |mut listed: Node| async move {
        if with_topology {
            listed.topology = Box::pin(nodes::get(client, &listed.name)).await?.1.topology;
        }
        Ok(Arc::new(listed))
    };
    stream::iter(nodes)
        .map(complete)
        .buffered(CONCURRENT_CALLS)
        .try_collect()
        .await
}

/// The nodes of a host list, all of which must exist.
pub(super) async fn named_nodes(
    client: &Client,
    list: &str,
    with_topology: bool,
) -> Outcome<Vec<Arc<Node>>> {
    let names = hostlist::expand(list).map_err(usage)?;
    let nodes = nodes(client, Some(&names), with_topology).await?;
    match names
        .iter()
        .find(|name| nodes.iter().all(|it| it.name != **name))
    {
        Some(name) => Err(CliError::new(
            Code::NotFound,
            format!("Node {name} not found"),
        )),
        None if names.is_empty() => Err(usage("host list is empty")),
        None => Ok(nodes),
    }
}

/// The partitions, each with its part of `nodes`; the default comes first. Unless `all`, those that
/// are closed to the caller are left out. Without any in the policy, they stand for roles.
pub(super) async fn partition_groups(
    client: &Client,
    nodes: &[Arc<Node>],
    all: bool,
) -> Outcome<Vec<Group>> {
    let policy = policy(client).await?;
    let (names, default): (Vec<String>, _) = if policy.has(ScopeKind::Partition) {
        let cluster = policy.get(ScopeKind::Cluster, "");
        let default = cluster.and_then(|it| it.name(Key::DefaultPartition));
        let names = policy
            .of_kind(ScopeKind::Partition)
            .map(|it| it.0.name.clone());
        (names.collect(), default.map(str::to_owned))
    } else {
        let names = partitions(client).await?.partitions.into_iter();
        let names: Vec<String> = names.map(|it| it.name).collect();
        let default = names.first().cloned();
        (names, default)
    };
    let group = |partition: String| {
        let terms = Terms::of(&policy, &partition);
        Group {
            is_default: default.as_ref() == Some(&partition),
            nodes: nodes
                .iter()
                .filter(|it| terms.has_node(it))
                .cloned()
                .collect(),
            terms: Arc::new(terms),
            partition,
        }
    };
    let mut groups: Vec<Group> = names.into_iter().map(group).collect();
    groups.sort_by_key(|it| !it.is_default);
    if !all && !policy.is_empty() {
        let caller = Caller::find(client).await?;
        groups
            .retain(|it| caller.is_operator() || it.terms.is_open_to(&caller.user, &caller.groups));
    }
    Ok(groups)
}

/// One group for each node, whose partition lists all that the node is in.
pub(super) async fn node_groups(client: &Client, nodes: Vec<Arc<Node>>) -> Outcome<Vec<Group>> {
    let mut names: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for group in partition_groups(client, &nodes, true).await? {
        for node in group.nodes {
            let partitions = names.entry(node.name.clone()).or_default();
            partitions.push(group.partition.clone());
        }
    }
    let group = |node: Arc<Node>| Group {
        partition: names.remove(&node.name).unwrap_or_default().join(","),
        is_default: false,
        terms: Arc::default(),
        nodes: vec![node],
    };
    Ok(nodes.into_iter().map(group).collect())
}

/// A time as `ctime` prints it.
pub(super) fn date(ms: u64) -> String {
    time::strftime("%a %b %d %H:%M:%S %Y", ms).unwrap_or_default()
}

/// Prints a report once, or repeatedly with `--iterate`.
pub(super) async fn print_report<F: Future<Output = Outcome<String>>>(
    options: &Parsed,
    report: impl Fn() -> F,
) -> Outcome<u8> {
    let seconds = options.get("iterate").map(|text| {
        let seconds = text.parse().ok().filter(|it: &u64| *it > 0);
        seconds.ok_or_else(|| usage(format!("--iterate={text}: expected a number of seconds")))
    });
    let seconds = seconds.transpose()?;
    loop {
        let report = Box::pin(report()).await?;
        let is_dated = options.has("long") || options.has("verbose") || seconds.is_some();
        if !options.has("noheader") && is_dated {
            out(&(date(display::now().0) + "\n"))?;
        }
        if !options.has("noheader") && options.has("clusters") {
            out(&format!("CLUSTER: {}\n", cluster::name()))?;
        }
        print(&report)?;
        let Some(seconds) = seconds.filter(|_| !reader_is_gone()) else {
            return Ok(0);
        };
        out("\n")?;
        tokio::time::sleep(Duration::from_secs(seconds)).await;
    }
}
