//! Validates command fields against the state's limits, and reports each invalid field with its
//! permitted range.

use std::collections::{BTreeMap, BTreeSet};

use mete_model::constraints::MOST_CONSTRAINTS;
use mete_model::quantity::LARGEST;
use mete_model::{
    Claim, Code, Container, ContainerGroup, Counts, Inventory, Resources, Sets, Shape, TaskSpec,
    cpu_set, device,
};

use crate::limits::{
    CLASSES_OF_A_SHAPE, DEVICES_OF_AN_AGENT, LABEL_BYTES, SPEC_BYTES, TASKS_OF_A_CLAIM,
    TASKS_OF_A_LAUNCH, TEXT_BYTES,
};
use crate::rejection::{FieldFault, Rejection};

/// Faults named in one rejection; the rest are only counted.
const MAX_FAULTS: usize = 20;

/// Collects the invalid fields.
#[derive(Debug, Default)]
pub(crate) struct Faults {
    fields: Vec<FieldFault>,
    more: usize,
}

impl Faults {
    pub(crate) fn add(&mut self, field: impl Into<String>, fault: impl Into<String>) {
        if self.fields.len() < MAX_FAULTS {
            let (field, fault) = (field.into(), fault.into());
            self.fields.push(FieldFault { field, fault });
        } else {
            self.more = self.more.saturating_add(1);
        }
    }

    /// Drops the errors of fields that are also invalid in `known`.
    pub(crate) fn ignore_known(&mut self, known: &Self) {
        let is_known = |found: &FieldFault| known.fields.iter().any(|it| it.field == found.field);
        self.fields.retain(|found| !is_known(found));
        self.more = self.more.saturating_sub(known.more);
    }

    /// `INVALID` if there was any fault.
    pub(crate) fn result(self) -> Result<(), Rejection> {
        let Some(first) = self.fields.first() else {
            return Ok(());
        };
        let others = self
            .fields
            .len()
            .saturating_sub(1)
            .saturating_add(self.more);
        let mut detail = format!("{}: {}", first.field, first.fault);
        if others > 0 {
            detail.push_str(&format!(" (and {others} more)"));
        }
        Err(Rejection {
            code: Code::Invalid,
            detail,
            fields: self.fields,
        })
    }

    pub(crate) fn text(&mut self, field: &str, text: &str, longest: usize) {
        if text.len() > longest {
            let fault = format!("has {} bytes, above the limit of {longest}", text.len());
            self.add(field, fault);
        }
    }

    pub(crate) fn labels(&mut self, field: &str, labels: &BTreeMap<String, String>) {
        let bytes = bytes_of(labels);
        if bytes > LABEL_BYTES {
            self.add(
                field,
                format!("have {bytes} bytes together, above the limit of {LABEL_BYTES}"),
            );
        }
        if labels.contains_key("") {
            self.add(field, "a name is empty");
        }
    }

    pub(crate) fn amount(&mut self, field: &str, amount: u64) {
        if amount > LARGEST {
            self.add(field, format!("is {amount}, but must be at most {LARGEST}"));
        }
    }

    pub(crate) fn list(&mut self, field: &str, length: usize, max: usize) {
        if length > max {
            self.add(
                field,
                format!("has {length} items, above the limit of {max}"),
            );
        }
    }

    /// `field` is the path of the resources, for example `launches[0].resources`.
    pub(crate) fn resources(&mut self, field: &str, resources: &Resources) {
        self.amount(&format!("{field}.cpu_milli"), resources.cpu.0);
        self.amount(&format!("{field}.memory_bytes"), resources.memory.0);
        self.amount(&format!("{field}.disk_bytes"), resources.disk.0);
        let devices = &resources.devices;
        self.list(
            &format!("{field}.devices"),
            devices.len(),
            DEVICES_OF_AN_AGENT,
        );
        for (at, share) in devices.iter().enumerate() {
            if share.milli == 0 || share.milli > device::WHOLE {
                self.add(
                    format!("{field}.devices[{at}].milli"),
                    format!("is {}, but must be 1 to {}", share.milli, device::WHOLE),
                );
            }
        }
        if let Some(at) = devices
            .windows(2)
            .position(|pair| matches!(pair, [a, b] if a.id >= b.id))
        {
            self.add(
                format!("{field}.devices[{}].id", at.saturating_add(1)),
                "each device must be listed once, sorted by id",
            );
        }
    }

    /// Checks cluster-wide counted resources.
    fn counts(&mut self, field: &str, counts: &Counts) {
        self.list(field, counts.iter().count(), CLASSES_OF_A_SHAPE);
        for (name, amount) in counts.iter() {
            self.amount(&format!("{field}[{}]", name.as_str()), amount);
        }
    }

