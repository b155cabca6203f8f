//! The tree of accounts and users: roles, weights, access and default QOS.

use std::collections::{BTreeMap, BTreeSet};

use mete_model::RolePath;
use mete_model::policy::{Key, Rules, Scope, ScopeKind, Value};

use super::qos::NORMAL;
use super::quota::MAX_WEIGHT;
use super::setting::{Record, Section, Setting};
use super::site::Site;
use super::values;

const ROOT: &str = "root";
/// The role of the users who are directly in the account `root`.
const ROOT_ROLE: &str = "slurm-root";
/// How a dump writes `Fairshare=parent`.
const PARENT_SHARES: &str = "2147483647";

/// The QOS of an association, with what it inherits.
#[derive(Clone, Debug)]
pub(super) struct QosAccess {
    pub(super) allowed: BTreeSet<String>,
    default: Option<String>,
}

impl QosAccess {
    fn default_qos(&self) -> &str {
        let only = self.allowed.first().filter(|_| self.allowed.len() == 1);
        self.default.as_ref().or(only).map_or(NORMAL, |it| it)
    }
}

/// One line for a user in an account.
#[derive(Debug)]
pub(super) struct Association<'a> {
    pub(super) record: &'a Record,
    /// In lower case; `None` for all that have no line of their own.
    pub(super) partitions: Option<BTreeSet<String>>,
    pub(super) qos: QosAccess,
}

/// A user in an account.
#[derive(Debug, Default)]
pub(super) struct Member<'a> {
    /// At least one. That without a partition comes first.
    pub(super) associations: Vec<Association<'a>>,
}

impl Member<'_> {
    /// The index of the association that the user's jobs in a partition have.
    pub(super) fn association_in(&self, partition: &str) -> Option<usize> {
        let (name, mut all) = (partition.to_lowercase(), self.associations.iter());
        all.rposition(|it| {
            it.partitions
                .as_ref()
                .is_none_or(|names| names.contains(&name))
        })
    }

    /// The QOS of all its associations together, with the default of the first.
    fn qos(&self) -> QosAccess {
        let all = self.associations.iter();
        let allowed: BTreeSet<_> = all.clone().flat_map(|it| it.qos.allowed.clone()).collect();
        let default = self.associations[0].qos.default_qos();
        for Association { record, qos, .. } in all {
            for name in allowed.difference(&qos.allowed) {
                let reason = "a user has the same QOS in all partitions, and so here also";
                record.on_head(|it| it.approximated_for(reason, name));
            }
            if qos.default_qos() != default {
                let reason = "a user has one default QOS in all partitions, which is";
                record.on_head(|it| it.approximated_for(reason, default));
            }
        }
        QosAccess {
            allowed,
            default: Some(default.to_owned()),
        }
    }

    /// The shares of its first association.
    fn shares(&self) -> u64 {
        let of = |it: &Association<'_>| shares(Some(it.record)).unwrap_or(1);
        let first = of(&self.associations[0]);
        for other in self.associations.iter().filter(|it| of(it) != first) {
            let reason = format!("a user has one Fairshare in all partitions, which is {first}");
            other.record.on_head(|it| it.approximated(reason));
        }
        first
    }
}

#[derive(Debug)]
pub(super) struct Account<'a> {
    /// The root has none if the dump lacks the `Cluster` line.
    pub(super) record: Option<&'a Record>,
    name: String,
    pub(super) role: String,
    /// Indices of accounts. The root has index 0, and parents precede their children.
    pub(super) parent: Option<usize>,
    pub(super) children: Vec<usize>,
    pub(super) members: BTreeMap<&'a str, Member<'a>>,
    qos: QosAccess,
}

impl Account<'_> {
    /// The table that applies to the account and all below it.
    pub(super) fn scope(&self) -> Scope {
        match self.parent {
            Some(_) => Scope::new(ScopeKind::Role, &self.role),
            None => Scope::CLUSTER,
        }
    }

    fn has_role(&self) -> bool {
        self.parent.is_some() || !self.members.is_empty()
    }
}

/// Creates the roles, and returns the accounts; none without a dump.
pub(super) fn translate<'a>(site: &mut Site<'a>) -> Vec<Account<'a>> {
    if !site.has_accounts {
        return Vec::new();
    }
    let accounts = read_tree(site);
    let default = accounts[0].qos.default_qos();
    site.policy.table(Scope::new(ScopeKind::Qos, default));
    site.cluster()
        .set(Key::DefaultQos, Value::Name(default.to_owned()));
    let partitions: Vec<&str> = site.of(Section::Partition).map(Record::name).collect();
    for account in accounts.iter().filter(|it| it.has_role()) {
        write_role(site, account, &accounts, &partitions);
    }
    if site.enforce.associations {
        let roles = site.roles.values().filter(|it| !it.contains('/'));
        let roles = Value::Names(roles.cloned().collect());
        site.cluster().set(Key::AllowRoles, roles);
    }
    write_default_roles(site, &accounts);
    write_weights(site, &accounts);
    accounts
}

