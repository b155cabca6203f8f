//! Formats the changes between two policies, for plans and the history.

use mete_cli::output::view;
use mete_client::policy::render_value;
use mete_model::policy::{Key, PolicyChange, Value};

view! {
    /// The values are as in a file. Without a key, the table itself was added or removed.
    struct PolicyChangeView(change: &PolicyChange) {
        table: String = change.scope.to_string(),
        key: Option<&'static str> = change.key.map(Key::name),
        added: bool = change.old.is_none(),
        removed: bool = change.new.is_none(),
        old: Option<String> = in_file(change.key, change.old.as_ref()),
        new: Option<String> = in_file(change.key, change.new.as_ref()),
    }
}

fn in_file(key: Option<Key>, value: Option<&Value>) -> Option<String> {
    Some(render_value(key?, value?))
}

/// The changes, split by table.
pub(super) fn by_table(changes: &[PolicyChange]) -> impl Iterator<Item = &[PolicyChange]> {
    changes.chunk_by(|a, b| a.scope == b.scope)
}

/// A change in a few words. For a list, only the entries that differ.
pub(super) fn describe(change: &PolicyChange) -> String {
    let Some(key) = change.key else {
        return if change.new.is_some() {
            "added"
        } else {
            "removed"
        }
        .to_owned();
    };
    let text = |value: &Value| render_value(key, value);
    let what = match (&change.old, &change.new) {
        (Some(Value::Names(old)), Some(Value::Names(new))) => {
            let parts = [("gains", new - old), ("loses", old - new)].into_iter();
            let parts = parts.filter(|(_, names)| !names.is_empty());
            let parts = parts.map(|(verb, names)| format!("{verb} {}", text(&Value::Names(names))));
            parts.collect::<Vec<_>>().join(" and ")
        }
        (Some(old), Some(new)) => format!("{} -> {}", text(old), text(new)),
        (Some(old), None) => format!("{} -> unset", text(old)),
        (None, new) => format!("= {}", new.as_ref().map(text).unwrap_or_default()),
    };
    format!("{} {what}", key.name())
}

/// The changes under their tables' headers. `+` marks what is added, and `-` what is removed.
pub(super) fn diff(changes: &[PolicyChange]) -> String {
    let sign = |change: &PolicyChange| match (&change.old, &change.new) {
        (None, _) => '+',
        (_, None) => '-',
        (Some(_), Some(_)) => '~',
    };
    let mut text = String::new();
    for table in by_table(changes) {
        let first = &table[0];
        let mark = first.key.map_or(sign(first), |_| ' ');
        text += &format!("{mark} [{}]\n", first.scope);
        for change in table.iter().filter(|it| it.key.is_some()) {
            text += &format!("{}   {}\n", sign(change), describe(change));
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use mete_client::policy::parse;

    #[test]
    fn diff_shows_only_differences() {
        let [old, new] = [
            "[partitions.a]\nnodes = 'n[1-9]'\nmax_time = '1h'\npriority = 1\n[qos.old]",
            "[partitions.a]\nnodes = 'n[2-12]'\nmax_time = '2h'\n[users.u1]\nweight = 2",
        ]
        .map(|text| parse(text).expect("a policy").policy);
        let expected = r#"  [partitions.a]
~   nodes gains "n[10-12]" and loses "n1"
~   max_time "1h" -> "2h"
-   priority 1 -> unset
- [qos.old]
+ [users.u1]
+   weight = 2
"#;
        assert_eq!(super::diff(&old.changes_to(&new)), expected);
    }
}
