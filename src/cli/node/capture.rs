//! Hardware discovery without a cluster: captures this machine's `/sys` and `/proc` files in a tar
//! archive, and reads an inventory from such an archive or a directory.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use mete_agent::config::Config;
use mete_agent::discover::files::{Captured, Files};
use mete_agent::discover::pci::{PciDevice, PciKind};
use mete_agent::discover::{Roots, describe_hardware};
use mete_agent::host::offered;
use mete_cli::error::{CliError, Outcome};
use mete_cli::globals::Globals;
use mete_cli::output::{View, note, view};
use mete_model::{ClassPath, Code, CpuSet, Device, DeviceId, Inventory};

use crate::cli::support::atomic_file::Target;

/// Size limit per file. The kernel's hardware files are only a few bytes long.
const MAX_FILE_BYTES: u64 = 1 << 20;

/// Limit on files per archive. The largest machines have tens of thousands.
const MAX_FILES: usize = 1_000_000;

view! {
    struct NodeCapturedView as "NodeCaptured" { name: String, files: usize, bytes: usize }
}

/// Writes what an agent reads of this machine's hardware.
///
/// # Errors
/// `FILE`, also for a machine that cannot be described; `ALREADY_EXISTS`.
pub fn capture(file: &Path, force: bool, globals: &Globals) -> Outcome {
    let target = Target::new(file, force, "mete node capture")?;
    let files = Files::below(&Roots::default()).remembering();
    describe_hardware(&files).map_err(|error| CliError::new(Code::File, error.to_string()))?;
    let files = files.into_seen();
    let bytes = archive(&files).map_err(|error| CliError::file("write", file, &error))?;
    let mut out = target.begin()?;
    out.write(&bytes)?;
    out.finish()?;
    let name = target.name();
    let text = format!("{name} holds {} files from /sys and /proc", files.len());
    if target.is_stdout() {
        note(&text);
        return Ok(());
    }
    let text = format!("{text}   mete node topo --sysroot {name}");
    NodeCapturedView::new(name, files.len(), bytes.len()).print(&globals.style(), None, &text)
}

fn archive(files: &Captured) -> io::Result<Vec<u8>> {
    let mut archive = tar::Builder::new(Vec::new());
    for (name, text) in files {
        // No timestamp or owner, so that captures are reproducible.
        let mut header = tar::Header::new_gnu();
        header.set_mode(0o644);
        header.set_size(u64::try_from(text.len()).map_err(io::Error::other)?);
        archive.append_data(&mut header, name, text.as_bytes())?;
    }
    archive.into_inner()
}

/// Reads an archive. Path components before `sys` or `proc` are dropped, so archives from other
/// tools work too.
fn unpack(archive: impl Read) -> io::Result<Captured> {
    let mut files = Captured::new();
    for entry in tar::Archive::new(archive).entries()? {
        // The library's error would quote raw bytes from the file.
        let entry = entry.map_err(|_bytes| io::Error::other("not a complete tar archive"))?;
        if !entry.header().entry_type().is_file() || entry.size() > MAX_FILE_BYTES {
            continue;
        }
        let path = entry.path()?.to_string_lossy().into_owned();
        let words: Vec<&str> = path.split('/').collect();
        let root = words
            .iter()
            .position(|word| matches!(*word, "sys" | "proc"));
        let Some(name) = root.and_then(|at| words.get(at..)) else {
            continue;
        };
        let name = name.join("/");
        let mut bytes = Vec::new();
        entry.take(MAX_FILE_BYTES).read_to_end(&mut bytes)?;
        if files.len() >= MAX_FILES {
            return Err(io::Error::other("the archive has too many files"));
        }
        files.insert(name, String::from_utf8_lossy(&bytes).into_owned());
    }
    Ok(files)
}

/// The inventory that an agent would offer on the machine with these files. Accelerators get the
/// class `gpu` and network interfaces `nic`.
///
/// # Errors
/// `FILE` if the files describe no machine, `USAGE` if the CPUs cannot be reserved.
pub fn read(sysroot: &Path, reserved: Option<&CpuSet>) -> Outcome<Inventory> {
    let files = if sysroot.is_file() {
        let unpacked = File::open(sysroot).and_then(unpack);
        Files::captured(unpacked.map_err(|error| CliError::file("read", sysroot, &error))?)
    } else {
        Files::below(&Roots {
            sysfs: sysroot.join("sys"),
            procfs: sysroot.join("proc"),
        })
    };
    let machine = describe_hardware(&files).map_err(|error| {
        CliError::new(Code::File, error.to_string()).next(
            "mete node capture FILE.tar",
            "run this on the machine to capture it",
        )
    })?;
    let dial = mete_client::dialer();
    let mut config = Config::new(Vec::new(), dial, sysroot.to_owned());
    config.reserved_cpus = reserved.map(|cpus| cpus.iter().collect());
    config.devices = machine.pci.iter().filter_map(device).collect();
    offered(&config, &machine).map_err(|error| CliError::new(Code::Usage, error.to_string()))
}

fn device(found: &PciDevice) -> Option<Device> {
    let class = match found.kind {
        PciKind::Accelerator => "gpu",
        PciKind::Network => "nic",
    };
    Some(Device {
        id: DeviceId::new(&found.address).ok()?,
        class: ClassPath::new(class).ok()?,
        attributes: std::collections::BTreeMap::new(),
        healthy: true,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unpack_strips_path_prefix() {
        let put = |name: &str| {
            let files = [(name.to_owned(), "0-1\n".to_owned())]
                .into_iter()
                .collect();
            unpack(archive(&files).expect("an archive").as_slice()).expect("readable")
        };
        let name = "sys/devices/system/cpu/online";
        for before in ["", "./", "n7/"] {
            let files = put(&format!("{before}{name}"));
            assert_eq!(
                files.get(name).map(String::as_str),
                Some("0-1\n"),
                "{before}"
            );
        }
        assert!(put("etc/passwd").is_empty());
        assert!(unpack(&b"no archive at all, though it is long enough"[..]).is_err());
    }
}
