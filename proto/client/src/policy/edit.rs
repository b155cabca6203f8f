//! Edits of the policy in the API, where a value may also be text.

use mete_common::suggest::did_you_mean;
use mete_common::text_file::{self, DeValue};
use mete_model::policy::{Action, Edit, Key, Value, ValueType};
use mete_proto::admin::v1::table_edit::Operand;
use mete_proto::admin::v1::{EditAction, TableEdit};
use mete_proto::convert::policy::{read_scope, read_value, write_scope, write_value};
use mete_proto::convert::{At, whole};

use super::values;

/// Reads a value that is written as a string in a policy file, or as `[]`.
///
/// # Errors
/// What is wrong with it.
pub fn parse_value(key: Key, text: &str) -> Result<Value, String> {
    if (key.value_type(), text) == (ValueType::Names, "[]") {
        return Ok(Value::Names([].into()));
    }
    values::read(
        key,
        &text_file::Value::new(0..0, DeValue::String(text.into())),
        "",
    )
}

fn read_operand(key: Key, action: EditAction, operand: Option<Operand>) -> Result<Value, String> {
    let value = match operand.ok_or("needs a value")? {
        Operand::Value(it) => whole(|faults| read_value(it, At::root("value"), faults))
            .map_err(|it| it.to_string())?,
        Operand::Text(text)
            if (action, key.value_type()) == (EditAction::Remove, ValueType::Limits) =>
        {
            let measures = text
                .split(',')
                .map(|it| Ok((values::measure(it.trim())?, 0)));
            Value::Limits(measures.collect::<Result<_, String>>()?)
        }
        Operand::Text(text) => parse_value(key, &text)?,
    };
    if value.value_type() != key.value_type() {
        return Err(format!("must be of type {:?}", key.value_type()).to_lowercase());
    }
    Ok(value)
}

/// Reads an edit.
///
/// # Errors
/// What is wrong with it.
pub fn read(edit: TableEdit) -> Result<Edit, String> {
    let (action, name, has_operand) = (edit.action(), edit.key, edit.operand.is_some());
    let scope = whole(|faults| read_scope(edit.scope, At::root("scope"), faults))
        .map_err(|it| it.to_string())?;
    let key = || {
        Key::named(&name)
            .filter(|it| it.applies_to(scope.kind))
            .ok_or_else(|| {
                let keys = Key::ALL.iter().filter(|it| it.applies_to(scope.kind));
                let keys: Vec<&str> = keys.map(|it| it.name()).collect();
                let name = format!("{name:.64}");
                format!(
                    "[{scope}] has no key '{name}'{}",
                    did_you_mean(&name, &keys)
                )
            })
    };
    let value =
        || read_operand(key()?, action, edit.operand).map_err(|it| format!("{scope}.{name}: {it}"));
    let action = match action {
        EditAction::Set => Action::Set(key()?, value()?),
        EditAction::Add => Action::Add(key()?, value()?),
        EditAction::Remove => Action::Remove(key()?, value()?),
        EditAction::Unset if !has_operand => Action::Unset(key()?),
        EditAction::Create if !has_operand && name.is_empty() => Action::Create,
        EditAction::Delete if !has_operand && name.is_empty() => Action::Delete,
        EditAction::Unset | EditAction::Create | EditAction::Delete => {
            return Err(format!(
                "{} has a surplus key or value",
                action.as_str_name()
            ));
        }
        EditAction::Unspecified => return Err("the action must be given".to_owned()),
    };
    Ok(Edit { scope, action })
}

/// Writes an edit.
#[must_use]
pub fn write(edit: &Edit) -> TableEdit {
    let (action, key, value) = match &edit.action {
        Action::Set(key, value) => (EditAction::Set, key.name(), Some(value)),
        Action::Add(key, value) => (EditAction::Add, key.name(), Some(value)),
        Action::Remove(key, value) => (EditAction::Remove, key.name(), Some(value)),
        Action::Unset(key) => (EditAction::Unset, key.name(), None),
        Action::Create => (EditAction::Create, "", None),
        Action::Delete => (EditAction::Delete, "", None),
    };
    TableEdit {
        scope: Some(write_scope(&edit.scope)),
        action: action.into(),
        key: key.to_owned(),
        operand: value.map(|it| Operand::Value(write_value(it))),
    }
}
