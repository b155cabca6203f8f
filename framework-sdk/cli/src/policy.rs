//! What the site policy means for the jobs of one person.

use mete_client::admin::serves_batch;
use mete_client::policy::render_value;
use mete_client::security::local::groups_of;
use mete_client::security::rights::is_within;
use mete_model::policy::{
    DefaultMemory, JobRules, Key, Limits, Policy, Rules, Scope, ScopeKind, Submission, Value,
};
use mete_model::{Code, RolePath, Span};
use mete_proto::admin::v1::{Filter, Kind};
use mete_proto::batch::v1::{Partition, PartitionsRequest, PartitionsResponse};

use crate::client::Cluster;
use crate::error::{CliError, Outcome};
use crate::output::display;

/// A longer list of nodes is replaced by their number.
const MAX_NODES_WIDTH: usize = 40;

/// The roles that the batch framework serves; `None`, without waiting, if none is connected.
pub async fn batch_roles(cluster: &Cluster) -> Option<PartitionsResponse> {
    let (_, rows) = cluster
        .list(Kind::Framework, Filter::default())
        .await
        .ok()?;
    let mut frameworks = rows.into_iter().filter_map(crate::objects::framework_of);
    frameworks.find(|it| serves_batch(it) && it.state == "connected")?;
    let response = cluster
        .ask_batch(|mut it| async move { it.partitions(PartitionsRequest::default()).await });
    Box::pin(response).await.ok()
}

/// The person whose jobs are described.
#[derive(Debug)]
pub struct Viewer {
    user: String,
    groups: Vec<String>,
    /// The role that was asked for.
    role: Option<RolePath>,
    /// The batch framework's role for each partition, where the policy names none.
    partitions: Vec<Partition>,
    /// Its role for other jobs.
    fallback: RolePath,
}

/// A job that states at most its partition or QOS.
#[derive(Debug)]
pub struct Job<'a> {
    policy: &'a Policy,
    /// Who submits it.
    pub user: &'a str,
    groups: &'a [String],
    /// The role that it is charged to.
    pub role: RolePath,
    partition: &'a str,
    qos: &'a str,
}

impl Viewer {
    /// A user, whose jobs are in `role` or else in their default roles.
    pub async fn new(cluster: &Cluster, user: String, role: Option<String>) -> Outcome<Self> {
        let path = |role: &str| RolePath::new(role).map_err(|it| CliError::flag("ROLE", it));
        let served = batch_roles(cluster).await.unwrap_or_default();
        let first = served.partitions.first().and_then(|it| path(&it.role).ok());
        Ok(Self {
            groups: groups_of(&user).map_err(|it| CliError::new(Code::Unreachable, it))?,
            user,
            role: role.as_deref().map(path).transpose()?,
            fallback: first.map_or_else(|| path("batch"), Ok)?,
            partitions: served.partitions,
        })
    }

    /// The viewer's job in the partition or QOS of a table, or else in the default ones.
    #[must_use]
    pub fn job<'a>(&'a self, policy: &'a Policy, scope: &'a Scope) -> Job<'a> {
        let named = |kind| {
            if scope.kind == kind {
                scope.name.as_str()
            } else {
                ""
            }
        };
        let role = |partition: &str| {
            let role = self.role.clone();
            let role = role.or_else(|| policy.default_role(&self.user, partition));
            let listed = self.partitions.iter().find(|it| it.name == partition);
            let role = role.or_else(|| RolePath::new(&listed?.role).ok());
            role.unwrap_or_else(|| self.fallback.clone())
        };
        let mut job = Job {
            policy,
            user: &self.user,
            groups: &self.groups,
            role: role(named(ScopeKind::Partition)),
            partition: named(ScopeKind::Partition),
            qos: named(ScopeKind::Qos),
        };
        // The default partition may have its own default role.
        let partition = job.rules().partition.to_owned();
        job.role = role(&partition);
        job
    }
}

