//! Decides which role a job is charged to, and keeps the framework subscribed to the roles in use.
//!
//! The site policy names the roles of accounts, and default roles. Otherwise a Slurm account or
//! partition is the role of the same name, unless a table says otherwise. With
//! [`RoleSettings::all`], the framework subscribes to a role only while jobs use it, because a
//! subscribed role cannot be removed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;
use std::time::Duration;

use mete_client::Outage;
use mete_client::admin::{Cluster, name_of};
use mete_client::security::rights::is_within;
use mete_client::security::wire::Profile;
use mete_common::metrics;
use mete_proto::admin::v1::{Filter, Kind};
use mete_proto::batch::v1::{JobSpec, Partition, PartitionsResponse};
use mete_sdk::model::policy::{Key, Policy, Scope, ScopeKind};
use mete_sdk::{Code, Session};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

use crate::Config;
use crate::admission;
use crate::refused::Refused;
use crate::site::registration;

pub(crate) const RECONCILE_INTERVAL: Duration = Duration::from_secs(1);

/// How long a role stays subscribed after its last use.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// Which roles jobs may use besides those of the session, and their Slurm names.
#[derive(Clone, Debug, Default)]
pub struct RoleSettings {
    /// Jobs may use every role of the cluster.
    pub all: bool,
    /// The roles of partitions.
    pub partitions: BTreeMap<String, String>,
    /// The roles of accounts.
    pub accounts: BTreeMap<String, String>,
    /// Without it, the default partition is the first role.
    pub default_partition: Option<String>,
}

#[derive(Debug)]
pub(crate) struct Roles {
    /// Always subscribed. The first is the default.
    pub(crate) fixed: Vec<String>,
    settings: RoleSettings,
    /// Only with [`RoleSettings::all`].
    cluster: Option<Cluster>,
    /// The other subscribed roles, and when each was last used.
    added: Mutex<BTreeMap<String, Instant>>,
    /// The framework's enrolment profile. It is fetched on first use and is fixed for a key.
    pub(crate) profile: OnceLock<Profile>,
}

impl Roles {
    /// Also adds the previous process's roles to the session's settings.
    pub(crate) fn new(config: &mut Config) -> Self {
        let fixed = config.session.roles.clone();
        let added = config
            .previous_roles
            .iter()
            .filter(|it| !fixed.contains(it));
        let added: BTreeMap<_, _> = added.map(|it| (it.clone(), Instant::now())).collect();
        config.session.roles.extend(added.keys().cloned());
        Self {
            fixed,
            settings: config.roles.clone(),
            cluster: config.roles.all.then(|| registration::client(config)),
            added: Mutex::new(added),
            profile: OnceLock::new(),
        }
    }

    /// The roles that jobs may use.
    async fn served(&self) -> Result<Vec<String>, Refused> {
        let Some(cluster) = &self.cluster else {
            return Ok(self.fixed.clone());
        };
        let listed = Box::pin(cluster.list(Kind::Role, Filter::default())).await;
        let (_, roles) = listed
            .map_err(|error| Refused::new(Code::NoLeader, format!("cannot list roles: {error}")))?;
        let enrolled = self.profile.get().map_or(&[][..], |it| &it.roles);
        let others = roles.into_iter().filter_map(name_of).filter(|role| {
            let is_enrolled = enrolled.is_empty() || enrolled.iter().any(|it| is_within(role, it));
            is_enrolled && role != "/" && !self.fixed.contains(role)
        });
        Ok(self.fixed.iter().cloned().chain(others).collect())
    }

    pub(crate) async fn serves(&self, role: &String) -> Result<bool, Refused> {
        let is_subscribed = self.fixed.contains(role) || self.added.lock().await.contains_key(role);
        Ok(is_subscribed || self.served().await?.contains(role))
    }

    fn default_partition(&self) -> Option<&String> {
        self.settings
            .default_partition
            .as_ref()
            .or(self.fixed.first())
    }

