//! Converts task shapes.

use mete_model::cpu_set::LARGEST_CPU;
use mete_model::{DeviceWant, Shape};

use super::device::{read_want, write_want};
use super::faults::{At, Faults};
use super::ports::{take_ports, write_ports};
use super::quantity::{read_bytes, read_count, read_cpu};
use super::quota::{read_counts, write_counts};
use super::topology::{read_layout, read_pages, write_layout, write_pages};
use crate::types::v1 as wire;

/// Maximum device classes per shape.
pub const MOST_CLASSES: usize = 64;

/// Reads a shape, which must not be empty.
pub fn read_shape(shape: Option<wire::Shape>, at: At<'_>, faults: &mut Faults) -> Option<Shape> {
    let Some(mut shape) = shape else {
        faults.add(at, "must be given");
        return None;
    };
    let cpu = read_cpu(shape.cpu_milli, at.field("cpu_milli"), faults);
    let memory = read_bytes(shape.memory_bytes, at.field("memory_bytes"), faults);
    let disk = read_bytes(shape.disk_bytes, at.field("disk_bytes"), faults);
    let cores = read_count(shape.cores, 0, LARGEST_CPU + 1, at.field("cores"), faults);
    let devices = read_wants(&shape.devices, at.field("devices"), faults);
    let ports = take_ports(&mut shape.counted, at.field("counted"), faults);
    let counted = read_counts(shape.counted, at.field("counted"), faults);
    let pages = read_pages(&shape.pages, at.field("pages"), faults);
    let layout = read_layout(shape.layout, at.field("layout"), faults);
    let needs_cores = layout.is_some_and(|it| it.whole_cores || it.spread.is_some());
    if shape.cores == 0 && needs_cores {
        faults.add(
            at.field("layout"),
            "whole_cores and spread apply to exclusive cores: cores must be above 0",
        );
        return None;
    }
    let read = Shape {
        cpu: cpu?,
        memory: memory?,
        disk: disk?,
        cores: cores?,
        devices: devices?,
        counted: counted?,
        pages: pages?,
        layout: layout?,
    };
    if read.is_zero() {
        faults.add(
            at,
            "asks for nothing: cpu, cores, memory, disk, pages or devices must be above 0",
        );
        return None;
    }
    ports.map(|(count, fixed)| read.with_ports(count, fixed))
}

fn read_wants(
    wants: &[wire::DeviceWant],
    at: At<'_>,
    faults: &mut Faults,
) -> Option<Vec<DeviceWant>> {
    if wants.len() > MOST_CLASSES {
        faults.add(
            at,
            format_args!("has {} classes; the maximum is {MOST_CLASSES}", wants.len()),
        );
        return None;
    }
    let mut read: Vec<DeviceWant> = Vec::with_capacity(wants.len());
    for (index, want) in wants.iter().enumerate() {
        let Some(want) = read_want(want, at.index(index), faults) else {
            continue;
        };
        match read.binary_search_by(|known| known.class.cmp(&want.class)) {
            Ok(_) => faults.add(
                at.index(index).field("class"),
                format_args!(
                    "{} is named twice; use one entry with the total count",
                    want.class
                ),
            ),
            Err(position) => read.insert(position, want),
        }
    }
    (read.len() == wants.len()).then_some(read)
}

/// Writes a shape.
#[must_use]
pub fn write_shape(shape: &Shape) -> wire::Shape {
    let mut counted = write_counts(&shape.counted);
    counted.extend(write_ports(shape.ports().count, &shape.ports().fixed));
    wire::Shape {
        cpu_milli: shape.cpu.0,
        memory_bytes: shape.memory.0,
        disk_bytes: shape.disk.0,
        cores: shape.cores,
        devices: shape.devices.iter().map(write_want).collect(),
        counted,
        pages: write_pages(&shape.pages),
        layout: write_layout(shape.layout),
    }
}
