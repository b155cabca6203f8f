//! Converts the sizes used to resize a container group.

use mete_model::container::MOST_CONTAINERS;
use mete_model::cpu_set::LARGEST_CPU;
use mete_model::{ContainerSize, GroupSize, Size};

use super::faults::{At, Faults};
use super::quantity::{read_bytes, read_count, read_cpu};
use super::resources::{read_resources, write_resources};
use super::text::read_name;
use crate::types::v1 as wire;

const MAX_NAME_LEN: usize = 63;

/// Reads a size. [`Size::fault`] checks whether a given run may take it.
pub fn read_size(size: Option<wire::Size>, at: At<'_>, faults: &mut Faults) -> Option<Size> {
    let size = size.unwrap_or_default();
    let resources = read_resources(size.resources, at.field("resources"), faults);
    let group = read_group_size(size.group.unwrap_or_default(), at.field("group"), faults);
    let restart = each(
        size.restart,
        at.field("restart"),
        faults,
        |name, at, faults| read_name(name, MAX_NAME_LEN, at, faults),
    );
    Some(Size {
        resources: resources?,
        group: group?,
        restart: restart?.into_iter().collect(),
    })
}

/// Reads the limits of a group.
pub fn read_group_size(
    size: wire::GroupSize,
    at: At<'_>,
    faults: &mut Faults,
) -> Option<GroupSize> {
    let containers = each(size.containers, at.field("containers"), faults, read_one);
    let memory_limit = match size.memory_limit_bytes {
        Some(limit) => Some(read_bytes(limit, at.field("memory_limit_bytes"), faults)?),
        None => None,
    };
    Some(GroupSize {
        memory_limit,
        containers: containers?,
    })
}

/// Reads a list that has at most one item for each container.
fn each<W, T>(
    list: Vec<W>,
    at: At<'_>,
    faults: &mut Faults,
    read: impl Fn(W, At<'_>, &mut Faults) -> Option<T>,
) -> Option<Vec<T>> {
    if list.len() > MOST_CONTAINERS {
        faults.add(
            at,
            format_args!("must have at most {MOST_CONTAINERS} items"),
        );
        return None;
    }
    let all = list.into_iter().enumerate();
    let all: Vec<Option<T>> = all
        .map(|(index, one)| read(one, at.index(index), faults))
        .collect();
    all.into_iter().collect()
}

fn read_one(size: wire::ContainerSize, at: At<'_>, faults: &mut Faults) -> Option<ContainerSize> {
    let name = read_name(size.name, MAX_NAME_LEN, at.field("name"), faults);
    let cpu = read_cpu(size.cpu_milli, at.field("cpu_milli"), faults);
    let limit = read_cpu(size.cpu_limit_milli, at.field("cpu_limit_milli"), faults);
    let memory = read_bytes(size.memory_bytes, at.field("memory_bytes"), faults);
    let cores = read_count(size.cores, 0, LARGEST_CPU + 1, at.field("cores"), faults);
    let oom_score = read_count(size.oom_score, 0, 1000, at.field("oom_score"), faults);
    Some(ContainerSize {
        name: name?,
        cpu: cpu?,
        cpu_limit: Some(limit?).filter(|limit| !limit.is_zero()),
        memory: memory?,
        cores: cores?,
        oom_score: oom_score?,
    })
}

/// Writes a size.
#[must_use]
pub fn write_size(size: &Size) -> wire::Size {
    wire::Size {
        resources: Some(write_resources(&size.resources)),
        group: Some(write_group_size(&size.group)),
        restart: size.restart.iter().cloned().collect(),
    }
}

/// Writes the limits of a group.
#[must_use]
pub fn write_group_size(size: &GroupSize) -> wire::GroupSize {
    let one = |size: &ContainerSize| wire::ContainerSize {
        name: size.name.clone(),
        cpu_milli: size.cpu.0,
        cpu_limit_milli: size.cpu_limit.map_or(0, |limit| limit.0),
        memory_bytes: size.memory.0,
        cores: size.cores,
        oom_score: size.oom_score,
    };
    wire::GroupSize {
        memory_limit_bytes: size.memory_limit.map(|limit| limit.0),
        containers: size.containers.iter().map(one).collect(),
    }
}