fn read_tree<'a>(site: &mut Site<'a>) -> Vec<Account<'a>> {
    let mut clusters = site.of(Section::Cluster);
    let record = clusters.next();
    clusters.for_each(|it| it.on_head(|it| it.reject("a dump must have only one cluster")));
    if let Some(name) = site.conf.peek("ClusterName")
        && let Some(record) = record.filter(|it| !name.is(it.name()))
    {
        let (dumped, name) = (record.name(), &name.value);
        site.remarks.push(format!(
            "The dump is of cluster {dumped}, but slurm.conf of {name}."
        ));
    }
    let initial = QosAccess {
        allowed: BTreeSet::from([NORMAL.to_owned()]),
        default: None,
    };
    let mut accounts = vec![Account {
        record,
        name: ROOT.to_owned(),
        role: ROOT_ROLE.to_owned(),
        parent: None,
        children: Vec::new(),
        members: BTreeMap::new(),
        qos: record.map_or(initial.clone(), |it| read_qos(site, it, &initial)),
    }];
    let (mut indices, mut parent) = (BTreeMap::from([(ROOT.to_owned(), 0)]), 0);
    for record in site.records {
        let name = record.name().to_lowercase();
        let known = indices.get(&name).copied();
        if record.section == Section::Parent {
            let fault = "no line above defines this account";
            record.on_head(|it| parent = it.parse(|_| known.ok_or(fault.to_owned())).unwrap_or(0));
        } else if record.section == Section::User {
            add_member(site, &mut accounts[parent], record);
        } else if record.section == Section::Account && known.is_some() {
            record.on_head(|it| it.reject("a line above defines this account"));
        } else if record.section == Section::Account {
            let index = accounts.len();
            let account = read_account(site, record, &accounts, parent);
            indices.insert(name, index);
            accounts[parent].children.push(index);
            accounts.push(account);
        }
    }
    accounts
}

fn read_account<'a>(
    site: &mut Site<'_>,
    record: &'a Record,
    accounts: &[Account<'_>],
    parent: usize,
) -> Account<'a> {
    let name = record.name().to_lowercase();
    // A path that is too long has been rejected, and must not grow with each further level.
    let above =
        Some(accounts[parent].role.as_str()).filter(|it| parent > 0 && RolePath::new(it).is_ok());
    let role = add_role(site, &name, above);
    if let Err(fault) = RolePath::new(&role) {
        record.on_head(|it| it.reject(fault.to_string()));
    }
    Account {
        record: Some(record),
        name,
        role,
        parent: Some(parent),
        children: Vec::new(),
        members: BTreeMap::new(),
        qos: read_qos(site, record, &accounts[parent].qos),
    }
}

/// Creates the role of an account, with a name that is valid and not yet in use.
fn add_role(site: &mut Site<'_>, account: &str, parent: Option<&str>) -> String {
    let is_valid = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    let name = account
        .chars()
        .take(60)
        .map(|c| if is_valid(c) { c } else { '_' });
    let base = parent.map_or(String::new(), |it| format!("{it}/")) + &name.collect::<String>();
    let mut role = base.clone();
    for number in 2.. {
        if role != ROOT_ROLE && !site.quota.weights.contains_key(&role) {
            break;
        }
        role = format!("{base}-{number}");
    }
    name_role(site, account, &role);
    role
}

fn name_role(site: &mut Site<'_>, account: &str, role: &str) {
    let name = account.replace(|c: char| c.is_whitespace() || c == ',' || c == '|', "_");
    if name != account {
        site.remarks
            .push(format!("The account '{account}' is now called {name}."));
    }
    let rules = site.policy.table(Scope::new(ScopeKind::Role, role));
    rules.set(Key::Account, Value::Name(name));
    site.quota.weights.insert(role.to_owned(), 1000);
    site.roles.insert(account.to_owned(), role.to_owned());
}