    /// Checks that a grant is not empty and has CPU for each named core.
    pub(crate) fn grant(&mut self, field: &str, resources: &Resources) {
        self.resources(field, resources);
        self.counts(&format!("{field}.counted"), &resources.counted);
        if resources.counters.left().is_some() {
            let fault = "must describe a grant, not free resources";
            self.add(format!("{field}.counters"), fault);
        }
        if resources.is_zero() {
            self.add(field, "requests no resources");
        } else if resources.cpu.is_zero()
            && resources.clone().with_ports(Default::default()).is_zero()
        {
            self.add(field, "requests only ports");
        }
        let min_cpu = u64::from(resources.cores.len()).saturating_mul(1000);
        if resources.cpu.0 < min_cpu {
            self.add(
                format!("{field}.cpu_milli"),
                format!(
                    "is {}, but cores {} need {min_cpu}",
                    resources.cpu.0, resources.cores
                ),
            );
        }
    }

    fn shape(&mut self, field: &str, shape: &Shape) {
        if shape.is_zero() {
            self.add(field, "requests no resources");
        }
        self.amount(&format!("{field}.cpu_milli"), shape.cpu.0);
        self.amount(&format!("{field}.memory_bytes"), shape.memory.0);
        self.amount(&format!("{field}.disk_bytes"), shape.disk.0);
        let cores = cpu_set::LARGEST_CPU.saturating_add(1);
        if shape.cores > cores {
            self.add(
                format!("{field}.cores"),
                format!("is {}, but must be at most {cores}", shape.cores),
            );
        }
        let devices = &shape.devices;
        self.list(
            &format!("{field}.devices"),
            devices.len(),
            CLASSES_OF_A_SHAPE,
        );
        let mut classes = BTreeSet::new();
        for (at, want) in devices.iter().enumerate() {
            let field = format!("{field}.devices[{at}]");
            if !classes.insert(&want.class) {
                self.add(format!("{field}.class"), "each class must be listed once");
            }
            let max = u32::try_from(DEVICES_OF_AN_AGENT).unwrap_or(u32::MAX);
            if want.count == 0 || want.count > max {
                self.add(
                    format!("{field}.count"),
                    format!("is {}, but must be 1 to {max}", want.count),
                );
            }
            if want.milli == 0 || want.milli > device::WHOLE {
                self.add(
                    format!("{field}.milli"),
                    format!("is {}, but must be 1 to {}", want.milli, device::WHOLE),
                );
            } else if want.milli < device::WHOLE && want.count != 1 {
                self.add(
                    format!("{field}.milli"),
                    format!(
                        "is {} with count {}; a fraction can only be requested of one device",
                        want.milli, want.count
                    ),
                );
            }
        }
    }

    pub(crate) fn claim(&mut self, field: &str, claim: &Claim) {
        self.shape(&format!("{field}.shape"), &claim.shape);
        self.counts(&format!("{field}.shape.counted"), &claim.shape.counted);
        self.labels(&format!("{field}.labels"), &claim.labels);
        // The decoder of stored claims applies the same rule.
        if !(1..=TASKS_OF_A_CLAIM).contains(&claim.count) {
            self.add(
                format!("{field}.count"),
                format!("is {}, but must be 1 to {TASKS_OF_A_CLAIM}", claim.count),
            );
        }
        if !claim.terms.are_usual() {
            self.terms(&format!("{field}.terms"), claim);
        }
    }

    fn terms(&mut self, field: &str, claim: &Claim) {
        let terms = &claim.terms;
        let max = u32::try_from(TASKS_OF_A_LAUNCH).unwrap_or(u32::MAX);
        // A set may wait for more members, while the others start without it.
        let max = if terms.sets.is_some() {
            max
        } else {
            claim.count.min(max)
        };
        if let Some(sets) = &terms.sets {
            let count = sets.claims.len();
            if !(2..=Sets::MOST).contains(&count) || !sets.claims.contains(&claim.id) {
                let fault = format!(
                    "must list 2 to {} claims, including '{}'",
                    Sets::MOST,
                    claim.id
                );
                self.add(format!("{field}.sets"), fault);
            }
            if !(1..=count).contains(&sets.missing(|_| false)) {
                let fault = format!("is {}, but there are {count} sets", sets.needed);
                self.add(format!("{field}.sets_needed"), fault);
            }
        }
        if terms
            .shortest
            .is_some_and(|it| it.0 == 0 || Some(it) > claim.expected_runtime)
        {
            self.add(
                format!("{field}.shortest_ms"),
                "must be above 0 and at most the claim's expected runtime",
            );
        }
        if !(1..=max).contains(&terms.min) {
            let fault = format!(
                "is {}, must be 1 to {max} and at most the claim's count",
                terms.min
            );
            self.add(format!("{field}.min"), fault);
        }
        let constraints = &terms.constraints;
        let field = format!("{field}.constraints");
        self.list(&field, constraints.len(), MOST_CONSTRAINTS);
        let texts = constraints.texts();
        let bytes = texts.fold(0_usize, |sum, text| sum.saturating_add(text.len()));
        if bytes > LABEL_BYTES {
            let fault = format!("have {bytes} bytes together, above the limit of {LABEL_BYTES}");
            self.add(field, fault);
        }
    }

