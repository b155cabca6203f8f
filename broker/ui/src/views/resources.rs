//! Names and amounts of resource kinds.

use mete_cli::error::{CliError, Outcome};
use mete_cli::output::display;
use mete_model::quota::Kind;
use mete_proto::types::v1::Resources;

use crate::query::Query;

/// The kind that the query selects; CPU by default.
pub(super) fn selected(query: &Query) -> Outcome<Kind> {
    match query.get("resource") {
        "" => Ok(Kind::Cpu),
        kind => kind.parse().map_err(|it| CliError::flag("resource", it)),
    }
}

pub(super) fn name(kind: &Kind) -> String {
    match kind {
        Kind::Cpu => "CPU",
        Kind::Memory => "Memory",
        Kind::Disk => "Disk",
        Kind::PinnedCpu => "Exclusive CPU",
        Kind::Device(class) if class.as_str() == "gpu" => "GPU",
        Kind::Device(class) => class.as_str(),
        Kind::Counted(name) => name.as_str(),
    }
    .to_owned()
}

/// A choice for `widgets::tabs`.
pub(super) fn tab(kind: &Kind) -> (String, String) {
    (kind.to_string(), name(kind))
}

pub(super) fn device(class: &str) -> Option<Kind> {
    class.parse().ok().map(Kind::Device)
}

/// An amount without the kind's name: `8`, `16 GiB`.
pub(super) fn number(kind: &Kind, amount: u64) -> String {
    let mut text = kind.amount(amount);
    text.truncate(text.rfind(' ').unwrap_or(text.len()));
    text
}

/// `8 of 16`.
pub(super) fn share(kind: &Kind, part: u64, whole: u64) -> String {
    format!("{} of {}", number(kind, part), number(kind, whole))
}

/// A device class includes its subclasses.
pub(super) fn amount(kind: &Kind, resources: &Option<Resources>) -> u64 {
    resources.as_ref().map_or(0, |it| match kind {
        Kind::Cpu => it.cpu_milli,
        Kind::Memory => it.memory_bytes,
        Kind::Disk => it.disk_bytes,
        Kind::PinnedCpu => display::core_count(&it.cores).into(),
        Kind::Device(class) => {
            let devices = it
                .devices
                .iter()
                .filter(|it| is_within(&it.class, class.as_str()));
            devices.map(|it| u64::from(it.milli)).sum()
        }
        Kind::Counted(_) => 0,
    })
}

/// Whether `path` is `ancestor` or lies below it.
pub(super) fn is_within(path: &str, ancestor: &str) -> bool {
    path.strip_prefix(ancestor)
        .is_some_and(|it| it.is_empty() || it.starts_with('/'))
}
