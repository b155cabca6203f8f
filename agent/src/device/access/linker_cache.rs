//! The OCI hook that puts the driver in a container's linker cache where NVIDIA's toolkit is not
//! installed. Triton and others find `libcuda` only through `ldconfig -p`.
//!
//! The hook starts as root among the host's files, and the image is untrusted. So it runs nothing
//! from the image, and reads it only from inside a root that has no way out.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, StatVfsMountFlags, statvfs};
use rustix::mount::{
    MountFlags, MountPropagationFlags, UnmountFlags, mount_change, mount_remount, unmount,
};
use rustix::thread::{CapabilitySet, CapabilitySets, UnshareFlags};
use serde_json::Value;

use super::{cuda_compat, driver_files};
use crate::cgroup::mounted_below;
use crate::device::cdi::Hook;

/// The helper's argument, which the host's driver version follows.
pub(crate) const FLAG: &str = "--linker-cache=";

/// Ubuntu's `ldconfig` is a script around the first.
const LDCONFIG: [&str; 3] = [
    "/sbin/ldconfig.real",
    "/sbin/ldconfig",
    "/usr/sbin/ldconfig",
];

const TIMEOUT_SECONDS: u32 = 120;

/// The hook for a host with this driver version. `helper` starts the agent's helper processes.
pub(crate) fn hook(helper: &(PathBuf, Vec<std::ffi::OsString>), version: &str) -> Hook {
    // The runtime cannot follow /proc/self/exe. After an upgrade, the new program has the old path.
    let program = fs::read_link(&helper.0)
        .ok()
        .filter(|_| helper.0.starts_with("/proc"));
    let program = program.as_ref().unwrap_or(&helper.0).to_string_lossy();
    let leading = helper.1.iter().map(|it| it.to_string_lossy().into_owned());
    let arguments = ["mete".to_owned()].into_iter().chain(leading);
    Hook {
        hook_name: "createContainer".to_owned(),
        path: program.trim_end_matches(" (deleted)").into(),
        args: arguments.chain([format!("{FLAG}{version}")]).collect(),
        env: Vec::new(),
        timeout: Some(TIMEOUT_SECONDS),
    }
}

/// Rebuilds the cache of the container whose state is on stdin. Returns only if it fails.
pub(crate) fn update(driver_version: &str) -> io::Error {
    let prepare = || {
        let ldconfig = LDCONFIG.iter().find_map(|it| File::open(it).ok());
        let ldconfig = ldconfig.ok_or_else(|| io::Error::other("the node has no ldconfig"))?;
        enter(&container_root()?)?;
        configure(driver_version)?;
        Ok(ldconfig)
    };
    prepare().map_or_else(|error| error, |ldconfig| execute(&ldconfig))
}

fn container_root() -> io::Result<PathBuf> {
    let path = |json: Value, pointer| {
        let text = json.pointer(pointer).and_then(Value::as_str);
        let missing = || io::Error::other(format!("the runtime did not pass {pointer}"));
        text.map(PathBuf::from).ok_or_else(missing)
    };
    let bundle = path(serde_json::from_reader(io::stdin())?, "/bundle")?;
    let spec = serde_json::from_slice(&fs::read(bundle.join("config.json"))?)?;
    bundle.join(path(spec, "/root/path")?).canonicalize()
}

/// Confines this process to the container's own files and its read-only libraries.
fn enter(root: &Path) -> io::Result<()> {
    #[expect(unsafe_code, reason = "rustix has deprecated its safe unshare")]
    // SAFETY: only unsharing the descriptor table is unsafe.
    unsafe { rustix::thread::unshare_unsafe(UnshareFlags::NEWNS) }?;
    mount_change(
        "/",
        MountPropagationFlags::PRIVATE | MountPropagationFlags::REC,
    )?;
    // A link in the image could lead into /proc, /dev or a volume. The outermost mount goes first,
    // so that no path crosses a volume, which others may be changing.
    let is_foreign = |it: &PathBuf| it != root;
    loop {
        let mut mounts = Vec::from_iter(mounted_below(root)?.into_iter().filter(is_foreign));
        mounts.sort_by_key(|it| it.components().count());
        let Some(outermost) = mounts.iter().find(|it| !is_library(it)) else {
            break;
        };
        unmount(outermost, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW)?;
    }
    let inert = MountFlags::NODEV | MountFlags::NOEXEC | MountFlags::NOSUID;
    mount_remount(root, MountFlags::BIND | inert, "")?;
    std::os::unix::fs::chroot(root)?;
    std::env::set_current_dir("/")?;
    // With no_new_privs, an exec does not give root its other capabilities back.
    rustix::thread::set_no_new_privs(true)?;
    let kept = CapabilitySets {
        effective: CapabilitySet::DAC_OVERRIDE,
        permitted: CapabilitySet::DAC_OVERRIDE,
        inheritable: CapabilitySet::empty(),
    };
    Ok(rustix::thread::set_capabilities(None, kept)?)
}

fn is_library(mount: &Path) -> bool {
    let name = mount.file_name().unwrap_or_default();
    name.as_encoded_bytes().starts_with(b"lib")
        && mount.is_file()
        && statvfs(mount).is_ok_and(|it| it.f_flag.contains(StatVfsMountFlags::RDONLY))
}

/// Adds to the image's configuration, so that a later `ldconfig` in the container keeps the result.
fn configure(driver_version: &str) -> io::Result<()> {
    rustix::process::umask(Mode::WGRP | Mode::WOTH);
    let create = |path: &str, text: &str| match File::create_new(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        file => writeln!(file?, "{text}"),
    };
    fs::create_dir_all("/etc/ld.so.conf.d")?;
    create("/etc/ld.so.conf", "include /etc/ld.so.conf.d/*.conf")?;
    // The host's ldconfig knows only the default directories of its own distribution.
    let directories = driver_files::directories();
    create("/etc/ld.so.conf.d/zz-mete.conf", &directories.join("\n"))?;
    let [mut winner, _] = directories;
    // The first directory that has a library wins.
    if cuda_compat::is_usable(cuda_compat::DIRECTORY.as_ref(), driver_version) {
        cuda_compat::DIRECTORY.clone_into(&mut winner);
        create("/etc/ld.so.conf.d/00-compat-mete.conf", &winner)?;
    }
    link_libcuda(&Path::new(&winner).join(driver_files::LIBCUDA));
    Ok(())
}

/// Links `libcuda` where CUDA images look first. A mount there would hide the compat library.
fn link_libcuda(library: &Path) {
    let directory = Path::new(driver_files::CUDA_IMAGE_DIRECTORY);
    // An image that has something else at this path does not rely on it.
    let _other_use = fs::create_dir_all(directory);
    for name in [driver_files::LIBCUDA, "libcuda.so"] {
        let _other_use = std::os::unix::fs::symlink(library, directory.join(name));
    }
}

/// Becomes the host's `ldconfig`, which is linked statically.
#[expect(unsafe_code, reason = "std cannot execute a descriptor")]
fn execute(ldconfig: &File) -> io::Error {
    let end = std::ptr::null();
    let arguments = [c"ldconfig".as_ptr(), c"--ignore-aux-cache".as_ptr(), end];
    // SAFETY: both arrays end with a null pointer, and their strings are static.
    unsafe { libc::fexecve(ldconfig.as_raw_fd(), arguments.as_ptr(), [end].as_ptr()) };
    io::Error::last_os_error()
}