    pub(crate) fn spec(&mut self, field: &str, spec: &TaskSpec) {
        self.labels(&format!("{field}.labels"), &spec.labels);
        for bad in spec.partition.faults() {
            let part = match bad.part {
                "replace_after" => "on_unreachable.replace_after_ms",
                _ => "stop_if_silent_ms",
            };
            self.add(format!("{field}.{part}"), bad.fault);
        }
        let bytes = spec
            .command
            .iter()
            .map(String::len)
            .fold(0, usize::saturating_add)
            .saturating_add(bytes_of(&spec.environment))
            .saturating_add(bytes_of(&spec.labels))
            .saturating_add(spec.working_directory.len())
            .saturating_add(spec.user.len())
            .saturating_add(spec.containers.as_deref().map_or(0, bytes_of_group));
        if bytes > SPEC_BYTES {
            self.add(
                field,
                format!("has {bytes} bytes, above the limit of {SPEC_BYTES}"),
            );
        }
    }

    pub(crate) fn inventory(&mut self, inventory: &Inventory) {
        self.resources("inventory.total", &inventory.total);
        if !inventory.total.counted.is_empty() {
            let fault = "must be empty: counted resources are set at the root of the role tree";
            self.add("inventory.total.counted", fault);
        }
        self.counters(&inventory.total);
        self.list(
            "inventory.devices",
            inventory.devices.len(),
            DEVICES_OF_AN_AGENT,
        );
        self.labels("inventory.labels", &inventory.labels);
        self.text("inventory.boot_id", &inventory.boot_id, 253);
        self.text("inventory.version", &inventory.version, 253);
        self.text("inventory.node_address", &inventory.node_address, 512);
        self.list("inventory.enforcement", inventory.enforcement.len(), 64);
    }

    /// Checks that an inventory states each counter's total, and that only whole devices draw on
    /// counters.
    fn counters(&mut self, total: &Resources) {
        let counters = &total.counters;
        if counters.is_empty() {
            return;
        }
        let field = "inventory.total.counters";
        let Some(left) = counters.left() else {
            return self.add(field, "must state the total of each counter");
        };
        self.list(field, left.iter().count(), DEVICES_OF_AN_AGENT);
        self.list(field, counters.draws().count(), DEVICES_OF_AN_AGENT);
        let draws = |id| counters.draws().any(|(device, _)| device == id);
        let mut parts = total.devices.iter().filter(|it| it.milli < device::WHOLE);
        if let Some(part) = parts.find(|share| draws(&share.id)) {
            let fault = format!(
                "device {} consumes shared counters, so it cannot be fractional",
                part.id
            );
            self.add("inventory.total.devices", fault);
        }
    }

    /// Checks the length of an actor or reason.
    pub(crate) fn short_text(&mut self, field: &str, text: &str) {
        self.text(field, text, TEXT_BYTES);
    }
}

pub(crate) fn bytes_of(texts: &BTreeMap<String, String>) -> usize {
    texts
        .iter()
        .map(|(name, value)| name.len().saturating_add(value.len()))
        .fold(0, usize::saturating_add)
}

fn bytes_of_group(group: &ContainerGroup) -> usize {
    let of_one = |container: &Container| {
        let arguments = container.command.iter().chain(&container.arguments);
        let mounts = container.mounts.iter();
        let paths = mounts.flat_map(|mount| [&mount.source, &mount.target, &mount.path]);
        let texts = [&container.image, &container.working_directory];
        let all = arguments.chain(paths).chain(texts).map(String::len);
        let rest = bytes_of(&container.environment).saturating_add(container.bytes_of_life());
        all.fold(rest, usize::saturating_add)
    };
    let shared = group.hosts.len().saturating_add(bytes_of(&group.sysctls));
    group.all().map(of_one).fold(shared, usize::saturating_add)
}
