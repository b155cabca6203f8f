//! A throwaway Kubernetes cluster on this machine, for `mete bench kubernetes`, `mete demo
//! --kubernetes` and the end-to-end tests. It runs the real binaries as child processes, with a
//! private CA and a private containerd, and removes everything afterwards.

mod certificates;
pub mod containers;
pub mod control;
pub mod kubelet;
pub mod process;
pub mod programs;

use std::net::{IpAddr, Ipv4Addr, TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

use mete_cli::error::{CliError, Outcome};
use mete_model::Code;
use uuid::Uuid;

/// A temporary directory that is removed on drop.
#[derive(Debug)]
pub struct ScratchDir(PathBuf);

impl ScratchDir {
    /// Creates the directory.
    ///
    /// # Errors
    /// It cannot be created.
    pub fn make() -> Outcome<Self> {
        let name = format!("mete-plane-{}", Uuid::new_v4().simple());
        let path = std::env::temp_dir().join(name);
        let path = std::path::absolute(&path).unwrap_or(path);
        make(&path).map(|()| Self(path))
    }

    /// The directory's path.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for ScratchDir {
    fn drop(&mut self) {
        // Leftovers in a temporary directory are harmless.
        let _ignored = mete_agent::removal::remove_all(&self.0);
    }
}

/// A free loopback port for a program that binds it later. It is below the kernel's ephemeral
/// range, so no outgoing connection takes it in between, and this process gets each port once.
///
/// # Errors
/// No port is free.
pub fn free_port() -> Outcome<u16> {
    const FIRST: u32 = 30_000;
    const COUNT: u32 = 2_000;
    static TRIED: AtomicU32 = AtomicU32::new(0);
    let start = std::process::id().wrapping_mul(37) % COUNT;
    (0..COUNT)
        .map(|_| FIRST + (start + TRIED.fetch_add(1, Ordering::Relaxed)) % COUNT)
        .filter_map(|port| u16::try_from(port).ok())
        .find(|port| TcpListener::bind((Ipv4Addr::LOCALHOST, *port)).is_ok())
        .ok_or_else(|| CliError::new(Code::File, "no loopback port is free from 30000 to 31999"))
}

/// A non-loopback address of this machine, since the API server refuses to proxy to loopback.
#[must_use]
pub fn own_address() -> IpAddr {
    let local = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).and_then(|socket| {
        // Nothing is sent.
        socket.connect((Ipv4Addr::new(10, 255, 255, 255), 9))?;
        socket.local_addr()
    });
    local.map_or(Ipv4Addr::LOCALHOST.into(), |address| address.ip())
}

/// Unmounts everything at or below `directory`.
fn unmount_below(directory: &Path) {
    let mounts = std::fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    let points = mounts.lines().filter_map(|line| line.split(' ').nth(1));
    for point in points.filter(|point| Path::new(point).starts_with(directory)) {
        let _busy = Command::new("umount").args(["-l", point]).output();
    }
}

fn write(path: &Path, text: &str) -> Outcome {
    std::fs::write(path, text).map_err(|error| CliError::file("write", path, &error))
}

fn make(directory: &Path) -> Outcome {
    let made = std::fs::create_dir_all(directory);
    made.map_err(|error| CliError::file("make", directory, &error))
}
