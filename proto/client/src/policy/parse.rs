//! Parses a policy file. It has a table for each scope, and may have a roles file under `[quota]`.

use std::collections::BTreeMap;

use mete_common::suggest::nearest;
use mete_common::text_file::{DeTable, Mistakes, Parser, Value, in_order, named, plain};
use mete_model::policy::{Key, Policy, Scope, ScopeKind};
use mete_model::quota::settings::required;

use super::values;
use crate::quota::{self, Change};

const SECTIONS: [&str; 6] = ["cluster", "partitions", "qos", "roles", "users", "quota"];

/// The contents of a policy file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PolicyFile {
    /// The whole policy. It has passed [`Policy::validate`].
    pub policy: Policy,
    /// The change of roles under `[quota]`.
    pub quota: Change,
    /// The revision of the policy that the file was exported from.
    pub revision: Option<u64>,
}

/// Parses and validates a policy file.
///
/// # Errors
/// All errors, each with its line and column.
pub fn parse(text: &str) -> Result<PolicyFile, Vec<String>> {
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    let mut reader = Reader {
        text,
        mistakes: Mistakes::new(text),
        file: PolicyFile::default(),
        offsets: BTreeMap::new(),
    };
    let document = reader.mistakes.document();
    reader.keys(&document, &SECTIONS, Reader::section);
    for (name, fault) in reader.file.policy.validate() {
        let at = reader.offsets.get(&name).copied().unwrap_or(0);
        reader.mistakes.record(at, format!("{name}: {fault}"));
    }
    reader.mistakes.into_result(reader.file)
}

struct Reader<'a> {
    text: &'a str,
    mistakes: Mistakes<'a>,
    file: PolicyFile,
    /// The byte offsets of tables and rules, by the names that [`Policy::validate`] gives them.
    offsets: BTreeMap<String, usize>,
}

impl<'a> Parser<'a> for Reader<'a> {
    fn mistakes(&mut self) -> &mut Mistakes<'a> {
        &mut self.mistakes
    }
}

impl Reader<'_> {
    fn section(&mut self, name: &str, value: &Value<'_>) -> Result<bool, String> {
        let kind = match name {
            "partitions" => ScopeKind::Partition,
            "qos" => ScopeKind::Qos,
            "roles" => ScopeKind::Role,
            "users" => ScopeKind::User,
            "cluster" => {
                self.table(&Scope::CLUSTER, value);
                return Ok(true);
            }
            "revision" => {
                let revision = plain(value.get_ref())?.parse();
                self.file.revision = Some(revision.map_err(|_| "expected a whole number")?);
                return Ok(true);
            }
            "quota" => return self.quota(value).map(|()| true),
            "calendar" => return Err("an entry belongs under [quota.calendar.NAME]".into()),
            "root" => return Err("the settings of a roles file belong under [quota.root]".into()),
            _ if Key::named(name).is_some() => {
                return Err("a rule belongs under a table's header, such as [cluster]".into());
            }
            _ => return Ok(false),
        };
        for (name, value) in in_order(named(value, name)?) {
            self.table(&Scope::new(kind, name), value);
        }
        Ok(true)
    }

    fn quota(&mut self, value: &Value<'_>) -> Result<(), String> {
        let table = value.get_ref().as_table();
        let table = table.ok_or("expected a table: [quota.root] or [quota.roles.NAME]")?;
        self.keys(
            table,
            &["roles", "root", "calendar"],
            |reader, key, value| {
                let change = &mut reader.file.quota;
                match key {
                    "roles" => quota::file::roles(&mut reader.mistakes, value, change)?,
                    "root" => quota::file::root(value, change)?,
                    "calendar" => quota::file::calendar(&mut reader.mistakes, value, change)?,
                    _ => return Ok(false),
                }
                Ok(true)
            },
        );
        Ok(())
    }

    fn table(&mut self, scope: &Scope, value: &Value<'_>) {
        let Some(table) = value.get_ref().as_table() else {
            let fault = format!("expected a table such as [{}]", header(scope.kind));
            return self.reject(value, format!("{scope}: {fault}"));
        };
        if !self.is_implicit(scope, table, value) {
            self.file.policy.table(scope.clone());
            let name = scope.to_string().escape_debug().take(200).collect();
            self.offsets.insert(name, value.span().start);
        }
        for (name, value) in in_order(table) {
            if let Err(fault) = self.entry(scope, name, value) {
                self.reject(value, fault);
            }
        }
    }

    /// Whether a role's table appears only as part of a header such as `[roles.a.users.u1]`.
    fn is_implicit(&self, scope: &Scope, table: &DeTable<'_>, value: &Value<'_>) -> bool {
        let source = self.text.get(value.span()).unwrap_or_default();
        scope.kind == ScopeKind::Role
            && table.len() == 1
            && table.contains_key("users")
            && !source.starts_with('[')
    }

    fn entry(&mut self, scope: &Scope, name: &str, value: &Value<'_>) -> Result<(), String> {
        if (scope.kind, name) == (ScopeKind::Role, "users") {
            let users = named(value, &format!("{scope}.users"))
                .map_err(|fault| format!("users: {fault}; a list belongs in allow_users"))?;
            for (user, value) in in_order(users) {
                self.table(&Scope::role_user(&scope.name, user), value);
            }
            return Ok(());
        }
        let key = Key::named(name).filter(|key| key.applies_to(scope.kind));
        let key = key.ok_or_else(|| misplaced(scope, name, value))?;
        let path = format!("{scope}.{name}");
        let rule = values::read(key, value, self.text).map_err(|it| format!("{path}: {it}"))?;
        self.file.policy.table(scope.clone()).set(key, rule);
        self.offsets.insert(path, value.span().start);
        Ok(())
    }
}

fn header(kind: ScopeKind) -> &'static str {
    match kind {
        ScopeKind::Cluster => "cluster",
        ScopeKind::Partition => "partitions.NAME",
        ScopeKind::Qos => "qos.NAME",
        ScopeKind::Role => "roles.NAME",
        ScopeKind::User => "users.NAME",
        ScopeKind::RoleUser => "roles.NAME.users.NAME",
    }
}

/// The error for a key that this table cannot have, with what was probably meant.
fn misplaced(scope: &Scope, name: &str, value: &Value<'_>) -> String {
    if scope.kind == ScopeKind::Role && required().any(|it| it.key == name) {
        return format!("a role's {name} is a quota setting; put it under [quota.{scope}]");
    }
    if let Some(key) = Key::named(name) {
        let tables = key.tables().iter().map(|it| format!("[{}]", header(*it)));
        let tables = tables.collect::<Vec<_>>().join(" or ");
        return format!("{name} does not apply to [{scope}]; it belongs under {tables}");
    }
    let keys = Key::ALL.iter().filter(|key| key.applies_to(scope.kind));
    let keys: Vec<&str> = keys.map(|key| key.name()).collect();
    let hint = match nearest(&name.to_lowercase(), &keys) {
        Some(key) => format!("did you mean '{key}'?"),
        None if value.get_ref().is_table() && scope.kind == ScopeKind::Role => format!(
            "a child role is [roles.\"{}/{name}\"]; known keys: {}",
            scope.name,
            keys.join(", ")
        ),
        None if value.get_ref().is_table() && scope.kind != ScopeKind::Cluster => {
            format!(
                "a name with a dot needs quotes; known keys: {}",
                keys.join(", ")
            )
        }
        None => format!("known keys: {}", keys.join(", ")),
    };
    format!("unknown key '{name}' in [{scope}]; {hint}")
}
