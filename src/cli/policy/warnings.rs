//! Warnings about a policy that is valid, but does not fit the cluster.

use std::collections::{BTreeMap, BTreeSet};

use mete_cli::command::Client;
use mete_cli::error::Outcome;
use mete_cli::objects::{role_of, root_row};
use mete_cli::people::{self, about};
use mete_cli::policy::batch_roles;
use mete_cli::{jobs, nodes};
use mete_client::policy::measure_name;
use mete_client::security::rights::is_within;
use mete_common::hostlist;
use mete_model::constraints::{NODE, Predicate};
use mete_model::policy::{Key, Measure, Policy, Rules, Scope, ScopeKind, Value};
use mete_model::quota::{Band, Kind as Resource};
use mete_proto::admin::v1::{Filter, Kind, RoleEdit};
use mete_proto::batch::v1::JobRow;
use mete_proto::convert::read_scalar_settings;
use mete_proto::types::v1::RoleQuota;

use super::waiting;
use crate::cli::quota::warnings::kinds;

type Labels = BTreeMap<String, String>;

/// What the cluster will have after the file's change of roles.
#[derive(Default)]
struct Site {
    nodes: BTreeMap<String, Labels>,
    /// The `max_band` of each role.
    roles: BTreeMap<String, Band>,
    /// Those that the file creates.
    new_roles: BTreeSet<String>,
    /// The batch framework's roles, if it answers.
    served: Option<BTreeSet<String>>,
    /// Whether it will serve the new roles too.
    serves_all: bool,
    kinds: BTreeSet<String>,
    /// Jobs that have not ended; read only if a partition or QOS goes.
    jobs: Vec<JobRow>,
}

/// The warnings about replacing `current` with `policy`, along with these changes of roles.
///
/// # Errors
/// A read from the masters fails.
pub(super) async fn collect(
    client: &Client,
    current: &Policy,
    policy: &Policy,
    edits: &[RoleEdit],
) -> Outcome<Vec<String>> {
    let (mut site, mut warnings) = (Site::read(client).await?, Vec::new());
    edits.iter().for_each(|edit| site.edit(edit));
    let is_named = |it: &&Scope| matches!(it.kind, ScopeKind::Partition | ScopeKind::Qos);
    let scopes = current.tables.keys().filter(is_named);
    let removed: Vec<&Scope> = scopes
        .filter(|it| !policy.tables.contains_key(it))
        .collect();
    if !removed.is_empty() && site.served.is_some() {
        match jobs::active(client, "").await {
            Ok(jobs) => site.jobs = jobs,
            Err(error) => warnings.push(format!("cannot check the jobs: {}", error.message)),
        }
    }
    warnings.extend(site.check(policy, &removed));
    warnings.extend(people::unknown_in(policy));
    if site.served.is_some() && !policy.is_empty() && policy.tables != current.tables {
        warnings.extend(refused_jobs(client, current, policy).await);
    }
    Ok(warnings)
}

async fn refused_jobs(client: &Client, current: &Policy, policy: &Policy) -> Vec<String> {
    let jobs = match waiting::fetch(client).await {
        Ok(jobs) => jobs,
        Err(error) => return vec![format!("cannot check the waiting jobs: {}", error.message)],
    };
    let found = waiting::by_broken_rule(&jobs, current, policy).into_iter();
    let text = |rule: &str| format!("{rule} would refuse these waiting jobs, which stay queued");
    let warnings = found.filter_map(|(rule, jobs)| about(&text(&rule), jobs));
    warnings.collect()
}

fn about_nodes<'a>(text: &str, names: impl Iterator<Item = &'a String>) -> Option<String> {
    let mut names: Vec<&String> = names.collect();
    names.sort_by_key(|it| hostlist::sort_key(it));
    about(text, hostlist::split_list(&hostlist::compress(&names)))
}

/// Every name that the policy has under one of these keys.
fn named<'a>(policy: &'a Policy, keys: &[Key]) -> BTreeSet<&'a str> {
    let mut found = BTreeSet::new();
    for rules in policy.tables.values() {
        for key in keys {
            found.extend(rules.name(*key));
            found.extend(rules.names(*key).into_iter().flatten().map(String::as_str));
        }
    }
    found
}

fn scope_names(policy: &Policy, kind: ScopeKind) -> impl Iterator<Item = &str> {
    policy.of_kind(kind).map(|(scope, _)| scope.name.as_str())
}

fn max_band(quota: &RoleQuota) -> Band {
    read_scalar_settings(quota).max_band.unwrap_or_default()
}

