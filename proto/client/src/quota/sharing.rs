//! Parses the settings for defaults, owned nodes and usage, which flags and files spell alike.

use mete_common::values;
use mete_model::Span;
use mete_model::constraints::Predicate;
use mete_model::quota::Kind;
use mete_model::quota::sharing::{Inheritable, Sharing, SharingKey, SharingPatch};
use mete_model::text::check_node_name;

/// The keys of a role's table.
pub const ROLE_KEYS: [&str; 5] = ["defaults", "inherit", "nodes", "pool_nodes", "pool"];

/// The keys of the root's table.
pub const ROOT_KEYS: [&str; 8] = [
    "defaults",
    "protect_for",
    "usage_half_life",
    "usage_weights",
    "topology",
    "keep_per_gpu",
    "idle_gpu_warn",
    "idle_gpu_preempt",
];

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
            let key = SharingKey::named(key).ok_or_else(|| format!("unknown setting '{key}'"))?;
            patch.put(key, &parse(key, text)?);
        }
    }
    Ok(())
}

/// Settings in which only `key` has a value.
fn parse(key: SharingKey, text: &str) -> Result<Sharing, String> {
    let mut it = Sharing::default();
    if text == "none" {
        return Ok(it);
    }
    let time = || text.parse::<Span>().map_err(|bad| bad.to_string());
    let idle_time = || values::some_time(text).map_err(|bad| format!("{bad}; none turns it off"));
    match key {
        SharingKey::DefaultReclaim => it.default_reclaim = Some(values::reclaim_policy(text)?),
        SharingKey::DefaultGrace => it.default_grace = Some(time()?),
        SharingKey::DefaultMaxBand => it.default_max_band = Some(values::band(text)?),
        SharingKey::ProtectFor => it.protect_for = Some(time()?),
        SharingKey::UsageHalfLife => it.usage_half_life = Some(time()?),
        SharingKey::IdleGpuWarn => it.idle_gpu_warn = Some(idle_time()?),
        SharingKey::IdleGpuPreempt => it.idle_gpu_preempt = Some(idle_time()?),
        SharingKey::Topology => {
            it.topology = text.split(',').map(|it| it.trim().to_owned()).collect()
        }
        SharingKey::KeepPerGpu => {
            for entry in text.split(',') {
                let form = "expected amounts such as cpu=4,mem=32GiB, or none";
                let (kind, amount) = values::quota_amount(entry.trim()).map_err(|_| form)?;
                if kind == Kind::Memory && amount.is_some_and(|it| (1..1 << 20).contains(&it)) {
                    return Err("mem needs a unit, such as 32GiB".to_owned());
                }
                it.keep_per_gpu
                    .extend(amount.filter(|it| *it > 0).map(|it| (kind, it)));
            }
        }
        SharingKey::PoolNodes => {
            it.pool_nodes = text.parse::<u32>().map_err(|_| "expected a whole number")?;
        }
        SharingKey::Nodes if text.parse::<u32>().is_ok() => {
            return Err(
                "expected node names; a number belongs in --pool-nodes or pool_nodes".into(),
            );
        }
        SharingKey::Nodes => {
            for name in text.split(',') {
                check_node_name(name).map_err(|bad| bad.to_string())?;
                it.nodes.insert(name.to_owned());
            }
        }
        SharingKey::Pool => {
            for condition in text.split(',') {
                it.pool.push(
                    condition
                        .parse::<Predicate>()
                        .map_err(|bad| bad.to_string())?,
                );
            }
        }
        SharingKey::UsageWeights => {
            for entry in text.split(',') {
                let form = "expected KIND=WEIGHT, such as gpu=10";
                let (kind, weight) = entry.split_once('=').ok_or(form)?;
                let weight = u64::from(values::weight(weight)?);
                it.usage_weights.insert(values::quota_kind(kind)?, weight);
            }
        }
    }
    Ok(it)
}
