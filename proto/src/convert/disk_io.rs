//! Converts I/O weights and limits, and stall times.

use mete_model::task::{DiskIo, Stalls};

use crate::types::v1 as wire;

/// Reads an I/O weight and limits without [checking](DiskIo::check) them.
#[must_use]
pub fn read_disk_io(io: Option<&wire::DiskIo>) -> DiskIo {
    let mut read = DiskIo::default();
    if let Some(io) = io {
        read.weight = io.weight;
        (read.read_bps, read.write_bps) = (io.read_bps, io.write_bps);
        (read.read_iops, read.write_iops) = (io.read_iops, io.write_iops);
    }
    read
}

/// Writes an I/O weight and limits, or `None` if nothing is set.
#[must_use]
pub fn write_disk_io(io: &DiskIo) -> Option<wire::DiskIo> {
    (*io != DiskIo::default()).then_some(wire::DiskIo {
        weight: io.weight,
        read_bps: io.read_bps,
        write_bps: io.write_bps,
        read_iops: io.read_iops,
        write_iops: io.write_iops,
    })
}

/// Reads stall times.
#[must_use]
pub fn read_stalls(stalls: wire::Stalls) -> Stalls {
    Stalls::new(stalls.cpu_ms, stalls.memory_ms, stalls.io_ms)
}

/// Writes stall times.
#[must_use]
pub fn write_stalls(stalls: Stalls) -> wire::Stalls {
    wire::Stalls {
        cpu_ms: stalls.cpu_ms,
        memory_ms: stalls.memory_ms,
        io_ms: stalls.io_ms,
    }
}
