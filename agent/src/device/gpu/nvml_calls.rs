//! The NVML calls that nvml-wrapper lacks, or of whose results it discards a part.

#![expect(unsafe_code, reason = "these are calls of a C library")]

use nvml_wrapper::{Device, EventSet};

const SUCCESS: u32 = 0;
const NVLINK_DEVICE_TYPE_SWITCH: u32 = 2;
const NO_INSTANCE: u32 = u32::MAX;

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

/// The state of a GPU's registration with the NVLink fabric, and its result.
pub(super) fn fabric(device: &Device<'_>) -> Option<(u8, u32)> {
    let library = device.nvml().lib();
    let call = library.nvmlDeviceGetGpuFabricInfo.as_ref().ok()?;
    // SAFETY: as in `instance_ids`. The struct has only integers, so zeros are valid.
    let (result, info) = unsafe {
        let mut info = std::mem::zeroed();
        (call(device.handle(), &raw mut info), info)
    };
    (result == SUCCESS).then_some((info.state, info.status))
}

/// The next Xid of a set, with the GPU instance and the compute instance that it names.
pub(super) fn next_xid(set: &EventSet<'_>) -> Option<(u64, super::xid::Instance)> {
    let call = set.nvml.lib().nvmlEventSetWait_v2.as_ref().ok()?;
    // SAFETY: `set` keeps the library and handle valid. The struct has only integers and a pointer.
    let (result, event) = unsafe {
        let mut event = std::mem::zeroed();
        (call(set.handle(), &raw mut event, 1), event)
    };
    let named = |id| Some(id).filter(|it| *it != NO_INSTANCE);
    let instance = (named(event.gpuInstanceId), named(event.computeInstanceId));
    (result == SUCCESS).then_some((event.eventData, instance))
}
