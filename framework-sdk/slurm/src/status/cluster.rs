//! The cluster's name. A command talks to one cluster, and learns its name from answers that it
//! needs anyway.

use std::sync::OnceLock;

/// The name unless the site policy gives another. It is always accepted.
pub const DEFAULT_NAME: &str = "mete";

static NAME: OnceLock<String> = OnceLock::new();

/// Records the `name` of the site policy, unless that is empty.
pub fn learn(name: &str) {
    if !name.is_empty() {
        NAME.get_or_init(|| name.to_owned());
    }
}

/// The name to print.
pub fn name() -> &'static str {
    NAME.get().map_or(DEFAULT_NAME, String::as_str)
}

/// Whether an entry of `--clusters` selects this cluster.
pub fn is_named(entry: &str) -> bool {
    ["", "all", DEFAULT_NAME, name()]
        .iter()
        .any(|it| it.eq_ignore_ascii_case(entry))
}
