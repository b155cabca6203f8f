//! `mete policy add`, `remove`, `set` and `unset`: change one table and leave the rest alone.

use clap::{Args, ValueEnum};
use mete_cli::client::completions;
use mete_cli::command::Client;
use mete_cli::confirm::{confirm, confirm_protected};
use mete_cli::error::{CliError, Outcome};
use mete_cli::output::display::count;
use mete_cli::output::{View, view};
use mete_cli::policy_edit::send;
use mete_model::Code;
use mete_model::policy::{Action, Edit, PolicyChange, Scope, ScopeKind, Value};
use mete_proto::admin::v1::table_edit::Operand;
use mete_proto::admin::v1::{EditAction, EditPolicyResponse, TableEdit};
use mete_proto::convert::policy::{read_change, write_scope};
use mete_proto::convert::{At, Faults};

use super::changes::{PolicyChangeView, by_table, diff};

/// The kinds of tables.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Kind {
    Cluster,
    Partition,
    Qos,
    Role,
    User,
}

/// Names a table.
#[derive(Clone, Debug, Args)]
pub struct Table {
    /// What to change
    #[arg(value_name = "KIND")]
    kind: Kind,
    /// Its name; leave it out for the cluster
    #[arg(value_name = "NAME")]
    name: String,
    /// For a user: in this role
    #[arg(long, value_name = "ROLE", add = completions::roles())]
    role: Option<String>,
}

/// `policy add` and `policy set`.
#[derive(Clone, Debug, Args)]
pub struct Rules {
    #[command(flatten)]
    table: Table,
    /// KEY=VALUE; KEY+=NAMES or KEY-=NAMES for a list; KEY.MEASURE=AMOUNT for one amount
    #[arg(value_name = "RULE")]
    rules: Vec<String>,
}

/// `policy unset`.
#[derive(Clone, Debug, Args)]
pub struct Keys {
    #[command(flatten)]
    table: Table,
    /// KEY, or KEY.MEASURE for one amount
    #[arg(value_name = "KEY")]
    keys: Vec<String>,
}

fn usage(message: impl Into<String>) -> CliError {
    CliError::new(Code::Usage, message)
}

fn edit(scope: &Scope, action: EditAction, key: &str, text: Option<&str>) -> Outcome<Edit> {
    let edit = TableEdit {
        scope: Some(write_scope(scope)),
        action: action.into(),
        key: key.to_owned(),
        operand: text.map(|it| Operand::Text(it.to_owned())),
    };
    mete_client::policy::edit::read(edit).map_err(usage)
}

impl Table {
    /// The cluster has no name, so that argument is the first of the `words`.
    fn scope(self, words: &mut Vec<String>) -> Outcome<Scope> {
        let kind = match (self.kind, &self.role) {
            (Kind::User, Some(role)) => return Ok(Scope::role_user(role, &self.name)),
            (_, Some(_)) => return Err(usage("--role is only for a user")),
            (Kind::Cluster, None) => {
                words.insert(0, self.name);
                return Ok(Scope::CLUSTER);
            }
            (Kind::Partition, None) => ScopeKind::Partition,
            (Kind::Qos, None) => ScopeKind::Qos,
            (Kind::Role, None) => ScopeKind::Role,
            (Kind::User, None) => ScopeKind::User,
        };
        Ok(Scope::new(kind, &self.name))
    }

    pub(super) fn removal(self) -> Outcome<Vec<Edit>> {
        if self.kind == Kind::Cluster {
            return Err(usage("the cluster cannot be removed")
                .next("mete policy unset cluster KEY", "remove a rule"));
        }
        Ok(vec![Edit {
            scope: self.scope(&mut Vec::new())?,
            action: Action::Delete,
        }])
    }
}

impl Rules {
    pub(super) fn edits(mut self, creates: bool) -> Outcome<Vec<Edit>> {
        let scope = &self.table.scope(&mut self.rules)?;
        if creates && scope.kind == ScopeKind::User {
            return Err(usage("name the user's role with --role"));
        }
        let rules = self.rules.iter().map(|rule| {
            let (key, text) = rule
                .split_once('=')
                .ok_or_else(|| usage(format!("expected KEY=VALUE, not '{rule}'")))?;
            if let Some(key) = key.strip_suffix('+') {
                edit(scope, EditAction::Add, key, Some(text))
            } else if let Some(key) = key.strip_suffix('-') {
                edit(scope, EditAction::Remove, key, Some(text))
            } else if let Some((key, measure)) = key.split_once('.') {
                edit(
                    scope,
                    EditAction::Add,
                    key,
                    Some(&format!("{measure}={text}")),
                )
                .and_then(of_amounts)
            } else {
                edit(scope, EditAction::Set, key, Some(text))
            }
        });
        creates
            .then(|| edit(scope, EditAction::Create, "", None))
            .into_iter()
            .chain(rules)
            .collect()
    }
}

impl Keys {
    pub(super) fn edits(mut self) -> Outcome<Vec<Edit>> {
        let scope = &self.table.scope(&mut self.keys)?;
        let keys = self.keys.iter().map(|key| match key.split_once('.') {
            Some((key, measure)) => {
                edit(scope, EditAction::Remove, key, Some(measure)).and_then(of_amounts)
            }
            None => edit(scope, EditAction::Unset, key, None),
        });
        keys.collect()
    }
}

/// A list would take the measure for a name.
fn of_amounts(edit: Edit) -> Outcome<Edit> {
    if let Action::Add(key, Value::Names(_)) | Action::Remove(key, Value::Names(_)) = &edit.action {
        return Err(usage(format!(
            "{} is a list; change it with += or -=",
            key.name()
        )));
    }
    Ok(edit)
}

view! {
    struct PolicyEditedView(changes: &[PolicyChange], warnings: &[String], dry_run: bool) as "PolicyEdited" {
        name: &'static str = "policy",
        changes: Vec<PolicyChangeView> = changes.iter().map(PolicyChangeView::new).collect(),
        warnings: Vec<String> = warnings.to_vec(),
        dry_run: bool = dry_run,
    }
}

fn changes(answer: &EditPolicyResponse) -> Vec<PolicyChange> {
    let all = answer.changes.iter().cloned();
    all.filter_map(|it| read_change(it, At::ROOT, &mut Faults::new()))
        .collect()
}

/// Makes the edits, and prints the changes.
pub(super) async fn run(client: &Client, edits: Vec<Edit>) -> Outcome {
    let first = edits
        .first()
        .ok_or_else(|| usage("name at least one rule; see docs/reference/policy-keys.md"))?;
    let (table, dry_run) = (first.scope.describe(), client.globals.dry_run);
    if (first.scope.kind, &first.action) == (ScopeKind::Role, &Action::Delete) {
        confirm(
            client,
            &[format!(
                "{table} will be removed, with its quota, its rules and the roles below it"
            )],
        )?;
    } else {
        confirm_protected(client, &[format!("the policy of {table} will change")])?;
    }
    let answer = send(client, &edits, dry_run).await?;
    crate::cli::quota::warnings::print(answer.warnings.clone());
    let changes = changes(&answer);
    let text = match by_table(&changes).count() {
        0 => "no changes of the policy".to_owned(),
        tables => format!(
            "{}{} {}",
            diff(&changes),
            count(tables, "policy table"),
            client.word("changed", "would change")
        ),
    };
    PolicyEditedView::new(&changes, &answer.warnings, dry_run).print(
        &client.style,
        answer.revision,
        &text,
    )
}
