//! The site policy in Slurm's terms: the rules that a partition or an association shows, and limits
//! as trackable resources (TRES).

use mete_model::policy::{Key, Limits, Measure, Policy, Rules, Scope, Value as Rule};
use mete_model::quota::Kind;

use super::format::Value::{self, Missing, Span};
use super::format::{number, optional, size};

/// The rules of these tables together; later ones are more specific. The tightest bound holds.
pub fn combined(policy: &Policy, scopes: impl IntoIterator<Item = Scope>) -> Rules {
    let mut all = Rules::default();
    for rules in scopes.into_iter().filter_map(|it| policy.tables.get(&it)) {
        if rules.has(Key::DefaultMemory) || rules.has(Key::DefaultMemoryPerCpu) {
            all.0.remove(&Key::DefaultMemory);
            all.0.remove(&Key::DefaultMemoryPerCpu);
        }
        for (&key, rule) in &rules.0 {
            let rule = match (all.0.get(&key), rule) {
                (Some(Rule::Time(old)), Rule::Time(new)) if key == Key::MaxTime => {
                    Rule::Time(*old.min(new))
                }
                (Some(Rule::Limits(old)), Rule::Limits(new)) => {
                    Rule::Limits(tighter(key, old, new))
                }
                _ => rule.clone(),
            };
            all.set(key, rule);
        }
    }
    all
}

fn tighter(key: Key, old: &Limits, new: &Limits) -> Limits {
    let pick = if key == Key::MinJob {
        u64::max
    } else {
        u64::min
    };
    let mut all = old.clone();
    for (measure, &amount) in new {
        let bound = all.entry(measure.clone()).or_insert(amount);
        *bound = pick(*bound, amount);
    }
    all
}

/// One amount of a rule.
pub fn limit(rules: &Rules, key: Key, measure: &Measure) -> Option<u64> {
    rules.limits(key)?.get(measure).copied()
}

/// A count of jobs or nodes.
pub fn count(rules: &Rules, key: Key, measure: &Measure) -> Value {
    limit(rules, key, measure).map_or(Missing, number)
}

/// A time limit.
pub fn time(rules: &Rules, key: Key) -> Value {
    rules.time(key).map_or(Missing, |it| Span(it.0))
}

/// A list of names, separated by commas.
pub fn list(rules: &Rules, key: Key) -> Option<String> {
    let names: Vec<&str> = rules.names(key)?.iter().map(String::as_str).collect();
    Some(names.join(","))
}

/// A number that is given in thousandths: `2`, `0.5`.
pub fn thousandths(milli: u64) -> String {
    let text = format!("{}.{:03}", milli / 1_000, milli % 1_000);
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

/// The name of a resource in a list of TRES, and how many of mete's units make one of Slurm's.
pub fn tres_unit(kind: &Kind) -> (String, u64) {
    match kind {
        Kind::Cpu => ("cpu".to_owned(), 1_000),
        Kind::Memory => ("mem".to_owned(), 1 << 20),
        Kind::Disk => ("fs/disk".to_owned(), 1 << 20),
        Kind::Device(class) => (
            format!("gres/{}", class.to_string().replace('/', ":")),
            1_000,
        ),
        Kind::PinnedCpu => (kind.to_string(), 1),
        Kind::Counted(name) => (format!("license/{}", name.as_str()), 1),
    }
}

/// The resources and nodes of a rule: `cpu=8,gres/gpu=2,mem=4G`.
pub fn tres(rules: &Rules, key: Key) -> Value {
    let limits = rules.limits(key).into_iter().flatten();
    let parts = limits.filter_map(|(measure, &amount)| match measure {
        Measure::Resource(kind) => Some(match tres_unit(kind) {
            (name, 1) => format!("{name}={amount}"),
            (name, 1_000) => format!("{name}={}", thousandths(amount)),
            (name, _) => format!("{name}={}", size(amount, None)),
        }),
        Measure::Nodes => Some(format!("node={amount}")),
        Measure::Jobs | Measure::Queued | Measure::Pods | Measure::Billing => None,
    });
    let mut parts: Vec<String> = parts.collect();
    parts.sort();
    optional(parts.join(","))
}
