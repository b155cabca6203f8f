//! Plans a run's view of the machine: which of the PID, mount and IPC namespaces are its own.
//!
//! The shim's init process sets the namespaces up. Apart from `/dev`, `/proc` and `/tmp`, the
//! host's files stay visible, so a command that works on the host works in a task.

use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::Path;

use mete_proto::internal::v1::{ShimMount, ShimView};

use self::scratch::{SHM, TMP};
pub use self::settings::{Private, Settings, Setuid};
use super::Launch;
use super::edits::NodeEdit;
use super::spawn::can_create_namespaces;
use crate::cgroup::{Enforcement, EnforcementLevel};

pub(crate) mod pids;
pub(crate) mod scratch;
mod settings;
pub(crate) mod shared_memory;

/// What tasks of an agent see.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum View {
    /// What the [`Settings`] say, if this user may create namespaces.
    #[default]
    Own,
    /// What the agent sees.
    Host,
}

/// Reports whether tasks get their own namespaces on this host.
#[must_use]
pub fn enforcement(wanted: View) -> Enforcement {
    let (level, fact, fix) = match (wanted, can_create_namespaces()) {
        (View::Own, Ok(())) => {
            let fact = "tasks can have their own process list, /dev and /tmp";
            (EnforcementLevel::Enforced, fact.to_owned(), "")
        }
        (View::Own, Err(error)) => {
            let fact = format!("tasks see all processes, devices and /tmp: {error}");
            let fix = if error.raw_os_error() == Some(libc::ENOSYS) {
                "use a kernel with open_tree and move_mount, such as Linux 5.2 or later"
            } else {
                "run the agent as root; in a container it needs CAP_SYS_ADMIN"
            };
            (EnforcementLevel::AccountedOnly, fact, fix)
        }
        (View::Host, _) => {
            let fact = "tasks see all processes, devices and /tmp, as configured";
            (EnforcementLevel::AccountedOnly, fact.to_owned(), "")
        }
    };
    Enforcement {
        kind: "view",
        level,
        fact,
        fix: fix.to_owned(),
    }
}

/// Whether a launch needs its own `/dev` even if nothing else is private: to get what it was
/// granted, or to be kept from the GPUs of others.
pub(crate) fn has_devices(launch: &Launch) -> bool {
    let edits = &launch.edits;
    !(edits.nodes.is_empty()
        && edits.mounts.is_empty()
        && edits.gpus.is_empty()
        && launch.limits.pages.is_empty())
}

/// The mounts and device nodes for a launch's namespaces. Also creates its `/tmp` directory.
///
/// # Errors
/// `/tmp` cannot be made.
pub(crate) fn own(launch: &Launch, private: Private, tmp_output: bool) -> io::Result<ShimView> {
    let text = |path: &Path| path.to_string_lossy().into_owned();
    let in_tmp = launch
        .tmp
        .as_ref()
        .and_then(|_| scratch::plan(launch, TMP, private.tmp, tmp_output));
    let in_shm = scratch::plan(
        launch,
        SHM,
        private.shm || !Path::new(SHM).is_dir(),
        tmp_output,
    );
    // The other members could replace a mount point in a shared /dev/shm, so a group that needs some of the
    // node's entries gets the node's directory.
    let shared = launch.edits.shared_memory.as_ref().filter(|_| private.shm);
    let in_shm = in_shm.filter(|it| it.is_empty() || shared.is_none());
    let shared_shm = in_shm.as_ref().and(shared).map(|it| it.shm());
    let tmp = launch.tmp.as_deref().filter(|_| in_tmp.is_some());
    if let Some(tmp) = tmp {
        make_tmp(tmp)?;
    }
    let node = |node: &NodeEdit| ShimMount {
        host: text(&node.host),
        task: text(&node.task),
        read_only: false,
        no_follow: false,
    };
    let nodes = launch.edits.nodes.iter().map(node);
    // Bind mounts keep the host's permissions.
    let common = launch.edits.common.iter();
    let common = common
        .filter(|it| !launch.edits.has_node(&it.task))
        .map(node);
    let named = shared_shm
        .iter()
        .chain(&launch.edits.mounts)
        .map(|mount| ShimMount {
            host: text(&mount.host),
            task: text(&mount.task),
            read_only: mount.read_only,
            no_follow: false,
        });
    let visible = in_tmp
        .into_iter()
        .flatten()
        .chain(in_shm.unwrap_or_else(|| [SHM.into()].into()))
        .map(|path| ShimMount {
            host: text(&path),
            task: text(&path),
            read_only: false,
            no_follow: launch.secure && path != Path::new(SHM),
        });
    let own_pids = has_own_pids(private);
    Ok(ShimView {
        host_pids: !own_pids,
        host_ipc: !private.shm || shared.is_some(),
        shared_ipc: shared.map(|it| text(&it.ipc())).unwrap_or_default(),
        pid_offset: own_pids.then(|| pids::reserve(launch.pid_offset)),
        tmp: tmp.map(text).unwrap_or_default(),
        nodes: nodes.collect(),
        mounts: visible.chain(common).chain(named).collect(),
        uid: launch.user.as_ref().map_or(0, |user| user.uid),
        gid: launch.user.as_ref().map_or(0, |user| user.gid),
        pages: launch.limits.pages.clone(),
    })
}

fn has_own_pids(private: Private) -> bool {
    // Without this file, all runs would have the same pids.
    private.pids && Path::new(pids::LAST_PID).exists()
}

/// The namespaces of a run without devices, and none of its mounts.
pub(crate) fn blank(private: Private) -> Option<ShimView> {
    (private != Private::default()).then(|| ShimView {
        host_pids: !has_own_pids(private),
        host_ipc: !private.shm,
        ..ShimView::default()
    })
}

/// Explains why a launch cannot run without namespaces: a device path would have to be remapped.
pub(crate) fn missing(launch: &Launch) -> Option<String> {
    let nodes = launch
        .edits
        .nodes
        .iter()
        .map(|node| (&node.host, &node.task));
    let mounts = launch
        .edits
        .mounts
        .iter()
        // Vulkan's loader also finds the driver's files where the host has them.
        .filter(|it| {
            !(it.host.starts_with("/usr/share/vulkan") && it.task.starts_with("/etc/vulkan"))
        })
        .map(|mount| (&mount.host, &mount.task));
    let (host, task) = nodes.chain(mounts).find(|(host, task)| host != task)?;
    let (host, task) = (host.display(), task.display());
    Some(format!(
        "the task needs {host} mounted at {task}, but the agent cannot create mount namespaces; \
         run `mete agent check` to see why"
    ))
}

fn make_tmp(path: &Path) -> io::Result<()> {
    let named = |error: io::Error| {
        let text = format!("{}: {error}", path.display());
        io::Error::new(error.kind(), text)
    };
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path)
        .map_err(named)?;
    // Set separately, because the umask applies at creation.
    let world_writable = std::fs::Permissions::from_mode(0o1777);
    std::fs::set_permissions(path, world_writable).map_err(named)
}

/// Releases what was made for a run that is over.
pub(crate) fn clear(view: &ShimView) {
    if let Some(offset) = view.pid_offset {
        pids::release(offset);
    }
    // The shim has done this, unless it was killed.
    scratch::keep_tmp(view);
}