impl Job<'_> {
    /// The rules that apply to it.
    #[must_use]
    pub fn rules(&self) -> JobRules<'_> {
        self.policy.rules_with_defaults(Submission {
            user: self.user,
            role: &self.role,
            partition: self.partition,
            qos: self.qos,
        })
    }

    /// Why it would be refused, if so.
    #[must_use]
    pub fn refusal(&self) -> Option<String> {
        Some(self.rules().check_access(self.groups).err()?.detail)
    }

    /// Whether a table applies to it, given its [`Self::rules`].
    #[must_use]
    pub fn matches(&self, rules: &JobRules<'_>, scope: &Scope) -> bool {
        match scope.kind {
            ScopeKind::Cluster => true,
            ScopeKind::Partition => scope.name == rules.partition,
            ScopeKind::Qos => scope.name == rules.qos,
            ScopeKind::Role => is_within(self.role.as_str(), &scope.name),
            ScopeKind::User => scope.name == self.user,
            ScopeKind::RoleUser => scope.name == self.role.as_str() && scope.user == self.user,
        }
    }

    /// The tiers as the tables state them. [`JobRules::tier`] folds both into a number for sorting.
    fn tiers(&self, rules: &JobRules<'_>) -> String {
        let tier = |kind, name| self.policy.get(kind, name)?.number(Key::Tier);
        let partition = tier(ScopeKind::Partition, rules.partition).unwrap_or(0);
        match tier(ScopeKind::Qos, rules.qos) {
            Some(qos) => format!("{partition} (partition), then {qos} (QOS)"),
            None => partition.to_string(),
        }
    }

    /// What the matching tables amount to.
    #[must_use]
    pub fn sheet(&self) -> Vec<(&'static str, String)> {
        let rules = self.rules();
        let memory = |has_gpus| match rules.default_memory(has_gpus) {
            Some(DefaultMemory::PerNode(it)) if !has_gpus => format!("{it} per node"),
            Some(DefaultMemory::PerCpu(it)) if !has_gpus => format!("{it} per CPU"),
            Some(DefaultMemory::PerGpu(it)) => format!("{it} per GPU"),
            Some(_) | None => String::new(),
        };
        let access = self.refusal().map(|it| format!("refused: {it}"));
        let mut lines = vec![
            ("user", self.user.to_owned()),
            ("role", self.role.to_string()),
            ("partition", rules.partition.to_owned()),
            ("qos", rules.qos.to_owned()),
            ("access", access.unwrap_or_else(|| "allowed".to_owned())),
            ("default time", time(rules.default_time())),
            ("max time", time(rules.max_time())),
            ("default memory", memory(false)),
            ("default memory", memory(true)),
            (
                "band",
                rules.band(None).map_or("", |it| it.as_str()).to_owned(),
            ),
            ("preemptible", yes_no(rules.is_preemptible())),
            (
                "suspend",
                rules.chosen_suspension().map(yes_no).unwrap_or_default(),
            ),
            ("tier", self.tiers(&rules)),
            ("priority", rules.priority().to_string()),
        ];
        let caps = rules.caps().into_iter().filter(|it| !it.1.is_empty());
        lines.extend(caps.map(|(cap, limits)| {
            let (table, key) = (cap.scope, cap.key.name());
            ("cap", format!("{} ({table}.{key})", amounts(Some(&limits))))
        }));
        lines
    }
}

/// A time as a policy file spells it; empty if there is none.
#[must_use]
pub fn time(span: Option<Span>) -> String {
    let text = span.map(|it| render_value(Key::MaxTime, &Value::Time(it)));
    text.unwrap_or_default().replace('"', "")
}

/// `yes` or `no`.
#[must_use]
pub fn yes_no(is: bool) -> String {
    if is { "yes" } else { "no" }.to_owned()
}

/// `8 cpu, 2 gpu`; empty if there are no limits.
#[must_use]
pub fn amounts(limits: Option<&Limits>) -> String {
    let amounts = limits.into_iter().flatten().map(|it| it.0.amount(*it.1));
    amounts.collect::<Vec<_>>().join(", ")
}

/// The nodes of a partition.
#[must_use]
pub fn nodes(rules: &Rules) -> String {
    let keys = [Key::Nodes, Key::NodeLabels].into_iter();
    let parts = keys.filter_map(|key| Some(render_value(key, rules.0.get(&key)?)));
    let parts = parts.map(|it| it.replace("[\"", "").replace("\"]", "").replace('"', ""));
    let text = parts.collect::<Vec<_>>().join(" with ");
    match rules.names(Key::Nodes) {
        Some(names) if text.len() > MAX_NODES_WIDTH => display::count(names.len(), "node"),
        _ if text.is_empty() => "all".to_owned(),
        Some(_) | None => text,
    }
}
