//! Converts volumes and mounts.

use mete_model::Bytes;
use mete_model::container::{HostKind, Mount, Propagation, Source, Volume};

use super::unset;
use crate::convert::faults::{At, Faults};
use crate::convert::quantity::read_amount;
use crate::types::v1 as wire;
use crate::types::v1::volume::Source as WireSource;

pub(super) fn read_volume(volume: wire::Volume, at: At<'_>, faults: &mut Faults) -> Option<Volume> {
    let source = match volume.source {
        Some(WireSource::Empty(empty)) => {
            let size = read_amount(empty.size_bytes, at.field("empty.size_bytes"), faults);
            let page = read_amount(empty.page_bytes, at.field("empty.page_bytes"), faults);
            Source::Empty {
                memory: empty.memory,
                size: Bytes(size?),
                page: Bytes(page?),
            }
        }
        Some(WireSource::Host(host)) => {
            let Some(kind) = HostKind::named(&host.kind) else {
                let words = HostKind::ALL.map(HostKind::word).join(", ");
                let rule = format_args!("must be empty or one of{}", words.trim_start_matches(','));
                faults.add(at.field("host.kind"), rule);
                return None;
            };
            let path = host.path;
            Source::Host { path, kind }
        }
        Some(WireSource::Supplied(_)) => Source::Supplied,
        None => {
            faults.add(at.field("source"), "must be given");
            return None;
        }
    };
    Some(Volume {
        name: volume.name,
        source,
    })
}

pub(super) fn write_volume(volume: &Volume) -> wire::Volume {
    let source = match &volume.source {
        Source::Empty { memory, size, page } => WireSource::Empty(wire::EmptyVolume {
            memory: *memory,
            size_bytes: size.0,
            page_bytes: page.0,
        }),
        Source::Host { path, kind } => WireSource::Host(wire::HostVolume {
            path: path.clone(),
            kind: kind.word().to_owned(),
        }),
        Source::Supplied => WireSource::Supplied(wire::SuppliedVolume {}),
    };
    wire::Volume {
        name: volume.name.clone(),
        source: Some(source),
    }
}

pub(super) fn read_mount(mount: wire::Mount, at: At<'_>, faults: &mut Faults) -> Option<Mount> {
    let propagation = match mount.propagation() {
        wire::Propagation::FromNode => Some(Propagation::FromNode),
        wire::Propagation::BothWays => Some(Propagation::BothWays),
        wire::Propagation::Unspecified => unset(
            mount.propagation,
            Propagation::None,
            at.field("propagation"),
            faults,
        ),
    };
    Some(Mount {
        source: mount.source,
        target: mount.target,
        read_only: mount.read_only,
        volume: mount.volume,
        path: mount.path,
        propagation: propagation?,
    })
}

pub(super) fn write_mount(mount: &Mount) -> wire::Mount {
    let propagation = match mount.propagation {
        Propagation::None => wire::Propagation::Unspecified,
        Propagation::FromNode => wire::Propagation::FromNode,
        Propagation::BothWays => wire::Propagation::BothWays,
    };
    wire::Mount {
        source: mount.source.clone(),
        target: mount.target.clone(),
        read_only: mount.read_only,
        volume: mount.volume.clone(),
        path: mount.path.clone(),
        propagation: propagation.into(),
    }
}