/// The roles of the accounts that a partition lists. Without a dump, it creates them.
pub(super) fn roles_named(site: &mut Site<'_>, setting: &Setting) -> BTreeSet<String> {
    let mut roles = BTreeSet::new();
    for account in setting.words() {
        if !site.has_accounts {
            setting.approximated("without --accounts, anyone may use these accounts");
        }
        match site.roles.get(&account) {
            Some(role) => drop(roles.insert(role.clone())),
            None if site.has_accounts => setting.approximated_for("the dump lacks", &account),
            None => drop(roles.insert(add_role(site, &account, None))),
        }
    }
    let is_implied = |role: &String| {
        !roles.contains(role) && role.rsplit_once('/').is_some_and(|it| roles.contains(it.0))
    };
    if site.roles.values().any(is_implied) {
        setting.approximated("it includes sub-accounts, which Slurm does only since 23.02");
    }
    roles
}

fn add_member<'a>(site: &mut Site<'_>, account: &mut Account<'a>, record: &'a Record) {
    let partitions = record.take("Partition").filter(|it| !it.is(""));
    let association = Association {
        record,
        partitions: partitions.map(|it| it.words()),
        qos: read_qos(site, record, &account.qos),
    };
    let all = &mut account
        .members
        .entry(record.name())
        .or_default()
        .associations;
    if let Some(at) = all
        .iter()
        .position(|it| it.partitions == association.partitions)
    {
        let replaced = all.remove(at).record.settings.iter();
        replaced.for_each(|it| it.no_effect("a later line defines this association"));
    }
    all.push(association);
    all.sort_by_key(|it| it.partitions.is_some());
}

/// A list of names replaces the inherited one, and `+a,-b` changes it.
fn read_qos(site: &mut Site<'_>, record: &Record, inherited: &QosAccess) -> QosAccess {
    let mut access = inherited.clone();
    record.take("QOS|QosLevel");
    for setting in record
        .settings
        .iter()
        .filter(|it| it.has_key("QOS") || it.has_key("QosLevel"))
    {
        let words = setting.words();
        if words.is_empty() || words.iter().any(|it| !it.starts_with(['+', '-'])) {
            access.allowed.clear();
        }
        for name in words.iter().filter(|it| !it.starts_with('-')) {
            let name = name.trim_start_matches('+');
            site.require_qos(name, setting);
            access.allowed.insert(name.to_owned());
        }
        access
            .allowed
            .retain(|it| !words.contains(&format!("-{it}")));
        if !site.enforce.qos && access.default_qos() == inherited.default_qos() {
            setting.no_effect("AccountingStorageEnforce lacks qos");
        }
    }
    if let Some(setting) = record
        .take("DefaultQOS")
        .filter(|it| !it.is("") && !it.is("-1"))
    {
        let name = setting.value.to_lowercase();
        site.require_qos(&name, setting);
        access.default = Some(name);
    }
    access
}

