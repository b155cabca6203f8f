//! Checks the settings and the JSON schema that the last release documents. Additions pass.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::released;
use crate::support::command::{self, Envelope};
use crate::support::{CLIENT, Site};

/// The settings whose examples contradict those of others, and one that has an upgrade step.
const LEFT_OUT: [&str; 3] = ["share = \"0.5", "draws = ", "version = "];

/// Turns a commented file from the settings reference into one that sets every key.
fn uncommented(block: &str) -> String {
    let lines = block.lines().map(|it| it.trim_start_matches("# "));
    let is_toml = |line: &&str| line.parse::<toml::Table>().is_ok();
    let fits = |line: &&str| !LEFT_OUT.iter().any(|it| line.starts_with(it));
    let text = Vec::from_iter(lines.filter(is_toml).filter(fits)).join("\n");
    // Only this mode has a use for all keys.
    text.replace("mode = \"virtual\"", "mode = \"kubelet\"")
}

/// The values that a file or a variable has set, by name.
fn set_values(shown: &Envelope) -> BTreeMap<&str, &str> {
    let (names, values) = (shown.texts("name"), shown.texts("value"));
    let rows = std::iter::zip(names, values).zip(shown.texts("origin"));
    let is_set = |origin: &str| origin.starts_with("file") || origin.starts_with("environment");
    rows.filter_map(|(row, origin)| is_set(origin).then_some(row))
        .collect()
}

/// The environment variables that are equivalent to a settings file.
fn variables(prefix: &str, table: &toml::Table) -> Vec<(String, String)> {
    let mut all = Vec::new();
    for (key, value) in table {
        let name = format!("{prefix}{}", key.to_uppercase());
        match (value.as_table(), value.as_str()) {
            (Some(section), _) if prefix == "METE_" => {
                all.extend(variables(&format!("{name}__"), section));
            }
            (_, Some(text)) => all.push((name, text.to_owned())),
            (_, None) => all.push((name, value.to_string())),
        }
    }
    all
}

#[test]
fn settings_work_in_files_and_variables() {
    let mut site = Site::new();
    let page = released("docs/reference/settings.md").expect("a reference");
    let sections = page.split("\n## ");
    let files = Vec::from_iter(sections.filter_map(|it| it.split_once(".toml\n\n```toml\n")));
    assert!(!files.is_empty());
    for (daemon, block) in files {
        let text = uncommented(block);
        std::fs::write(site.path("all.toml"), &text).expect("written");
        // Every test's commands get this variable.
        let unset = ["env", "-u", "METE_LIVENESS__FLAP_LOSSES"];
        site.set_prefix(CLIENT, unset.map(str::to_owned).into());
        let from_file = site.json(&["config", "show", daemon, "--config", &site.arg("all.toml")]);
        site.set_prefix(CLIENT, Vec::new());

        let variables = variables("METE_", &toml::from_str(&text).expect("TOML"));
        let variables: Vec<_> = variables.iter().map(|(k, v)| (&**k, &**v)).collect();
        let args = ["config", "show", daemon, "--config=/dev/null", "-ojson"];
        let from_variables = Envelope::read(&command::run(&site, &args, &variables));

        assert_eq!(set_values(&from_file).len(), variables.len(), "{daemon}");
        assert_eq!(set_values(&from_file), set_values(&from_variables));
    }
}

/// What a schema promises about the value at one path.
#[derive(Debug, Default)]
struct Field {
    types: BTreeSet<String>,
    optional: bool,
}

/// Flattens a JSON Schema into fields by path, so that its layout and inner names do not matter.
fn flatten(root: &Value, schema: &Value, path: &str, fields: &mut BTreeMap<String, Field>) {
    let list = |key: &str| schema[key].as_array().into_iter().flatten();
    let target = schema["$ref"].as_str().map(|reference| {
        let target = root.pointer(reference.trim_start_matches('#'));
        target.unwrap_or_else(|| panic!("{reference} is gone"))
    });
    let parts = ["anyOf", "oneOf", "allOf"].into_iter().flat_map(list);
    for part in parts.chain(target) {
        flatten(root, part, path, fields);
    }
    let field = fields.entry(path.to_owned()).or_default();
    let types = list("type").chain(schema.get("type"));
    let types = types.filter_map(Value::as_str).map(str::to_owned);
    field.types.extend(types);
    if schema["const"].is_string() {
        field.types.insert("string".to_owned());
    }
    for (key, property) in schema["properties"].as_object().into_iter().flatten() {
        let path = format!("{path}.{key}");
        let field = fields.entry(path.clone()).or_default();
        field.optional |= !list("required").any(|required| required == key);
        flatten(root, property, &path, fields);
    }
    for (key, suffix) in [("items", "[]"), ("additionalProperties", ".*")] {
        if schema[key].is_object() {
            flatten(root, &schema[key], &format!("{path}{suffix}"), fields);
        }
    }
}

fn name_of(path: &str) -> &str {
    path.rsplit(['.', '/']).next().unwrap_or(path)
}

/// `every_command` checks real output against the current schema, so comparing schemas is enough.
#[test]
fn json_keeps_keys_and_types() {
    let current = Site::new().mete(&["help", "schema"]).done();
    let current: Value = serde_json::from_str(&current).expect("JSON");
    let released = released("docs/schema/mete.cli.v1.json").expect("a schema");
    let released: Value = serde_json::from_str(&released).expect("JSON");
    let [old, new] = [&released, &current].map(|root| {
        let mut fields = BTreeMap::new();
        for kind in released["oneOf"].as_array().expect("output kinds") {
            let reference = kind["$ref"].as_str().expect("a reference");
            if root.pointer(reference.trim_start_matches('#')).is_some() {
                flatten(root, kind, reference, &mut fields);
            }
        }
        fields
    });
    // What has left the output has an upgrade step, with its kind or key in a code span.
    let steps = include_str!("../../../CHANGELOG.md")
        .split("### Upgrade actions")
        .nth(1);
    let steps = steps
        .and_then(|it| it.split("\n##").next())
        .unwrap_or_default();
    let is_gone =
        |path: &str| !new.contains_key(path) && steps.contains(&format!("`{}`", name_of(path)));
    let gone = Vec::from_iter(old.keys().filter(|it| is_gone(it)).cloned());
    for (path, old) in old {
        if gone
            .iter()
            .any(|it| format!("{path}.").starts_with(&format!("{it}.")))
        {
            continue;
        }
        let new = new.get(&path).unwrap_or_else(|| panic!("{path} is gone"));
        let has_old_type = !new.types.is_empty() && new.types.is_subset(&old.types);
        assert!(
            has_old_type && (old.optional || !new.optional),
            "{path} was {old:?} and is {new:?}"
        );
    }
}
