//! Builds a job's container group from its options and a job file's further containers.

use std::collections::BTreeMap;

use clap::ValueEnum;
use mete_proto::batch::v1::JobSpec;
use mete_proto::convert::write_group;
use mete_proto::types::v1::{Container, ContainerGroup, GroupNetwork, Mount, PullImage, Restart};
use mete_sdk::model::{self, Bytes, Code};
use schemars::JsonSchema;
use serde::Deserialize;

use super::flags::JobFlags;
use super::{Outcome, SubmitError, values};

/// The name of the job's main container.
const MAIN_CONTAINER: &str = "main";

/// An init container (`[[run.init]]`) or sidecar (`[[run.beside]]`) in a job file.
#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub(super) struct ExtraContainer {
    /// Name for `mete logs --container`; by default `init-N` or `beside-N`, counted from 1
    name: Option<String>,
    /// Container image
    image: String,
    /// When to pull the image; by default only if the node does not have it
    pull: Pull,
    /// Replaces the image's entry point
    entrypoint: Vec<String>,
    /// Arguments that are appended to the entry point
    command: Vec<String>,
    /// Environment variables
    env: BTreeMap<String, String>,
    /// Working directory; by default the image's
    chdir: String,
    /// User to run as; by default the image's
    user: String,
    /// Memory, out of the element's memory, such as `64MiB`
    #[schemars(with = "String")]
    memory: Option<Size>,
    /// Exclusive CPUs, out of the element's exclusive CPUs
    cores: u32,
    /// Directories of the node to mount in the container, such as `/data` or `/srv/out:/out:ro`
    #[schemars(with = "Vec<String>")]
    mounts: Vec<MountText>,
    /// When to restart a sidecar that exits; by default never
    restart: RestartWhen,
}

/// When an image is pulled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, Deserialize, JsonSchema, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Pull {
    /// When the node does not have it.
    #[default]
    Missing,
    /// Before every start.
    Always,
    /// Not at all.
    Never,
}

#[derive(Clone, Copy, Debug, Default, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
enum RestartWhen {
    #[default]
    Never,
    OnFailure,
    Always,
}

/// The network of all containers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Network {
    /// The node's.
    Host,
    /// With an address of its own.
    Own,
}

#[derive(Debug, Deserialize)]
#[serde(try_from = "String")]
struct Size(Bytes);

impl TryFrom<String> for Size {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        values::bytes(&text).map(Self)
    }
}

pub(super) fn shm_size(text: &str) -> Result<Bytes, String> {
    match values::bytes(text)? {
        Bytes(0) => Err("must be greater than zero, such as 8GiB".to_owned()),
        size => Ok(size),
    }
}

/// Mounts a memory volume at `/dev/shm` in all containers. A job has no other volumes.
fn set_shm_size(group: &mut ContainerGroup, size: Bytes) {
    let sized = model::ContainerGroup::single(model::Container::default()).with_shm_size(size);
    let sized = write_group(&sized);
    for container in group.init.iter_mut().chain(&mut group.containers) {
        container.mounts.retain(|mount| mount.volume.is_empty());
        container
            .mounts
            .extend(sized.containers.iter().flat_map(|it| it.mounts.clone()));
    }
    group.volumes = sized.volumes;
}

/// Rejects a size for `/dev/shm` that would have no effect.
pub(super) fn check_shm_size(group: &ContainerGroup) -> Outcome {
    let mut mounts = group
        .init
        .iter()
        .chain(&group.containers)
        .flat_map(|it| &it.mounts);
    let why = if group.volumes.is_empty() {
        return Ok(());
    } else if group
        .containers
        .first()
        .is_some_and(|it| it.image.is_empty())
    {
        "needs an image; a process can use its --memory for /dev/shm without it"
    } else if mounts.any(|it| it.volume.is_empty() && it.target.trim_end_matches('/') == "/dev/shm")
    {
        "cannot be combined with a mount at /dev/shm"
    } else {
        return Ok(());
    };
    Err(SubmitError::new(
        Code::Usage,
        format!("--shm-size (run.shm_size) {why}"),
    ))
}

