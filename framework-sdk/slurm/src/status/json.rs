//! Builds the documents of `--json` and `--yaml`.

pub mod jobs;

use serde_json::Value;

use super::{RELEASE, cluster};

/// The name of Slurm 25.11's schema.
pub const DATA_PARSER: &str = "data_parser/v0.0.44";

/// An object of `"key": value` pairs, which `..base,` adds to another. Dots in a key nest objects.
/// After a semicolon, `value => "keys"` gives several keys the same value, usually a placeholder;
/// `()` is null.
macro_rules! object {
    (..$base:expr, $($key:literal: $value:expr),* $(,)? $(; $($shared:expr => $keys:expr),* $(,)?)?) => {{
        let mut object = $base;
        $($crate::status::json::set(&mut object, $key, serde_json::Value::from($value));)*
        $($(for key in $keys.split(' ') {
            $crate::status::json::set(&mut object, key, serde_json::Value::from($shared));
        })*)?
        object
    }};
    ($($pairs:tt)*) => { $crate::status::json::object!(..serde_json::Value::Null, $($pairs)*) };
}
pub(crate) use object;

pub(crate) const EMPTY: Value = Value::Array(Vec::new());

/// The types of trackable resources: their ids, types and names.
pub const TRES: [(u32, &str, &str); 9] = [
    (1, "cpu", ""),
    (2, "mem", ""),
    (3, "energy", ""),
    (4, "node", ""),
    (5, "billing", ""),
    (6, "fs", "disk"),
    (7, "vmem", ""),
    (8, "pages", ""),
    (1001, "gres", "gpu"),
];

fn place<'a>(object: &'a mut Value, path: &str) -> &'a mut Value {
    path.split('.').fold(object, |outer, key| &mut outer[key])
}

pub(crate) fn set(object: &mut Value, path: &str, value: Value) {
    *place(object, path) = value;
}

/// Applies [`number`] to the values at these paths.
pub(super) fn wrap(object: &mut Value, paths: &str) {
    for path in paths.split(' ') {
        let value = place(object, path);
        *value = number(value.take());
    }
}

fn optional_number(value: Value, is_limit: bool) -> Value {
    let is_set = value.is_number();
    object! {
        "set": is_set, "infinite": is_limit && !is_set,
        "number": if is_set { value } else { 0.into() },
    }
}

/// Slurm's object for a number that may be unset.
pub(crate) fn number(value: impl Into<Value>) -> Value {
    optional_number(value.into(), false)
}

pub(crate) fn unset() -> Value {
    number(())
}

/// Like [`number`], but infinite if it is unset.
pub(crate) fn limit(value: Option<u64>) -> Value {
    optional_number(value.into(), true)
}

/// Splits text at its commas.
pub(crate) fn list(text: impl Into<Value>) -> Value {
    let text: Value = text.into();
    text.as_str().unwrap_or("").split_terminator(',').collect()
}

/// Completes an answer in the schema [`DATA_PARSER`].
pub fn document(body: Value) -> Value {
    let mut numbers = RELEASE.split('.');
    let text = |it: std::ffi::OsString| it.to_string_lossy().into_owned();
    object! {
        ..body,
        "meta.plugin.data_parser": DATA_PARSER,
        "meta.plugin.accounting_storage": "accounting_storage/slurmdbd",
        "meta.client.user": uzers::get_current_username().map(text).unwrap_or_default(),
        "meta.client.group": uzers::get_current_groupname().map(text).unwrap_or_default(),
        "meta.command": std::env::args_os().map(text).collect::<Value>(),
        "meta.slurm.version.major": numbers.next(), "meta.slurm.version.minor": numbers.next(),
        "meta.slurm.version.micro": numbers.next(),
        "meta.slurm.release": RELEASE, "meta.slurm.cluster": cluster::name();
        "" => "meta.plugin.type meta.plugin.name meta.client.source",
        EMPTY => "errors warnings",
    }
}

/// A [`document`] with the controller's present `items` under `key`.
pub fn snapshot(key: &str, items: Vec<Value>) -> Value {
    let mut body = Value::Null;
    body[key] = items.into();
    if key == "jobs" {
        body["last_backfill"] = number(0);
    }
    body["last_update"] = number(jiff::Timestamp::now().as_second());
    document(body)
}