    pub(crate) async fn partitions(&self, policy: &Policy) -> Result<PartitionsResponse, Refused> {
        let served = self.served().await?;
        let list = |table: &BTreeMap<String, String>| -> Vec<Partition> {
            let unlisted = served.iter().filter(|role| !table.contains_key(*role));
            let listed = table.iter().filter(|(_, role)| served.contains(role));
            let all = listed.chain(unlisted.map(|role| (role, role)));
            all.map(|(name, role)| Partition {
                name: name.clone(),
                role: role.clone(),
            })
            .collect()
        };
        let mut partitions = list(&self.settings.partitions);
        partitions.sort_by_key(|it| Some(&it.name) != self.default_partition());
        if policy.has(ScopeKind::Partition) {
            partitions = self.policy_partitions(policy);
        }
        let mut accounts = self.settings.accounts.clone();
        accounts.extend(
            policy
                .of_kind(ScopeKind::Role)
                .filter_map(|(scope, rules)| {
                    Some((rules.name(Key::Account)?.to_owned(), scope.name.clone()))
                }),
        );
        Ok(PartitionsResponse {
            partitions,
            accounts: list(&accounts),
            all_roles: self.settings.all,
            cluster_name: policy.cluster_name().unwrap_or_default().to_owned(),
            ..PartitionsResponse::default()
        })
    }

    /// The policy's partitions with their default roles, the default one first.
    fn policy_partitions(&self, policy: &Policy) -> Vec<Partition> {
        let all = policy.of_kind(ScopeKind::Partition).map(|(scope, _)| {
            let role = policy
                .default_role("", &scope.name)
                .map(|it| it.to_string());
            let other = self
                .settings
                .partitions
                .get(&scope.name)
                .or(self.fixed.first());
            Partition {
                name: scope.name.clone(),
                role: role.or(other.cloned()).unwrap_or_default(),
            }
        });
        let cluster = policy.tables.get(&Scope::CLUSTER);
        let default = cluster.and_then(|it| it.name(Key::DefaultPartition));
        let mut all: Vec<_> = all.collect();
        all.sort_by_key(|it| Some(&*it.name) != default);
        all
    }

    /// Fills in the job's role, unless it names one. Under a policy, its account is then that role's.
    pub(crate) async fn assign(&self, policy: &Policy, spec: &mut JobSpec) -> Result<(), Refused> {
        admission::merge_names(spec)?;
        if !spec.in_session.is_empty() {
            return Ok(());
        }
        if spec.role.is_empty() {
            spec.role = self.select(policy, spec).await?;
        }
        if !self.serves(&spec.role).await? {
            return Err(Refused::field("spec.role", self.not_served(&spec.role)));
        }
        if let Some(slurm) = spec.slurm.as_mut().filter(|_| !policy.is_empty())
            && self.settings.accounts.get(&slurm.account) != Some(&spec.role)
        {
            let account = policy.account_of_role(&spec.role);
            if !slurm.account.is_empty() || account != spec.role {
                account.clone_into(&mut slurm.account);
            }
        }
        Ok(())
    }

    /// The role of the job's account, else the policy's default, else that of its partition. While
    /// the policy has no partitions, one that `sbatch` names precedes the default, and other jobs
    /// only record it.
    async fn select(&self, policy: &Policy, spec: &mut JobSpec) -> Result<String, Refused> {
        let is_sbatch = spec.slurm.as_ref().is_some_and(|it| !it.wait_for_nodes);
        let (is_named, has_partitions) =
            (!spec.partition.is_empty(), policy.has(ScopeKind::Partition));
        let mut of_partition = None;
        if is_sbatch && !has_partitions {
            of_partition = Some(self.select_partition(policy, spec).await?);
        }
        let account = spec.slurm.as_ref().map(|it| &*it.account);
        if let Some(account) = account.filter(|it| !it.is_empty()) {
            if let Some(role) = policy.role_of_account(account) {
                return Ok(role.to_owned());
            } else if is_sbatch {
                return self.role_of_account(policy, account).await;
            }
        }
        let default = admission::default_role(policy, spec).map(|it| it.to_string());
        if let Some(role) = default
            .filter(|_| !is_named || of_partition.is_none())
            .or(of_partition)
        {
            return Ok(role);
        }
        let name = admission::preferred_partition(policy, spec).to_owned();
        match self
            .settings
            .partitions
            .get(&name)
            .filter(|_| has_partitions)
        {
            Some(role) => Ok(role.clone()),
            None if has_partitions && is_named && self.serves(&name).await? => Ok(name),
            None => Ok(self.fixed.first().cloned().unwrap_or_default()),
        }
    }

