//! Queries NVIDIA GPUs through NVML. Any call may block for as long as the driver does.

use std::collections::BTreeMap;
use std::path::PathBuf;

use nvml_wrapper::bitmasks::event::EventTypes;
use nvml_wrapper::enum_wrappers::device::TopologyLevel;
use nvml_wrapper::enums::event::XidError;
use nvml_wrapper::error::NvmlError;
use nvml_wrapper::{Device, EventSet, Nvml};

use super::{Gpu, Load, model, pci_address, pci_directory, read_value};
use crate::discover::Roots;

/// Xid errors that an application causes. NVIDIA's device plugin ignores the same ones.
const APPLICATION_XIDS: [u64; 6] = [13, 31, 43, 45, 68, 109];
const MAX_NVLINKS: u32 = 36;
/// Bounds the events read per GPU and poll, since an application can produce them endlessly.
const MAX_EVENTS: usize = 256;

/// An initialized NVML library, and the errors that its GPUs have raised since.
pub(super) struct Session<'a> {
    nvml: &'a Nvml,
    roots: &'a Roots,
    /// One set per GPU, because a failed registration destroys the set.
    events: BTreeMap<String, EventSet<'a>>,
    faults: BTreeMap<String, String>,
}

impl<'a> Session<'a> {
    pub(super) fn new(nvml: &'a Nvml, roots: &'a Roots) -> Self {
        Self {
            nvml,
            roots,
            events: BTreeMap::new(),
            faults: BTreeMap::new(),
        }
    }

    /// Lists GPUs and MIG instances. Those that cannot be read are described in `problems`.
    pub(super) fn scan(&mut self, problems: &mut Vec<String>) -> Result<Vec<Gpu>, NvmlError> {
        let (mut devices, mut gpus, mut instances) = (Vec::new(), Vec::new(), Vec::new());
        let count = self.nvml.device_count()?;
        for index in 0..count {
            let read = self.nvml.device_by_index(index).and_then(|device| {
                let gpu = self.describe(&device, index)?;
                instances.extend(self.instances(&device, &gpu)?);
                Ok((device, gpu))
            });
            match read {
                Ok((device, gpu)) => {
                    self.subscribe(&device, &gpu.uuid);
                    devices.push(device);
                    gpus.push(gpu);
                }
                Err(error) => problems.push(format!("cannot read NVIDIA GPU {index}: {error}")),
            }
        }
        let nvlinks: Vec<NvLinks> = devices.iter().map(NvLinks::of).collect();
        for (at, device) in devices.iter().enumerate() {
            let cell = |index| match gpus.iter().position(|it| it.index == index) {
                None => "-".to_owned(),
                Some(peer) if peer == at => "X".to_owned(),
                Some(peer) => {
                    let count = nvlinks[at].count_to(&gpus[peer].pci, &nvlinks[peer]);
                    match (count, self.pcie_path(device, index)) {
                        (0, path) => path.unwrap_or("-").to_owned(),
                        (count, None) => format!("NV{count}"),
                        (count, Some(path)) => format!("NV{count}+{path}"),
                    }
                }
            };
            gpus[at].links = (0..count).map(cell).collect();
        }
        gpus.extend(instances);
        Ok(gpus)
    }

    fn describe(&self, device: &Device<'_>, index: u32) -> Result<Gpu, NvmlError> {
        let (uuid, product) = (device.uuid()?, device.name()?);
        let pci = pci_address(&device.pci_info()?.bus_id).unwrap_or_default();
        let memory_bytes = match device.memory_info() {
            // Unified memory, or a GPU in MIG mode and an agent that is not root.
            Err(NvmlError::NotSupported | NvmlError::NoPermission) => 0,
            memory => memory?.total,
        };
        let is_split = match device.mig_mode() {
            Err(NvmlError::NotSupported) => false,
            mode => mode?.current == 1,
        };
        let remapping =
            raw::row_remapping_failed(device).then(|| "memory row remapping failed".to_owned());
        Ok(Gpu {
            index,
            nodes: vec![format!("/dev/nvidia{}", device.minor_number()?).into()],
            model: model::short_name(&product),
            numa_node: read_value(pci_directory(&self.roots.sysfs, &pci).join("numa_node")),
            fault: self.faults.get(&uuid).cloned().or(remapping),
            memory_bytes,
            is_split,
            uuid,
            product,
            pci,
            ..Gpu::default()
        })
    }

    fn instances(&self, device: &Device<'_>, parent: &Gpu) -> Result<Vec<Gpu>, NvmlError> {
        let mut all = Vec::new();
        let slots = if parent.is_split {
            device.mig_device_count()?
        } else {
            0
        };
        for slot in 0..slots {
            let instance = match device.mig_device_by_index(slot) {
                Err(NvmlError::NotFound) => continue,
                instance => instance?,
            };
            let (mut product, memory_bytes) = (instance.name()?, instance.memory_info()?.total);
            if !product.contains(" MIG ") {
                let slices = instance.attributes()?.gpu_instance_slice_count;
                product += &format!(" MIG {slices}g.{}gb", memory_bytes.div_ceil(1 << 30));
            }
            let mut gpu = Gpu {
                uuid: instance.uuid()?,
                parent: Some(parent.uuid.clone()),
                alias: Some(format!("{}:{slot}", parent.index)),
                model: model::short_name(&product),
                product,
                memory_bytes,
                is_split: false,
                ..parent.clone()
            };
            match self.capabilities(&instance, device.minor_number()?) {
                Some(nodes) => gpu.nodes.extend(nodes),
                None => {
                    gpu.fault =
                        Some("it is missing from /proc/driver/nvidia-caps/mig-minors".to_owned())
                }
            }
            all.push(gpu);
        }
        Ok(all)
    }

