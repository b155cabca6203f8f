//! Lists the accelerators and network interfaces on the PCI bus, with their NUMA nodes.

use super::files::Files;

const DIRECTORY: &str = "sys/bus/pci/devices";

/// Vendors of management (BMC) display controllers, which are not accelerators.
const BOARD_DISPLAYS: [&str; 2] = ["1a03", "102b"];

/// What a device is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum PciKind {
    /// Computes: a GPU or something like it.
    Accelerator,
    /// A network interface, InfiniBand among them.
    Network,
}

/// One device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PciDevice {
    /// Such as `0000:3b:00.0`.
    pub address: String,
    /// What it is for.
    pub kind: PciKind,
    /// NUMA node; `None` where the kernel knows none.
    pub node: Option<u32>,
}

/// Reads what is on the bus; nothing where there is none.
pub(super) fn read(files: &Files) -> Vec<PciDevice> {
    let addresses = files.names(DIRECTORY).into_iter();
    let device = |address: String| {
        let hex = |file: &str| {
            let text = files.read(&format!("{DIRECTORY}/{address}/{file}")).ok()?;
            Some(text.trim().trim_start_matches("0x").to_owned())
        };
        let class = hex("class")?;
        let kind = match class.get(..2)? {
            "02" => PciKind::Network,
            "03" | "12" if !BOARD_DISPLAYS.contains(&hex("vendor")?.as_str()) => {
                PciKind::Accelerator
            }
            _ => return None,
        };
        let node = files.number(&format!("{DIRECTORY}/{address}/numa_node"));
        Some(PciDevice {
            address,
            kind,
            node,
        })
    };
    addresses.filter_map(device).collect()
}
