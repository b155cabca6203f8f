//! Parses the values of settings, which flags and files spell alike.

use mete_common::{hostlist, values};
use mete_model::Span;
use mete_model::constraints::Predicate;
use mete_model::quota::settings::{Scope, SettingValue, ValueType, optional};
use mete_model::quota::sharing::{Inheritable, SharingPatch};
use mete_model::quota::{Amounts, Kind};
use mete_model::text::check_node_name;

/// The keys for the optional settings of a role, or of the root.
#[must_use]
pub fn keys(scope: Scope) -> Vec<&'static str> {
    let own = optional().filter(|it| it.scope == scope).map(|it| it.key);
    let inherit = (scope == Scope::Role).then_some("inherit");
    ["defaults"].into_iter().chain(inherit).chain(own).collect()
}

/// Adds one key to `patch`. Lists and tables are comma-separated, and `none` unsets a setting.
///
/// # Errors
/// The key or the value is invalid.
pub fn set(patch: &mut SharingPatch, key: &str, text: &str) -> Result<(), String> {
    let inheritable = |name: &str| {
        Inheritable::named(&name.replace('-', "_"))
            .ok_or_else(|| format!("expected reclaim, grace or max_band, not '{name}'"))
    };
    match key {
        "inherit" if text == "none" => {}
        "inherit" => {
            for name in text.split(',') {
                patch.set.inherited.insert(inheritable(name)?);
            }
        }
        "defaults" if text == "none" => {
            for setting in Inheritable::ALL {
                set(patch, &format!("defaults.{}", setting.name()), text)?;
            }
        }
        "defaults" => {
            for entry in text.split(',') {
                let form = "expected SETTING=VALUE, such as reclaim=never";
                let (name, value) = entry.split_once('=').ok_or(form)?;
                set(
                    patch,
                    &format!("defaults.{}", inheritable(name)?.name()),
                    value,
                )?;
            }
        }
        _ => {
            let setting = optional().find(|it| it.key == key);
            let setting = setting.ok_or_else(|| format!("unknown setting '{key}'"))?;
            let value = (text != "none").then(|| parse(setting.value_type, text));
            patch.put(setting, value.transpose()?);
        }
    }
    Ok(())
}

/// Reads a value other than amounts.
///
/// # Errors
/// The text is no such value.
pub fn parse(value_type: ValueType, text: &str) -> Result<SettingValue, String> {
    use SettingValue as V;
    let (items, not_whole) = (text.split(','), "expected a whole number");
    Ok(match value_type {
        ValueType::Amounts(_) => return Err("expected amounts".to_owned()),
        ValueType::Weight => V::Weight(values::weight(text)?),
        ValueType::Integer => V::Integer(text.parse().map_err(|_| not_whole)?),
        ValueType::Count => V::Count(text.parse().map_err(|_| not_whole)?),
        // The master bounds these times, not the length of a scenario.
        ValueType::Time => V::Time(text.parse::<Span>().map_err(|bad| bad.to_string())?),
        ValueType::Delay => {
            V::Delay(values::some_time(text).map_err(|bad| format!("{bad}; none turns it off"))?)
        }
        ValueType::Switch => V::Switch(text.parse().map_err(|_| "expected true or false")?),
        ValueType::Reclaim => V::Reclaim(values::reclaim_policy(text)?),
        ValueType::Band => V::Band(values::band(text)?),
        ValueType::Labels => V::Labels(items.map(|it| it.trim().to_owned()).collect()),
        ValueType::Nodes if text.parse::<u32>().is_ok() => {
            let fault = "expected node names; a number belongs in --pool-nodes or pool_nodes";
            return Err(fault.to_owned());
        }
        ValueType::Nodes => {
            let names = match text.contains('[') {
                true => hostlist::expand(text)?,
                false => items.map(str::to_owned).collect(),
            };
            let names = names
                .into_iter()
                .map(|it| check_node_name(&it).map(|()| it));
            V::Nodes(
                names
                    .collect::<Result<_, _>>()
                    .map_err(|bad| bad.to_string())?,
            )
        }
        ValueType::Conditions => {
            let conditions = items.map(|it| it.parse::<Predicate>().map_err(|bad| bad.to_string()));
            V::Conditions(conditions.collect::<Result<_, _>>()?)
        }
        ValueType::Weights => V::Weights(items.map(kind_weight).collect::<Result<_, _>>()?),
        ValueType::PerGpu => V::PerGpu(per_gpu(text)?),
    })
}

fn kind_weight(entry: &str) -> Result<(Kind, u64), String> {
    let form = "expected KIND=WEIGHT, such as gpu=10";
    let (kind, weight) = entry.split_once('=').ok_or(form)?;
    let weight = u64::from(values::weight(weight)?);
    Ok((values::quota_kind(kind)?, weight))
}

fn per_gpu(text: &str) -> Result<Amounts, String> {
    let mut kept = Amounts::new();
    for entry in text.split(',') {
        let form = "expected amounts such as cpu=4,mem=32GiB, or none";
        let (kind, amount) = values::quota_amount(entry.trim()).map_err(|_| form)?;
        if kind == Kind::Memory && amount.is_some_and(|it| (1..1 << 20).contains(&it)) {
            return Err("mem needs a unit, such as 32GiB".to_owned());
        }
        kept.extend(amount.filter(|it| *it > 0).map(|it| (kind, it)));
    }
    Ok(kept)
}
