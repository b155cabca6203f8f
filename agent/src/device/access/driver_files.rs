//! Finds the user-space half of NVIDIA's driver. It must match the kernel module, so images leave
//! it out and containers get the host's.
//!
//! Each library is mounted under its soname in the dynamic linker's default directories, so it is
//! found even where no hook can update the [linker cache](super::linker_cache).

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::device::MountEdit;

pub(super) const LIBCUDA: &str = "libcuda.so.1";

/// CUDA images have this directory in `LD_LIBRARY_PATH`, which JIT compilers search.
pub(crate) const CUDA_IMAGE_DIRECTORY: &str = "/usr/local/nvidia/lib64";

/// Mounted at the same path, if the host has them.
const OTHER_FILES: [&str; 11] = [
    "/usr/bin/nvidia-smi",
    "/usr/bin/nvidia-debugdump",
    "/usr/bin/nvidia-cuda-mps-control",
    "/usr/bin/nvidia-cuda-mps-server",
    "/run/nvidia-persistenced/socket",
    "/run/nvidia-fabricmanager/socket",
    "/etc/OpenCL/vendors/nvidia.icd",
    "/etc/vulkan/icd.d/nvidia_icd.json",
    "/usr/share/vulkan/icd.d/nvidia_icd.json",
    "/usr/share/glvnd/egl_vendor.d/10_nvidia.json",
    "/usr/share/nvidia/nvoptix.bin",
];

/// The mounts that give a container the driver, or `None` if the host lacks `libcuda`. Blocks.
pub(crate) fn mounts() -> Option<Vec<MountEdit>> {
    let libraries = host_libraries();
    let cuda = libraries.get(LIBCUDA)?.file_name()?.to_str()?;
    let version = cuda.strip_prefix("libcuda")?;
    let mut all: Vec<(PathBuf, PathBuf)> = Vec::new();
    for (name, file) in &libraries {
        if file.to_string_lossy().ends_with(version) || name.starts_with("libnvidia-nvvm") {
            all.extend(directories().map(|it| (file.clone(), Path::new(&it).join(name))));
        }
        if name.starts_with("libcuda.so") {
            let path = Path::new(CUDA_IMAGE_DIRECTORY).join(name);
            all.push((file.clone(), path));
        }
    }
    let others = OTHER_FILES.iter().filter(|it| Path::new(it).exists());
    all.extend(others.map(|path| (path.into(), path.into())));
    let mounts = all.into_iter().map(|(host, task)| MountEdit {
        host,
        task,
        read_only: true,
    });
    Some(mounts.collect())
}

/// Where Debian and Red Hat keep libraries.
pub(super) fn directories() -> [String; 2] {
    let multiarch = format!("/usr/lib/{}-linux-gnu", std::env::consts::ARCH);
    [multiarch, "/usr/lib64".to_owned()]
}

/// The driver version in a name such as `libcuda.so.550.54.15`.
pub(crate) fn version(library: &Path) -> Option<&str> {
    let version = library.file_name()?.to_str()?.strip_prefix("libcuda.so.");
    version.filter(|it| it.contains('.'))
}

/// NVIDIA's 64-bit libraries in the linker cache: the real file of each name.
fn host_libraries() -> BTreeMap<String, PathBuf> {
    let listed = ["/sbin/ldconfig", "ldconfig"]
        .iter()
        .find_map(|program| crate::tool::output(Command::new(program).arg("-p")).ok());
    let listed = listed.map(|it| it.stdout).unwrap_or_default();
    let parse = |line: &str| {
        let (name, rest) = line.trim().split_once(" (")?;
        let (abi, path) = rest.split_once(") => ")?;
        let is_nvidias = ["libcuda", "libnv", "_nvidia"]
            .iter()
            .any(|it| name.contains(it));
        let path = (is_nvidias && abi.contains("64")).then_some(path)?;
        Some((name.to_owned(), std::fs::canonicalize(path).ok()?))
    };
    // Reversed, so that the first entry of a name wins as it does for the linker.
    let text = String::from_utf8_lossy(&listed);
    text.lines().rev().filter_map(parse).collect()
}

/// Whether mounting `host` supplies the driver.
pub(crate) fn has_driver(host: &Path) -> bool {
    let below = ["", "lib", "lib64"];
    host.ends_with(LIBCUDA) || below.iter().any(|it| host.join(it).join(LIBCUDA).exists())
}

/// Mounts relocated libraries under their sonames too. A CDI spec leaves those links to a hook,
/// which does not run for a process.
pub(super) fn add_soname_mounts(mounts: &mut Vec<MountEdit>) {
    for mount in mounts.clone().iter().filter(|it| it.host != it.task) {
        let name = mount.host.file_name().and_then(|name| name.to_str());
        let Some((stem, _)) = name.and_then(|name| name.split_once(".so.")) else {
            continue;
        };
        for soname in (0..10).map(|major| format!("{stem}.so.{major}")) {
            if mount.host.with_file_name(&soname).is_symlink() {
                mounts.push(MountEdit {
                    task: mount.task.with_file_name(soname),
                    ..mount.clone()
                });
            }
        }
    }
}