/// Refuses the flags that mean nothing without an image.
pub(super) fn require_image(flags: &JobFlags, spec: &JobSpec) -> Outcome {
    let main = spec
        .containers
        .as_ref()
        .and_then(|it| it.containers.first());
    let needs_image =
        flags.pull.is_some() || flags.network.is_some() || !flags.entrypoint.is_empty();
    if needs_image && main.is_none_or(|it| it.image.is_empty()) {
        return Err(SubmitError::new(
            Code::Usage,
            "--pull, --entrypoint and --network need an --image",
        ));
    }
    Ok(())
}

/// A mount in the syntax of `--mount`.
#[derive(Clone, Debug, Deserialize)]
#[serde(try_from = "String")]
struct MountText(Mount);

impl TryFrom<String> for MountText {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        values::mount(&text).map(Self)
    }
}

/// A group with these containers, and a main container that [`apply`] fills in. The batch framework
/// adds the job's command at launch.
pub(super) fn group(init: Vec<ExtraContainer>, sidecars: Vec<ExtraContainer>) -> ContainerGroup {
    let main = Container {
        name: MAIN_CONTAINER.to_owned(),
        ..Container::default()
    };
    let named = |prefix: &'static str| {
        move |(at, extra): (usize, ExtraContainer)| extra.container(format!("{prefix}-{}", at + 1))
    };
    let sidecars = sidecars.into_iter().enumerate().map(named("beside"));
    ContainerGroup {
        init: init.into_iter().enumerate().map(named("init")).collect(),
        containers: std::iter::once(main).chain(sidecars).collect(),
        ..ContainerGroup::default()
    }
}

/// Applies the container options, and keeps the settings that they do not name. Mounts are added.
pub(super) fn apply(flags: &JobFlags, spec: &mut JobSpec) {
    let empty = group(Vec::new(), Vec::new());
    let mut group = spec.containers.take().unwrap_or_else(|| empty.clone());
    if let Some(main) = group.containers.first_mut() {
        if let Some(image) = &flags.image {
            main.image.clone_from(image);
        }
        if let Some(pull) = flags.pull {
            main.pull = write_pull(pull).into();
        }
        if !flags.entrypoint.is_empty() {
            main.command.clone_from(&flags.entrypoint);
        }
        main.mounts.extend(flags.mounts.clone());
    }
    match flags.network {
        Some(Network::Host) => group.network = GroupNetwork::Unspecified.into(),
        Some(Network::Own) => group.network = GroupNetwork::Own.into(),
        None => {}
    }
    if let Some(size) = flags.shm_size {
        set_shm_size(&mut group, size);
    }
    spec.containers = (group != empty).then_some(group);
}

fn write_pull(pull: Pull) -> PullImage {
    match pull {
        Pull::Missing => PullImage::Unspecified,
        Pull::Always => PullImage::Always,
        Pull::Never => PullImage::Never,
    }
}

impl ExtraContainer {
    fn container(self, default_name: String) -> Container {
        let restart = match self.restart {
            RestartWhen::Never => Restart::Unspecified,
            RestartWhen::OnFailure => Restart::OnFailure,
            RestartWhen::Always => Restart::Always,
        };
        Container {
            name: self.name.unwrap_or(default_name),
            image: self.image,
            pull: write_pull(self.pull).into(),
            command: self.entrypoint,
            arguments: self.command,
            environment: self.env,
            working_directory: self.chdir,
            user: self.user,
            memory_bytes: self.memory.map_or(0, |Size(bytes)| bytes.0),
            cores: self.cores,
            mounts: self.mounts.into_iter().map(|mount| mount.0).collect(),
            restart: restart.into(),
            ..Container::default()
        }
    }
}