fn write_role(
    site: &mut Site<'_>,
    account: &Account<'_>,
    accounts: &[Account<'_>],
    partitions: &[&str],
) {
    if account.parent.is_none() {
        name_role(site, &account.name, &account.role);
    }
    // A list in `[cluster]` could not be widened, so each top role has its own.
    let parent = account.parent.unwrap_or(0);
    let mut rules = qos_rules(site, &account.qos, &accounts[parent].qos, parent == 0);
    if site.enforce.associations {
        let users = account.members.keys().map(|it| (*it).to_owned());
        rules.set(Key::AllowUsers, Value::Names(users.collect()));
    }
    for key in [Key::Description, Key::Organization] {
        // Slurm fills in the account's name or, as the organization, its parent's.
        let is_default = |it: &str| {
            it.eq_ignore_ascii_case(&account.name)
                || (key == Key::Organization && it.eq_ignore_ascii_case(&accounts[parent].name))
        };
        // A text in another encoding must not stop the import.
        let is_text = |it: &str| {
            (1..=1024).contains(&it.len())
                && !it.contains(|c: char| c.is_control() || c == char::REPLACEMENT_CHARACTER)
        };
        let setting = account.record.and_then(|it| it.peek(key.name()));
        if let Some(setting) = setting.filter(|it| !is_default(&it.value) && is_text(&it.value)) {
            setting.is_used.set(true);
            rules.set(key, Value::Name(setting.value.clone()));
        }
    }
    let scope = Scope::new(ScopeKind::Role, &account.role);
    site.policy.table(scope).0.extend(rules.0);
    for (user, member) in &account.members {
        let mut rules = qos_rules(site, &member.qos(), &account.qos, false);
        if site.enforce.associations && member.associations[0].partitions.is_some() {
            let defined = partitions.iter().map(|it| (*it).to_owned());
            let allowed = defined.filter(|it| member.association_in(it).is_some());
            rules.set(Key::AllowPartitions, Value::Names(allowed.collect()));
        }
        if !rules.0.is_empty() {
            site.policy
                .tables
                .insert(Scope::role_user(&account.role, user), rules);
        }
    }
}

/// The rules in which an association's QOS differ from its parent's.
fn qos_rules(site: &mut Site<'_>, own: &QosAccess, parent: &QosAccess, is_top: bool) -> Rules {
    let mut rules = Rules::default();
    let mut named = Vec::new();
    if site.enforce.qos && (is_top || own.allowed != parent.allowed) {
        rules.set(Key::AllowQos, Value::Names(own.allowed.clone()));
        named.extend(own.allowed.iter().map(String::as_str));
    }
    if own.default_qos() != parent.default_qos() {
        rules.set(Key::DefaultQos, Value::Name(own.default_qos().to_owned()));
        named.push(own.default_qos());
    }
    if named.contains(&NORMAL) {
        site.policy.table(Scope::new(ScopeKind::Qos, NORMAL));
    }
    rules
}

/// A user without a `DefaultAccount` gets the first one.
fn write_default_roles(site: &mut Site<'_>, accounts: &[Account<'_>]) {
    let mut defaults: BTreeMap<&str, String> = BTreeMap::new();
    for account in accounts.iter().rev() {
        defaults.extend(account.members.keys().map(|it| (*it, account.role.clone())));
    }
    for record in site.of(Section::User) {
        if let Some(setting) = record.take("DefaultAccount").filter(|it| !it.is("")) {
            match site.roles.get(&setting.value.to_lowercase()) {
                Some(role) => drop(defaults.insert(record.name(), role.clone())),
                None => {
                    setting.approximated("the dump lacks it, so the user's first account is used")
                }
            }
        }
    }
    for (user, role) in defaults {
        let rules = site.policy.table(Scope::new(ScopeKind::User, user));
        rules.set(Key::DefaultRole, Value::Name(role));
    }
}

/// An association's shares; `None` for `parent`.
fn shares(record: Option<&Record>) -> Option<u64> {
    let Some(setting) = record.and_then(|it| it.take("Fairshare|Share|Shares")) else {
        return Some(1);
    };
    if !setting.is("parent") && !setting.is(PARENT_SHARES) {
        return Some(setting.parse(values::count).flatten().unwrap_or(1));
    }
    setting.approximated(if setting.section == Section::User {
        "users of a role are still ordered by their own usage"
    } else {
        "the role's weight is the sum of the shares in it"
    });
    None
}

/// Turns shares into weights in thousandths. Only their ratios matter, so large ones are scaled.
fn weights(shares: &[u64]) -> impl Iterator<Item = u64> {
    let divisor = shares
        .iter()
        .max()
        .map_or(1, |it| it.saturating_mul(1000).div_ceil(MAX_WEIGHT))
        .max(1);
    shares
        .iter()
        .map(move |it| it.saturating_mul(1000).div_ceil(divisor))
}

fn write_weights(site: &mut Site<'_>, accounts: &[Account<'_>]) {
    let mut totals = vec![0; accounts.len()];
    for (index, account) in accounts.iter().enumerate().rev() {
        let members = account.members.values().map(Member::shares);
        let members: Vec<u64> = members.collect();
        if members.iter().any(|it| *it != members[0]) {
            for (user, weight) in account.members.keys().zip(weights(&members)) {
                let weight = Value::Weight(u32::try_from(weight).unwrap_or(u32::MAX));
                let rules = site.policy.table(Scope::role_user(&account.role, user));
                rules.set(Key::Weight, weight);
            }
        }
        let mut children = account.children.clone();
        let mut amounts: Vec<u64> = children.iter().map(|it| totals[*it]).collect();
        let sum = |all: &[u64]| all.iter().copied().fold(0, u64::saturating_add);
        let (direct, below) = (sum(&members), sum(&amounts));
        totals[index] = shares(account.record).unwrap_or(direct.saturating_add(below).max(1));
        if index == 0 && account.has_role() {
            children.push(0);
            amounts.push(direct);
        } else if let Some(record) = account.record.filter(|_| direct > 1 && below > 0) {
            let reason = "beside its sub-accounts, its own users together have the weight 1";
            record.on_head(|it| it.approximated(reason));
        }
        for (child, weight) in children.into_iter().zip(weights(&amounts)) {
            site.quota
                .weights
                .insert(accounts[child].role.clone(), weight);
        }
    }
}