    /// The device nodes that give access to a MIG device's GPU instance and compute instance.
    fn capabilities(&self, instance: &Device<'_>, minor: u32) -> Option<[PathBuf; 2]> {
        let (gi, ci) = raw::instance_ids(instance)?;
        let table: String = read_value(self.roots.procfs.join("driver/nvidia-caps/mig-minors"))?;
        let node = |name: String| {
            let number = table.lines().find_map(|line| line.strip_prefix(&name))?;
            Some(PathBuf::from(format!(
                "/dev/nvidia-caps/nvidia-cap{}",
                number.trim()
            )))
        };
        Some([
            node(format!("gpu{minor}/gi{gi}/access "))?,
            node(format!("gpu{minor}/gi{gi}/ci{ci}/access "))?,
        ])
    }

    fn pcie_path(&self, device: &Device<'_>, peer: u32) -> Option<&'static str> {
        let peer = self.nvml.device_by_index(peer).ok()?;
        Some(match device.topology_common_ancestor(peer).ok()? {
            TopologyLevel::Internal => "BOARD",
            TopologyLevel::Single => "PIX",
            TopologyLevel::Multiple => "PXB",
            TopologyLevel::HostBridge => "PHB",
            TopologyLevel::Node => "NODE",
            TopologyLevel::System => "SYS",
        })
    }

    /// A GPU that does not support events is only polled.
    fn subscribe(&mut self, device: &Device<'a>, uuid: &str) {
        if !self.events.contains_key(uuid)
            && let Ok(set) = self.nvml.create_event_set()
            && let Ok(set) = device.register_events(EventTypes::CRITICAL_XID_ERROR, set)
        {
            self.events.insert(uuid.to_owned(), set);
        }
    }

    /// Reads pending Xid errors. Returns whether another GPU has failed.
    pub(super) fn read_events(&mut self) -> bool {
        let before = self.faults.len();
        for (uuid, set) in &self.events {
            for event in std::iter::from_fn(|| set.wait(1).ok()).take(MAX_EVENTS) {
                let fault = match event.event_data {
                    Some(XidError::Value(xid)) if !APPLICATION_XIDS.contains(&xid) => {
                        format!("Xid {xid}")
                    }
                    Some(XidError::Unknown) => "an unknown Xid error".to_owned(),
                    Some(XidError::Value(_)) | None => continue,
                };
                self.faults.entry(uuid.clone()).or_insert(fault);
            }
        }
        self.faults.len() > before
    }

    pub(super) fn load(&self, gpu: &Gpu) -> Option<Load> {
        let device = self.nvml.device_by_uuid(gpu.uuid.as_str()).ok()?;
        Some(Load {
            percent: device.utilization_rates().ok().map(|it| it.gpu.into()),
            memory_bytes: device.memory_info().ok()?.used,
        })
    }
}

/// The far ends of a GPU's active NVLinks.
#[derive(Default)]
struct NvLinks {
    to_switches: usize,
    /// One PCI address per link.
    direct: Vec<String>,
}

impl NvLinks {
    fn of(device: &Device<'_>) -> Self {
        let mut links = Self::default();
        for number in 0..MAX_NVLINKS {
            let link = device.link_wrapper_for(number);
            if !link.is_active().unwrap_or(false) {
                continue;
            }
            if raw::ends_at_switch(device, number) {
                links.to_switches += 1;
            } else if let Ok(remote) = link.remote_pci_info() {
                links.direct.extend(pci_address(&remote.bus_id));
            }
        }
        links
    }

    fn count_to(&self, pci: &str, peer: &Self) -> usize {
        self.direct.iter().filter(|it| *it == pci).count() + self.to_switches.min(peer.to_switches)
    }
}

#[expect(
    unsafe_code,
    reason = "nvml-wrapper lacks these calls, and its remote_device_type discards the result"
)]
mod raw {
    use nvml_wrapper::Device;

    const SUCCESS: u32 = 0;
    const NVLINK_DEVICE_TYPE_SWITCH: u32 = 2;

    pub(super) fn instance_ids(device: &Device<'_>) -> Option<(u32, u32)> {
        let library = device.nvml().lib();
        let [gi, ci] = [
            &library.nvmlDeviceGetGpuInstanceId,
            &library.nvmlDeviceGetComputeInstanceId,
        ]
        .map(|call| {
            let (call, mut id) = (call.as_ref().ok()?, 0);
            // SAFETY: `device` keeps the library and handle valid, and `id` outlives the call.
            (unsafe { call(device.handle(), &raw mut id) } == SUCCESS).then_some(id)
        });
        gi.zip(ci)
    }

    pub(super) fn ends_at_switch(device: &Device<'_>, link: u32) -> bool {
        let Ok(call) = &device.nvml().lib().nvmlDeviceGetNvLinkRemoteDeviceType else {
            return false;
        };
        let mut kind = 0;
        // SAFETY: as in `instance_ids`.
        let result = unsafe { call(device.handle(), link, &raw mut kind) };
        result == SUCCESS && kind == NVLINK_DEVICE_TYPE_SWITCH
    }

    pub(super) fn row_remapping_failed(device: &Device<'_>) -> bool {
        let Ok(call) = &device.nvml().lib().nvmlDeviceGetRemappedRows else {
            return false;
        };
        let [correctable, uncorrectable, pending, failed] = &mut [0; 4];
        // SAFETY: as in `instance_ids`.
        let result = unsafe { call(device.handle(), correctable, uncorrectable, pending, failed) };
        result == SUCCESS && *failed != 0
    }
}
