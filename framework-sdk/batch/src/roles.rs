//! Decides which role a job is charged to, and keeps the framework subscribed to the roles in use.
//!
//! A Slurm account or partition is the role of the same name, unless a table says otherwise. With
//! [`RoleSettings::all`], the framework subscribes to a role only while jobs use it, because a
//! subscribed role cannot be removed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;
use std::time::Duration;

use mete_client::admin::{Cluster, name_of};
use mete_client::security::rights::is_within;
use mete_client::security::wire::Profile;
use mete_proto::admin::v1::{Filter, Kind};
use mete_proto::batch::v1::{JobSpec, Partition, PartitionsResponse};
use mete_sdk::{Code, Session};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

use crate::refused::Refused;
use crate::{Config, registration};

pub(crate) const RECONCILE_INTERVAL: Duration = Duration::from_secs(1);

/// Each partition in a job's list may take a request to the masters.
const MAX_PARTITIONS: usize = 64;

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

    pub(crate) async fn partitions(&self) -> Result<PartitionsResponse, Refused> {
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
        Ok(PartitionsResponse {
            partitions,
            accounts: list(&self.settings.accounts),
        })
    }

    /// Fills in the job's role: that of its account, else that of its first partition, else the
    /// default. A job that names its role, or that waits for nodes as mete's own jobs do, only
    /// records Slurm's names.
    pub(crate) async fn assign(&self, spec: &mut JobSpec) -> Result<(), Refused> {
        if !spec.in_session.is_empty() {
            return Ok(());
        }
        if let Some(slurm) = &mut spec.slurm
            && spec.role.is_empty()
            && !slurm.wait_for_nodes
        {
            if slurm.partition.is_empty() {
                slurm.partition = self.default_partition().cloned().unwrap_or_default();
            }
            if slurm.partition.split(',').count() > MAX_PARTITIONS {
                let detail = format!("a job may name at most {MAX_PARTITIONS} partitions");
                return Err(Refused::field("spec.slurm.partition", detail));
            }
            for name in slurm.partition.clone().rsplit(',') {
                let (table, what) = (&self.settings.partitions, "partition name");
                if !table.contains_key(name) && !self.serves(&String::from(name)).await? {
                    let known = self.partitions().await?.partitions;
                    let known: Vec<String> = known.into_iter().map(|it| it.name).collect();
                    let detail = format!(
                        "Invalid {what} specified: '{name}' is not one of {}. An operator can add \
                         it under [slurm.partitions] in batch.toml",
                        known.join(", ")
                    );
                    return Err(Refused::field("spec.role", detail));
                }
                spec.role = self.look_up(table, name, what).await?;
                name.clone_into(&mut slurm.partition);
            }
            if !slurm.account.is_empty() {
                let what = "account or account/partition combination";
                let table = &self.settings.accounts;
                spec.role = self.look_up(table, &slurm.account, what).await?;
            }
        } else if spec.role.is_empty() {
            spec.role = self.fixed.first().cloned().unwrap_or_default();
        } else if !self.serves(&spec.role).await? {
            return Err(Refused::field("spec.role", self.not_served(&spec.role)));
        }
        Ok(())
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

/// Reads the roles that the previous process was subscribed to. Subscribing without them would
/// withdraw their claims.
pub(crate) async fn recall(config: &mut Config) {
    let mut cluster = registration::client(config);
    loop {
        match registration::find(&mut cluster, config).await {
            Ok(found) => {
                config.previous_roles = found.map(|it| it.roles).unwrap_or_default();
                return;
            }
            // The session reports this.
            Err(error) if error.code() == Code::Denied => return,
            Err(error) => tracing::warn!(%error, "cannot read the framework's roles; will retry"),
        }
        sleep(RECONCILE_INTERVAL).await;
    }
}
