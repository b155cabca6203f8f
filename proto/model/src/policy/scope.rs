//! The scope of a table of rules: the jobs that it applies to.

use std::cmp::Ordering;
use std::fmt;

/// What a table applies to. Later kinds are more specific.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ScopeKind {
    /// Every job.
    Cluster,
    /// The jobs in a partition.
    Partition,
    /// The jobs with a QOS.
    Qos,
    /// The work of a role and its descendants.
    Role,
    /// The jobs of a user.
    User,
    /// The jobs of a user in exactly one role.
    RoleUser,
}

/// Identifies a table. It prints as the table's header in a policy file.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Scope {
    /// What it applies to.
    pub kind: ScopeKind,
    /// The partition, QOS, role or user; empty for the cluster.
    pub name: String,
    /// Only for [`ScopeKind::RoleUser`], whose `name` is the role.
    pub user: String,
}

/// The usual order of names. It does not call `memcmp` for an empty one, whose dangling pointer makes
/// glibc's AVX-512 version 30 times slower. Most names in a scope are empty.
pub(super) fn compare(one: &str, other: &str) -> Ordering {
    if one.is_empty() || other.is_empty() {
        return one.len().cmp(&other.len());
    }
    one.cmp(other)
}

impl Ord for Scope {
    fn cmp(&self, other: &Self) -> Ordering {
        (self.kind.cmp(&other.kind))
            .then_with(|| compare(&self.name, &other.name))
            .then_with(|| compare(&self.user, &other.user))
    }
}

impl PartialOrd for Scope {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Scope {
    /// The scope of every job.
    pub const CLUSTER: Self = Self {
        kind: ScopeKind::Cluster,
        name: String::new(),
        user: String::new(),
    };

    /// A partition, QOS, role or user.
    #[must_use]
    pub fn new(kind: ScopeKind, name: &str) -> Self {
        Self {
            kind,
            name: name.to_owned(),
            user: String::new(),
        }
    }

    /// A user in a role.
    #[must_use]
    pub fn role_user(role: &str, user: &str) -> Self {
        Self {
            user: user.to_owned(),
            ..Self::new(ScopeKind::RoleUser, role)
        }
    }

    /// The role, if the table is that of a role or of a user in it.
    #[must_use]
    pub fn role(&self) -> Option<&str> {
        matches!(self.kind, ScopeKind::Role | ScopeKind::RoleUser).then_some(&self.name)
    }

    /// Whether its role is `role` or below it.
    #[must_use]
    pub fn is_within(&self, role: &str) -> bool {
        let rest = self.role().and_then(|it| it.strip_prefix(role));
        rest.is_some_and(|it| it.is_empty() || it.starts_with('/'))
    }

    /// This scope and those of the user and the roles that it inherits from, most specific first.
    #[must_use]
    pub fn lineage(&self) -> Vec<Self> {
        let mut all = vec![self.clone()];
        if self.kind == ScopeKind::RoleUser {
            all.push(Self::new(ScopeKind::User, &self.user));
        }
        let roles = std::iter::successors(self.role(), |it| Some(it.rsplit_once('/')?.0));
        all.extend(roles.map(|it| Self::new(ScopeKind::Role, it)));
        all.dedup();
        all
    }

    /// The scope in a sentence: `partition 'gpu'`.
    #[must_use]
    pub fn describe(&self) -> String {
        let Self { name, user, .. } = self;
        match self.kind {
            ScopeKind::Cluster => "the cluster".to_owned(),
            ScopeKind::Partition => format!("partition '{name}'"),
            ScopeKind::Qos => format!("QOS '{name}'"),
            ScopeKind::Role => format!("role '{name}'"),
            ScopeKind::User => format!("user '{name}'"),
            ScopeKind::RoleUser => format!("user '{user}' in role '{name}'"),
        }
    }
}

/// A name as a TOML key.
fn key(name: &str) -> String {
    let is_bare = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '-');
    if !name.is_empty() && name.chars().all(is_bare) {
        name.to_owned()
    } else {
        format!("\"{}\"", name.replace('\\', "\\\\").replace('"', "\\\""))
    }
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = key(&self.name);
        match self.kind {
            ScopeKind::Cluster => f.write_str("cluster"),
            ScopeKind::Partition => write!(f, "partitions.{name}"),
            ScopeKind::Qos => write!(f, "qos.{name}"),
            ScopeKind::Role => write!(f, "roles.{name}"),
            ScopeKind::User => write!(f, "users.{name}"),
            ScopeKind::RoleUser => write!(f, "roles.{name}.users.{}", key(&self.user)),
        }
    }
}
