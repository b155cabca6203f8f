//! Translates a pod's volumes and mounts. The agent creates emptyDir and hostPath volumes; the
//! framework sends the files of the others.

use k8s_openapi::api::core::v1::{
    Container, EmptyDirVolumeSource, PodSpec, ProjectedVolumeSource, Volume as PodVolume,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use mete_sdk::model::Bytes;
use mete_sdk::model::container::{HostKind, Mount, Propagation, Source, Volume, is_inside};

use super::quantity::whole;
use super::resources::{AmountKind, of_pod};
use super::task::Obstacles;
use super::{Obstacle, algorithm_of};

/// The prefixes of a huge page resource and of its emptyDir medium.
const PAGES: [&str; 2] = ["hugepages-", "HugePages-"];

pub(super) fn volumes(spec: &PodSpec, obstacles: &mut Obstacles) -> Vec<Volume> {
    let all = spec.volumes.iter().flatten().enumerate();
    all.filter_map(|(index, volume)| {
        let at = format!("spec.volumes[{index}]");
        match source(spec, volume) {
            Ok(source) => Some(Volume {
                name: volume.name.clone(),
                source,
            }),
            Err((field, why)) => {
                obstacles.push(Obstacle::new(format!("{at}.{field}"), why));
                None
            }
        }
    })
    .collect()
}

type Refused = (&'static str, String);

fn source(spec: &PodSpec, volume: &PodVolume) -> Result<Source, Refused> {
    let is_supplied =
        volume.config_map.is_some() || volume.secret.is_some() || volume.downward_api.is_some();
    if let Some(projected) = &volume.projected {
        check_projected(projected)?;
        Ok(Source::Supplied)
    } else if is_supplied {
        Ok(Source::Supplied)
    } else if let Some(empty) = &volume.empty_dir {
        empty_source(spec, empty)
    } else if let Some(host) = &volume.host_path {
        let name = host.type_.as_deref().unwrap_or_default();
        let kind = HostKind::named(name);
        let none = || ("hostPath.type", format!("unknown type {name:?}"));
        Ok(Source::Host {
            path: host.path.clone(),
            kind: kind.ok_or_else(none)?,
        })
    } else {
        let (field, why) = unsupported_source(volume);
        Err((field, why.to_owned()))
    }
}

/// The field of an unsupported volume, and the advice for it.
fn unsupported_source(volume: &PodVolume) -> (&'static str, &'static str) {
    let drivers = "CSI and persistent volumes are not supported";
    let removed = "in-tree volume plugins are not supported";
    let mount = "not supported; mount it on the nodes and use hostPath";
    let images = "image volumes are not supported";
    let clone = "not supported; clone the repository in an init container";
    let has_claim = volume.persistent_volume_claim.is_some();
    let all = [
        (has_claim, "persistentVolumeClaim", drivers),
        (volume.ephemeral.is_some(), "ephemeral", drivers),
        (volume.csi.is_some(), "csi", drivers),
        (volume.nfs.is_some(), "nfs", mount),
        (volume.iscsi.is_some(), "iscsi", mount),
        (volume.fc.is_some(), "fc", mount),
        (volume.image.is_some(), "image", images),
        (volume.git_repo.is_some(), "gitRepo", clone),
    ];
    let found = all.into_iter().find(|(is_set, ..)| *is_set);
    found.map_or(("source", removed), |(_, field, why)| (field, why))
}

fn check_projected(projected: &ProjectedVolumeSource) -> Result<(), Refused> {
    for source in projected.sources.iter().flatten() {
        if let Some(projection) = &source.pod_certificate {
            let field = "projected.sources.podCertificate.keyType";
            algorithm_of(&projection.key_type).map_err(|why| (field, why))?;
        }
    }
    Ok(())
}

fn empty_source(spec: &PodSpec, empty: &EmptyDirVolumeSource) -> Result<Source, Refused> {
    let size = empty.size_limit.as_ref().and_then(whole).unwrap_or(0);
    let (memory, page) = match empty.medium.as_deref() {
        None | Some("") => (false, 0),
        Some("Memory") => (true, 0),
        Some("HugePages") => {
            // Use the only page size that the pod requests.
            let requests = of_pod(spec, AmountKind::Requests);
            let mut sizes = requests
                .keys()
                .filter_map(|name| name.strip_prefix(PAGES[0]));
            let size = sizes.next().and_then(page_size);
            (true, size.ok_or_else(no_pages)?)
        }
        Some(other) => {
            let size = other.strip_prefix(PAGES[1]).and_then(page_size);
            (true, size.ok_or_else(no_pages)?)
        }
    };
    Ok(Source::Empty {
        memory,
        size: Bytes(size),
        page: Bytes(page),
    })
}

fn page_size(text: &str) -> Option<u64> {
    whole(&Quantity(text.to_owned()))
}

fn no_pages() -> Refused {
    let why = "must be Memory, HugePages-SIZE, or HugePages in a pod that requests huge pages";
    ("emptyDir.medium", why.to_owned())
}

pub(super) fn mounts(at: &str, container: &Container, obstacles: &mut Obstacles) -> Vec<Mount> {
    let mut mounts = Vec::new();
    for (index, mount) in container.volume_mounts.iter().flatten().enumerate() {
        if mount.recursive_read_only.as_deref() == Some("Enabled") {
            let field = format!("{at}.volumeMounts[{index}].recursiveReadOnly");
            let why = "Enabled is not supported; IfPossible leaves submounts writable";
            obstacles.push(Obstacle::new(field, why));
        }
        let path = mount.sub_path.clone().unwrap_or_default();
        if !is_inside(&path) {
            let field = format!("{at}.volumeMounts[{index}].subPath");
            obstacles.push(Obstacle::new(
                field,
                "must be a relative path inside its volume",
            ));
            continue;
        }
        mounts.push(Mount {
            source: String::new(),
            target: match mount.mount_path.starts_with('/') {
                true => mount.mount_path.clone(),
                false => format!("/{}", mount.mount_path),
            },
            read_only: mount.read_only == Some(true),
            volume: mount.name.clone(),
            path,
            propagation: match mount.mount_propagation.as_deref() {
                Some("HostToContainer") => Propagation::FromNode,
                Some("Bidirectional") => Propagation::BothWays,
                Some(_) | None => Propagation::None,
            },
        });
    }
    mounts
}