impl Site {
    async fn read(client: &Client) -> Outcome<Self> {
        let (_, rows) = client.cluster.list(Kind::Node, Filter::default()).await?;
        let nodes = rows.into_iter().filter_map(nodes::of);
        let nodes = nodes.filter(|it| it.state != "gone").map(|node| {
            let name = (NODE.to_owned(), node.name.clone());
            (node.name, node.labels.into_iter().chain([name]).collect())
        });
        let (_, rows) = client.cluster.list(Kind::Role, Filter::default()).await?;
        let roles = rows.into_iter().filter_map(role_of);
        let roles = roles.map(|it| (it.path, max_band(&it.quota.unwrap_or_default())));
        let served = batch_roles(&client.cluster).await;
        Ok(Self {
            nodes: nodes.collect(),
            roles: roles.collect(),
            serves_all: served.as_ref().is_some_and(|it| it.all_roles),
            served: served.map(|it| it.accounts.into_iter().map(|it| it.role).collect()),
            kinds: kinds(&root_row(client).await?),
            ..Self::default()
        })
    }

    fn edit(&mut self, edit: &RoleEdit) {
        if let Some(root) = &edit.root_after {
            self.kinds
                .extend(root.counted.iter().map(|it| it.kind.clone()));
        } else if let Some(quota) = &edit.after {
            if self
                .roles
                .insert(edit.path.clone(), max_band(quota))
                .is_none()
            {
                self.new_roles.insert(edit.path.clone());
            }
        } else {
            self.roles.remove(&edit.path);
        }
    }

    fn check(&self, policy: &Policy, removed: &[&Scope]) -> Vec<String> {
        let mut warnings = self.partitions(policy);
        warnings.extend(self.roles(policy));
        warnings.extend(self.resources(policy));
        warnings.extend(policy.tables.iter().filter_map(|it| self.band(it.0, it.1)));
        warnings.extend(removed.iter().filter_map(|it| self.orphans(it)));
        warnings
    }

    fn partitions(&self, policy: &Policy) -> Vec<String> {
        if !policy.has(ScopeKind::Partition) {
            return Vec::new();
        }
        let (mut warnings, mut unused) = (Vec::new(), BTreeSet::from_iter(self.nodes.keys()));
        for (scope, rules) in policy.of_kind(ScopeKind::Partition) {
            let names = rules.names(Key::Nodes);
            let tests = rules.names(Key::NodeLabels).into_iter().flatten();
            let tests: Vec<Predicate> = tests.filter_map(|it| it.parse().ok()).collect();
            let members = self.nodes.iter().filter(|(name, labels)| {
                names.is_none_or(|it| it.contains(*name)) && tests.iter().all(|it| it.holds(labels))
            });
            let members: BTreeSet<&String> = members.map(|(name, _)| name).collect();
            unused.retain(|it| !members.contains(it));
            let unknown = names
                .into_iter()
                .flatten()
                .filter(|it| !self.nodes.contains_key(*it));
            let partition = scope.describe();
            let text = format!("{partition} names nodes that are not registered");
            let empty = || {
                members
                    .is_empty()
                    .then(|| format!("{partition} has no nodes"))
            };
            warnings.extend(about_nodes(&text, unknown).or_else(empty));
        }
        warnings.extend(about_nodes("nodes in no partition", unused.into_iter()));
        let cluster = policy.tables.get(&Scope::CLUSTER);
        if !cluster.is_some_and(|it| it.has(Key::DefaultPartition)) {
            let text = "[cluster] has no default_partition, so jobs must name a partition";
            warnings.push(text.to_owned());
        }
        warnings
    }

    fn roles(&self, policy: &Policy) -> Vec<String> {
        let mut roles = named(policy, &[Key::DefaultRole, Key::AllowRoles, Key::DenyRoles]);
        roles.extend(scope_names(policy, ScopeKind::Role));
        roles.extend(scope_names(policy, ScopeKind::RoleUser));
        let unknown = roles.into_iter().filter(|it| !self.roles.contains_key(*it));
        let text = "roles that do not exist; add them under [quota.roles]";
        let mut warnings = Vec::from_iter(about(text, unknown));
        let Some(served) = &self.served else {
            return warnings;
        };
        // A role's own table may be meant for pods or for its descendants.
        let mut charged = named(policy, &[Key::DefaultRole, Key::AllowRoles]);
        charged.extend(scope_names(policy, ScopeKind::RoleUser));
        charged.retain(|it| self.roles.contains_key(*it));
        charged.retain(|role| !served.iter().any(|it| is_within(it, role)));
        let (new, old): (Vec<_>, Vec<_>) = charged
            .into_iter()
            .partition(|it| self.new_roles.contains(*it));
        let text = "roles that the batch framework does not serve; start it with --all-roles";
        warnings.extend(about(text, old));
        let text = "new roles, which the batch framework serves only if it runs with --all-roles";
        warnings.extend(about(text, new).filter(|_| !self.serves_all));
        warnings
    }

