//! Checks a release's settings, scenario keys, reason codes and JSON keys. Additions pass.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::{arg, read, read_json, releases};
use crate::support::Site;
use crate::support::command::{self, Envelope};

/// Asserts that `config show` reports every expected value as set by a file or a variable. It
/// ignores the keys, because an old key may be an alias of a new one.
fn assert_settings(shown: &Envelope, expected: &BTreeMap<String, String>) {
    let is_set = |row: &&Value| {
        let origin = row["origin"].as_str().unwrap_or_default();
        origin.contains(".toml") || origin.contains("METE_")
    };
    let rows = shown.items().iter().filter(is_set);
    let mut values: Vec<&Value> = rows.map(|row| &row["value"]).collect();
    for (key, value) in expected {
        let index = values.iter().position(|shown| *shown == value);
        values.remove(index.unwrap_or_else(|| panic!("{key} is not {value} in {}", shown.0)));
    }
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
fn settings_keys_are_accepted() {
    let site = Site::new();
    for release in releases() {
        let files: BTreeMap<String, _> = read_json(&release.join("settings.json"));
        for (name, expected) in files {
            let file = release.join("settings").join(&name);
            let (daemon, _) = name.split_once('.').expect("DAEMON.toml");
            let shown = site.json(&["config", "show", daemon, "--config", arg(&file)]);
            assert_settings(&shown, &expected);

            let variables = variables("METE_", &toml::from_str(&read(&file)).expect("TOML"));
            let variables: Vec<_> = variables.iter().map(|(k, v)| (&**k, &**v)).collect();
            let args = ["config", "show", daemon, "--config=/dev/null", "-ojson"];
            let answer = command::run(&site, &args, &variables);
            assert_settings(&Envelope::read(&answer), &expected);
        }
    }
}

#[test]
fn client_config_selects_cluster() {
    let site = Site::new();
    for release in releases() {
        let file = release.join("client.toml");
        site.mete(&["config", "validate", arg(&file)]).done();
        for (variable, masters) in [
            (("METE_CONFIG", arg(&file)), "m1:7443,m2:7443"),
            (("METE_CONTEXT", "test"), "t1:7443"),
            (("METE_MASTER", "a:7443,b:7443"), "a:7443,b:7443"),
        ] {
            let variables = [("METE_CONFIG", arg(&file)), variable];
            let answer = command::run(&site, &["config", "show", "-ojson"], &variables);
            let shown = Envelope::read(&answer);
            let row = shown.find("name", "masters").expect("a row");
            assert_eq!(row["value"], masters, "with {variable:?}");
        }
    }
}

#[test]
fn scenario_keys_are_accepted() {
    let site = Site::new();
    for release in releases() {
        let answer = site.mete(&["quota", "simulate", arg(&release.join("scenario.toml"))]);
        assert_eq!(answer.code, 0, "{answer}");
    }
}

#[test]
fn reason_codes_still_exist() {
    let current = Site::new().json(&["help", "codes"]);
    let current = current.texts("name");
    for release in releases() {
        for code in read(&release.join("codes.txt")).lines() {
            assert!(current.contains(&code), "{code} is gone");
        }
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

/// `every_command` checks real output against the current schema, so comparing schemas is enough.
#[test]
fn json_keeps_keys_and_types() {
    let current = Site::new().mete(&["help", "schema"]).done();
    let current: Value = serde_json::from_str(&current).expect("JSON");
    for release in releases() {
        let released: Value = read_json(&release.join("schema.json"));
        let [old, new] = [&released, &current].map(|root| {
            let mut fields = BTreeMap::new();
            for kind in released["oneOf"].as_array().expect("output kinds") {
                let reference = kind["$ref"].as_str().expect("a reference");
                flatten(root, kind, reference, &mut fields);
            }
            fields
        });
        for (path, old) in old {
            let new = new.get(&path).unwrap_or_else(|| panic!("{path} is gone"));
            let has_old_type = !new.types.is_empty() && new.types.is_subset(&old.types);
            assert!(
                has_old_type && (old.optional || !new.optional),
                "{path} was {old:?} and is {new:?}"
            );
        }
    }
}
