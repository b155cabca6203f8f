//! The `[quota]` section of the policy file.

use std::collections::BTreeMap;

use mete_client::policy::{measure_name, render_value};
use mete_model::policy::{Key, Measure, Scope, ScopeKind, Value};
use mete_model::{MilliCpu, Span};

/// The largest weight of a role, a user or a resource, in thousandths.
pub(super) const MAX_WEIGHT: u64 = 1_000_000_000;
/// The longest grace and half-life.
pub(super) const MAX_SPAN: Span = Span::days(30);

/// The settings of roles. Weights are in thousandths.
#[derive(Debug, Default)]
pub(super) struct Quota {
    pub(super) weights: BTreeMap<String, u64>,
    pub(super) grace: Option<Span>,
    pub(super) allows_production: bool,
    pub(super) half_life: Option<Span>,
    pub(super) usage_weights: BTreeMap<Measure, u64>,
    pub(super) licences: BTreeMap<String, u64>,
    pub(super) topology: Vec<String>,
}

impl Quota {
    pub(super) fn render(&self) -> String {
        let mut defaults = vec![("reclaim".to_owned(), "\"guarantee\"".to_owned())];
        defaults.extend(self.grace.map(|it| ("grace".to_owned(), time(it))));
        if self.allows_production {
            defaults.push(("max_band".to_owned(), "\"production\"".to_owned()));
        }
        let mut text = "[quota.root]\n# As in Slurm, fair share never preempts.\n".to_owned();
        text += &table("defaults", defaults);
        if self.half_life == Some(Span(0)) {
            text += "# Slurm did not order jobs by past usage. To do so, set a time such as 7d.\n";
        }
        if let Some(half_life) = self.half_life {
            text += &format!("usage_half_life = {}\n", time(half_life));
        }
        if !self.topology.is_empty() {
            text += &format!("topology = {:?}\n", self.topology);
        }
        let weights = self.usage_weights.iter();
        let weights = weights.map(|(kind, it)| (measure_name(kind), MilliCpu(*it).to_string()));
        text += &table("usage_weights", weights.collect());
        let licences = self.licences.iter();
        let licences = licences.map(|(name, it)| (name.clone(), it.to_string()));
        text += &table("count", licences.collect());
        for (role, weight) in &self.weights {
            let scope = Scope::new(ScopeKind::Role, role);
            text += &format!("\n[quota.{scope}]\nweight = {}\n", MilliCpu(*weight));
        }
        text
    }
}

fn time(span: Span) -> String {
    match span {
        Span(0) => "\"0s\"".to_owned(),
        _ => render_value(Key::MaxTime, &Value::Time(span)),
    }
}

/// An inline table, or nothing if it is empty.
fn table(key: &str, entries: Vec<(String, String)>) -> String {
    let entries = entries.into_iter().map(|(name, value)| {
        let quote = if name.contains(['/', '.']) { "\"" } else { "" };
        format!("{quote}{name}{quote} = {value}")
    });
    match entries.collect::<Vec<_>>().join(", ").as_str() {
        "" => String::new(),
        entries => format!("{key} = {{ {entries} }}\n"),
    }
}