    fn resources(&self, policy: &Policy) -> Option<String> {
        let mut unknown = BTreeSet::new();
        for value in policy.tables.values().flat_map(|it| it.0.values()) {
            let Value::Limits(limits) = value else {
                continue;
            };
            let is_optional = |it: &&Measure| {
                matches!(
                    it,
                    Measure::Resource(Resource::Device(_) | Resource::Counted(_))
                )
            };
            let measures = limits.keys().filter(is_optional);
            unknown.extend(
                measures
                    .filter(|it| !self.kinds.contains(&it.to_string()))
                    .map(measure_name),
            );
        }
        let text = "limits of device classes or licences that the cluster lacks (the built-in \
                    measures are cpu, mem, disk, xcpu, nodes, jobs, queued and pods)";
        about(text, unknown.iter().map(String::as_str))
    }

    /// The roles whose jobs a table would put in a band that they may not use.
    fn band(&self, scope: &Scope, rules: &Rules) -> Option<String> {
        let band = rules.band(Key::Band)?;
        let lists = |key, role: &str| Some(rules.names(key)?.iter().any(|it| is_within(role, it)));
        let applies = |role: &str| match scope.kind {
            ScopeKind::Role => is_within(role, &scope.name),
            ScopeKind::RoleUser => role == scope.name,
            ScopeKind::Cluster | ScopeKind::Partition | ScopeKind::Qos | ScopeKind::User => {
                let is_served = self.served.as_ref().is_none_or(|it| it.contains(role));
                (is_served || self.new_roles.contains(role))
                    && lists(Key::AllowRoles, role) != Some(false)
                    && lists(Key::DenyRoles, role) != Some(true)
            }
        };
        let roles = self.roles.iter().filter(|it| *it.1 < band && applies(it.0));
        let text = format!(
            "{scope}.band is {}, above the max_band of these roles",
            band.as_str()
        );
        about(&text, roles.map(|(role, _)| role.as_str()))
    }

    /// The jobs that name a partition or QOS that goes.
    fn orphans(&self, removed: &Scope) -> Option<String> {
        let jobs = self.jobs.iter().filter(|job| {
            let is_qos = removed.kind == ScopeKind::Qos;
            let names = if is_qos { &job.qos } else { &job.partition };
            names.split(',').any(|it| it == removed.name)
        });
        let text = format!("{} is removed, but jobs still name it", removed.describe());
        about(&text, jobs.map(|it| it.job.as_str()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn warnings(text: &str) -> Vec<String> {
        let node = |name: &str, rack: &str| (name.into(), [("rack".into(), rack.into())].into());
        let site = Site {
            nodes: [node("n1", "a"), node("n2", "b"), node("n3", "b")].into(),
            roles: [("bio".into(), Band::Batch), ("ml".into(), Band::Production)].into(),
            served: Some(["bio".into()].into()),
            kinds: ["dev/gpu".into()].into(),
            jobs: vec![JobRow {
                job: "train-1".into(),
                partition: "p,old".into(),
                ..JobRow::default()
            }],
            ..Site::default()
        };
        let file = format!("cluster.default_partition = 'p'\n[partitions.p]\n{text}");
        let policy = mete_client::policy::parse(&file).expect(text).policy;
        let old = Scope::new(ScopeKind::Partition, "old");
        let removed = Vec::from_iter(text.is_empty().then_some(&old));
        let mut warnings = site.check(&policy, &removed);
        warnings.extend(people::unknown_in(&policy));
        warnings
    }

    #[test]
    fn fitting_policy_has_none() {
        let text = "default_role = 'bio'\ncap = { gpu = 1 }\ndeny_users = 'root'\n[roles.ml]";
        assert_eq!(warnings(text), [""; 0]);
    }

    #[test]
    fn names_what_does_not_fit() {
        for (text, end) in [
            ("nodes = 'n[1-5]'", "not registered: n[4-5]"),
            ("node_labels = 'rack=a'", "in no partition: n[2-3]"),
            ("[partitions.q]\nnode_labels = 'rack=c'", "'q' has no nodes"),
            ("allow_roles = 'bio,chem'", "[quota.roles]: chem"),
            ("default_role = 'ml'", "--all-roles: ml"),
            ("cap = { jbos = 1 }", "pods): jbos"),
            ("band = 'production'", "max_band of these roles: bio"),
            ("[users.no-such-user]", "know: no-such-user"),
            ("allow_groups = 'no such group'", "know: no such group"),
            ("", "still name it: train-1"),
        ] {
            let warnings = warnings(text);
            assert!(
                warnings.len() == 1 && warnings[0].ends_with(end),
                "{warnings:?}"
            );
        }
    }
}
