//! Parses a scenario's `[nodes.NAME]` tables into node inventories.

use std::collections::BTreeMap;

use mete_common::text_file::{DeTable, Parser, Value, in_order, named, plain};
use mete_common::values::{self, DeviceCount};
use mete_model::constraints::{TAINT, Toleration};
use mete_model::cpu_set::LARGEST_CPU;
use mete_model::device::{ClassPath, Device, DeviceId, DeviceShare, WHOLE};
use mete_model::{CpuSet, Inventory, Resources};
use mete_state::limits::{DEVICES_OF_AN_AGENT, LABEL_BYTES};

use super::{Reader, texts};
use crate::scenario::ScenarioAction;

/// Nodes of one name.
const MAX_NODES_PER_GROUP: u32 = 10_000;

/// Nodes of one scenario.
const MAX_NODES: u64 = 100_000;

/// Devices of one scenario.
const MAX_DEVICES: u64 = 500_000;

const KEYS: [&str; 8] = [
    "count", "cpus", "memory", "disk", "gpus", "devices", "labels", "taints",
];

/// The size of a scenario's cluster, checked before its nodes are built.
#[derive(Debug, Default)]
pub(super) struct Totals {
    nodes: u64,
    devices: u64,
}

impl Totals {
    fn add(&mut self, node: &Node) -> Result<(), String> {
        let within = |what: &str, count: u64, max: u64| {
            if count > max {
                return Err(format!("{count} {what} exceed the limit of {max}"));
            }
            Ok(count)
        };
        let devices = node.devices.iter().map(|it| it.milli / u64::from(WHOLE));
        let devices = devices.fold(0, u64::saturating_add);
        within("devices per node", devices, DEVICES_OF_AN_AGENT as u64)?;
        let labels = node.labels.iter();
        let bytes: usize = labels.map(|(name, value)| name.len() + value.len()).sum();
        within("bytes of labels per node", bytes as u64, LABEL_BYTES as u64)?;
        let count = u64::from(node.count.unwrap_or(1));
        self.nodes = within("nodes in total", self.nodes + count, MAX_NODES)?;
        self.devices = within(
            "devices in total",
            self.devices + count * devices,
            MAX_DEVICES,
        )?;
        Ok(())
    }
}

/// The settings of a group of nodes.
#[derive(Debug, Default)]
struct Node {
    count: Option<u32>,
    total: Resources,
    devices: Vec<DeviceCount>,
    labels: BTreeMap<String, String>,
}

/// Reads `[nodes.NAME]` tables.
///
/// # Errors
/// The value is not a table.
pub(super) fn read_all(
    reader: &mut Reader<'_>,
    value: &Value<'_>,
    actions: &mut Vec<ScenarioAction>,
) -> Result<(), String> {
    for (name, value) in in_order(named(value, "nodes")?) {
        let Some(table) = value.get_ref().as_table() else {
            reader.reject(value, format!("nodes must be a table: [nodes.{name}]"));
            continue;
        };
        let mut node = read(reader, table);
        if let Err(fault) = reader.totals.add(&node) {
            reader.reject(value, format!("nodes '{name}': {fault}"));
            // The name stays known, so that later steps report no further mistake.
            node = Node::default();
        }
        let names = match names(name, node.count) {
            Ok(names) => names,
            Err(fault) => {
                reader.reject(value, fault);
                continue;
            }
        };
        if let Err(fault) = reader.new_nodes(name, names.clone()) {
            reader.reject(value, fault);
            continue;
        }
        actions.extend(names.into_iter().map(|name| ScenarioAction::Join {
            inventory: Box::new(node.inventory(&name)),
            node: name,
        }));
    }
    Ok(())
}

fn read(reader: &mut Reader<'_>, table: &DeTable<'_>) -> Node {
    let mut node = Node::default();
    reader.keys(table, &KEYS, |_, key, value| {
        let text = || plain(value.get_ref());
        match key {
            "count" => {
                let count = values::some(&text()?)?;
                if count > MAX_NODES_PER_GROUP {
                    return Err(format!(
                        "{count} nodes exceed the limit of {MAX_NODES_PER_GROUP}"
                    ));
                }
                node.count = Some(count);
            }
            "cpus" => node.total.cpu = values::some_cpus(&text()?)?,
            "memory" => node.total.memory = values::bytes(&text()?)?,
            "disk" => node.total.disk = values::bytes(&text()?)?,
            "gpus" => node.devices.push(values::gpus(&text()?)?),
            "devices" => node.devices.extend(devices(value)?),
            "labels" => {
                let form = "expected a table, such as { rack = \"r3\" }";
                for (name, value) in value.get_ref().as_table().ok_or(form)? {
                    let (name, value) = (name.get_ref().to_string(), plain(value.get_ref())?);
                    node.labels.insert(name, value);
                }
            }
            "taints" => {
                for text in texts(value)? {
                    let taint = text.parse::<Toleration>().ok().filter(|it| it.taint != "*");
                    let taint =
                        taint.ok_or_else(|| format!("'{text}' is not NAME or NAME=VALUE"))?;
                    let label = format!("{TAINT}{}", taint.taint);
                    node.labels.insert(label, taint.value.unwrap_or_default());
                }
            }
            _ => return Ok(false),
        }
        Ok(true)
    });
    node
}

/// `{ fpga = 1, "gpu/a100" = 4 }`.
pub(super) fn devices(value: &Value<'_>) -> Result<Vec<DeviceCount>, String> {
    let form = "expected a table, such as { \"gpu/a100\" = 4, fpga = 1 }";
    let table = value.get_ref().as_table().ok_or(form)?;
    let devices = table.iter().map(|(class, count)| {
        let count = plain(count.get_ref())?;
        values::device_count(&format!("{}={count}", class.get_ref()))
    });
    devices.collect()
}

/// One node has the name itself, several are numbered.
fn names(name: &str, count: Option<u32>) -> Result<Vec<String>, String> {
    let names = match count {
        None => vec![name.to_owned()],
        Some(count) => (1..=count).map(|n| format!("{name}-{n}")).collect(),
    };
    for name in names.iter().take(1) {
        values::node_name(name)?;
    }
    Ok(names)
}

impl Node {
    fn inventory(&self, name: &str) -> Inventory {
        let mut total = self.total.clone();
        let cores = u32::try_from(total.cpu.0 / 1000).unwrap_or(u32::MAX);
        total.cores = (0..cores.min(LARGEST_CPU + 1)).collect::<CpuSet>();
        let mut devices = Vec::new();
        for device in &self.devices {
            let Ok(class) = ClassPath::new(&device.class) else {
                continue;
            };
            let short = device.class.replace('/', "-");
            for number in 0..device.milli / u64::from(WHOLE) {
                let id = DeviceId::new(&format!("{name}-{short}-{number}"));
                devices.extend(id.map(|id| Device {
                    id,
                    class: class.clone(),
                    attributes: BTreeMap::new(),
                    healthy: true,
                }));
            }
        }
        devices.sort_by(|a, b| a.id.cmp(&b.id));
        total.devices = devices
            .iter()
            .map(|device| DeviceShare {
                id: device.id.clone(),
                class: device.class.clone(),
                milli: WHOLE,
            })
            .collect();
        Inventory {
            total,
            devices,
            labels: self.labels.clone(),
            topology_epoch: 1,
            ..Inventory::default()
        }
    }
}
