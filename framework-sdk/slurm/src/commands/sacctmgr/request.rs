//! The operands of `sacctmgr add`, `modify` and `delete`: which entities, and what to set.

use std::collections::{BTreeMap, BTreeSet};

use super::settings::{full_name, items};
use crate::import::single::Settings;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Verb {
    Add,
    Modify,
    Delete,
    Dump,
    Load,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Entity {
    Account,
    User,
    Qos,
    Coordinator,
}

fn abbreviated<T: Copy>(given: &str, words: &[(&str, T)]) -> Option<T> {
    let given = given.to_lowercase();
    words
        .iter()
        .find(|it| given.len() >= 3 && it.0.starts_with(&given))
        .map(|it| it.1)
}

impl Verb {
    pub(super) fn of(word: &str) -> Option<Self> {
        use Verb::{Add, Delete, Dump, Load, Modify};
        #[rustfmt::skip]
        let verbs = [
            ("add", Add), ("create", Add), ("modify", Modify), ("update", Modify), ("delete", Delete),
            ("remove", Delete), ("dump", Dump), ("load", Load),
        ];
        abbreviated(word, &verbs)
    }
}

pub(super) struct Request {
    pub entity: Entity,
    /// Lists of names, by the full name of their key. None is empty.
    conditions: BTreeMap<String, BTreeSet<String>>,
    pub settings: Settings,
}

impl Request {
    pub(super) fn read(verb: Verb, words: &[String]) -> Result<Self, String> {
        use Entity::{Account, Coordinator, Qos, User};
        let entities = [
            ("accounts", Account),
            ("acct", Account),
            ("users", User),
            ("qos", Qos),
            ("coordinators", Coordinator),
        ];
        let entity = words.first().and_then(|it| abbreviated(it, &entities));
        let entity =
            entity.ok_or("only an account, a user, a qos or a coordinator can be changed")?;
        // The first is the key of a bare name.
        let selectors: &[&str] = match entity {
            Account => &["Accounts", "Clusters", "Parent"],
            User if verb == Verb::Modify => &["Users", "Accounts", "Clusters"],
            User => &["Users", "Accounts", "Clusters", "Partitions"],
            Coordinator => &["Users", "Accounts"],
            Qos => &["QosLevel"],
        };
        let mut request = Self {
            entity,
            conditions: BTreeMap::new(),
            settings: Vec::new(),
        };
        let mut is_setting = false;
        for word in &words[1..] {
            if let keyword @ ("where" | "set") = word.to_lowercase().as_str() {
                is_setting = keyword == "set" && verb == Verb::Modify;
                continue;
            }
            let (key, value) = word.split_once('=').unwrap_or(("Name", word));
            let (key, sign) = key.split_at(key.trim_end_matches(['+', '-']).len());
            let value = value.trim_matches(['"', '\'']);
            let name = Some(full_name(key))
                .filter(|it| *it != "Names")
                .unwrap_or(selectors[0]);
            if !sign.is_empty()
                && (!matches!(name, "QosLevel" | "Flags") || selectors.contains(&name))
            {
                return Err(format!("{word}: only QOS and Flags take += and -="));
            } else if !is_setting && selectors.contains(&name) {
                // A script's empty variable must not select everything.
                items(value)
                    .next()
                    .ok_or_else(|| format!("{key}= needs a value"))?;
                request
                    .conditions
                    .entry(name.to_owned())
                    .or_default()
                    .extend(items(value));
            } else if is_setting || verb == Verb::Add {
                let value = format!("{sign}{}", value.replace(',', &format!(",{sign}")));
                request.settings.push((key.to_owned(), value));
            } else {
                return Err(format!(
                    "Unknown condition: {word}; supported here: {}",
                    selectors.join(", ")
                ));
            }
        }
        if verb == Verb::Modify && request.settings.is_empty() {
            return Err("You didn't give me anything to set".to_owned());
        }
        if request.conditions.keys().all(|it| it == "Clusters")
            || (verb == Verb::Add && request.names(selectors[0]).is_empty())
        {
            return Err("a name is required".to_owned());
        }
        Ok(request)
    }

    pub(super) fn names(&self, key: &str) -> BTreeSet<String> {
        self.conditions.get(key).cloned().unwrap_or_default()
    }

    /// Whether a condition is absent or lists the name. Only the names of users keep their case.
    pub(super) fn selects(&self, key: &str, name: &str) -> bool {
        let is_same = |it: &String| it == name || (key != "Users" && it.to_lowercase() == name);
        self.conditions
            .get(key)
            .is_none_or(|it| it.iter().any(is_same))
    }

    pub(super) fn setting(&self, key: &str) -> Option<&str> {
        Some(&self.settings.iter().rfind(|it| full_name(&it.0) == key)?.1)
    }
}