    /// Checks names that stand for roles, keeps the first or else the default, and returns its role.
    async fn select_partition(
        &self,
        policy: &Policy,
        spec: &mut JobSpec,
    ) -> Result<String, Refused> {
        let named = Some(&spec.partition).filter(|it| !it.is_empty());
        let names = named
            .or(self.default_partition())
            .cloned()
            .unwrap_or_default();
        let (table, what) = (&self.settings.partitions, "partition name");
        let mut role = String::new();
        for name in names.rsplit(',') {
            if !table.contains_key(name) && !self.serves(&String::from(name)).await? {
                let known = self.partitions(policy).await?.partitions;
                let known: Vec<String> = known.into_iter().map(|it| it.name).collect();
                let detail = format!(
                    "Invalid {what} specified: '{name}' is not one of {}. An operator can add it \
                     under [slurm.partitions] in batch.toml",
                    known.join(", ")
                );
                return Err(Refused::field("spec.role", detail));
            }
            role = self.look_up(table, name, what).await?;
            admission::set_names(spec, Some(name), None);
        }
        Ok(role)
    }

    /// The role of an account that the policy does not name.
    async fn role_of_account(&self, policy: &Policy, account: &str) -> Result<String, Refused> {
        let table = &self.settings.accounts;
        let what = "account or account/partition combination";
        match self.look_up(table, account, what).await {
            Err(refused) if refused.code == Code::Invalid && !policy.is_empty() => {
                let why = self.not_served(table.get(account).map_or(account, String::as_str));
                let detail = format!("no role has the account '{account}', and {why}");
                let scope = Scope::new(ScopeKind::Role, account);
                Err(Refused::policy(&scope, "account", detail))
            }
            found => found,
        }
    }

    async fn look_up(
        &self,
        table: &BTreeMap<String, String>,
        name: &str,
        what: &str,
    ) -> Result<String, Refused> {
        let role = table.get(name).map_or(name, String::as_str).to_owned();
        if self.serves(&role).await? {
            return Ok(role);
        }
        let detail = format!("Invalid {what} specified: {}", self.not_served(&role));
        Err(Refused::field("spec.role", detail))
    }

    fn not_served(&self, role: &str) -> String {
        if self.settings.all {
            return format!(
                "role '{role}' does not exist, or the batch framework is not enrolled for it. An \
                 operator creates it with `mete quota set {role} --weight 1`"
            );
        }
        format!(
            "this framework does not serve role '{role}'; it serves {}. To serve every role, an \
             operator restarts it as `mete batch start --all-roles` (framework.all_roles in \
             batch.toml)",
            self.fixed.join(", ")
        )
    }

    /// Makes sure that the framework can make claims in a served role. Returns whether it was added.
    pub(crate) async fn subscribe(
        &self,
        session: &Session,
        role: &String,
    ) -> Result<bool, Refused> {
        if !self.settings.all || self.fixed.contains(role) {
            return Ok(false);
        }
        let mut added = self.added.lock().await;
        if !added.contains_key(role) {
            self.update(session, added.keys().chain([role]).collect())
                .await?;
        }
        Ok(added.insert(role.clone(), Instant::now()).is_none())
    }

    async fn update(&self, session: &Session, added: Vec<&String>) -> Result<(), Refused> {
        let all: Vec<&str> = self.fixed.iter().chain(added).map(String::as_str).collect();
        let updated = Box::pin(session.update_roles(&all)).await;
        updated.map_err(|error| {
            let detail = format!("the batch framework cannot change its roles: {error}");
            Refused::new(error.code().unwrap_or(Code::Internal), detail)
        })
    }

    /// Whether the subscription changes with the roles that jobs use.
    pub(crate) fn is_dynamic(&self) -> bool {
        self.settings.all
    }

    /// Unsubscribes from the roles that have been idle for a while.
    pub(crate) async fn release_idle(
        &self,
        session: &Session,
        used: &BTreeSet<String>,
    ) -> Result<(), Refused> {
        let mut added = self.added.lock().await;
        let count = added.len();
        added.retain(|role, last_used| used.contains(role) || last_used.elapsed() < IDLE_TIMEOUT);
        if added.len() < count {
            self.update(session, added.keys().collect()).await?;
        }
        Ok(())
    }
}

/// Reads the roles that the previous process was subscribed to, because
/// subscribing without them would withdraw their claims.
pub(crate) async fn recall(config: &mut Config) {
    let _readiness = metrics::readiness(|| Err("not connected to a master".to_owned()));
    let (mut cluster, mut outage) = (registration::client(config), Outage::default());
    loop {
        match registration::find(&mut cluster, config).await {
            Ok(found) => {
                config.previous_roles = found.map(|it| it.roles).unwrap_or_default();
                return;
            }
            // The session reports this.
            Err(error) if error.code() == Code::Denied => return,
            Err(error) => outage.failed(&cluster.masters().join(","), &error.with_causes()),
        }
        sleep(RECONCILE_INTERVAL).await;
    }
}
