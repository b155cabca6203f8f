//! System packages, by their Debian names.

use anyhow::Result;

use crate::process::{command, is_installed, is_root, run};
use crate::tally::Tally;

/// A program or file, and the package that provides it.
type Package = (&'static str, &'static str);

const GATE: &[Package] = &[
    ("busybox", "busybox-static"),
    ("chromium", "chromium"),
    ("containerd", "containerd"),
    ("/usr/lib/cni/ptp", "containernetworking-plugins"),
    ("curl", "curl"),
    ("git", "git"),
    ("ip", "iproute2"),
    ("iptables", "iptables"),
    ("jq", "jq"),
    ("/usr/share/doc/libnss-systemd/copyright", "libnss-systemd"),
    ("mpicc.openmpi", "libopenmpi-dev"),
    ("mpirun.openmpi", "openmpi-bin"),
    ("npm", "npm"),
    ("/usr/sbin/pgbouncer", "pgbouncer"),
    ("/usr/share/doc/postgresql/copyright", "postgresql"),
    ("python3", "python3-venv"),
    ("runc", "runc"),
    ("shellcheck", "shellcheck"),
];

const LONG: &[Package] = &[
    ("cpio", "cpio"),
    ("dig", "bind9-dnsutils"),
    ("dnsmasq", "dnsmasq-base"),
    ("/etc/profile.d/lmod.sh", "lmod"),
    ("mariadb", "mariadb-client-core"),
    ("mariadbd", "mariadb-server-core"),
    ("mkfs.ext4", "e2fsprogs"),
    ("mvn", "maven"),
    ("mpicc.mpich", "libmpich-dev"),
    ("mpirun.mpich", "mpich"),
    ("/usr/include/slurm/pmi2.h", "libpmi2-0-dev"),
    ("munged", "munge"),
    ("nc.openbsd", "netcat-openbsd"),
    ("nft", "nftables"),
    ("openssl", "openssl"),
    ("patchelf", "patchelf"),
    ("pgrep", "procps"),
    ("prodigal", "prodigal"),
    ("prometheus", "prometheus"),
    ("qemu-aarch64-static", "qemu-user-static"),
    ("qemu-system-aarch64", "qemu-system-arm"),
    ("qemu-system-x86_64", "qemu-system-x86"),
    ("rpmbuild", "rpm"),
    ("rsync", "rsync"),
    ("sbatch", "slurm-client"),
    ("slurmctld", "slurmctld"),
    ("slurmd", "slurmd"),
    ("slurmdbd", "slurmdbd"),
    ("sqlite3", "sqlite3"),
    ("/usr/sbin/sshd", "openssh-server"),
    ("strace", "strace"),
    ("/lib/systemd/systemd", "systemd"),
    ("xauth", "xauth"),
    ("Xvfb", "xvfb"),
    ("xwd", "x11-apps"),
];

pub(crate) fn install(long: bool) -> Tally {
    let missing = || -> Vec<&str> {
        let wanted = GATE.iter().chain(LONG.iter().filter(|_| long));
        let missing = wanted.filter(|(program, _)| !is_installed(program));
        missing.map(|(_, package)| *package).collect()
    };
    let before = missing();
    if !before.is_empty()
        && is_root()
        && is_installed("apt-get")
        && let Err(error) = apt_install(&before)
    {
        println!("{error:#}");
    }
    match missing().join(" ") {
        none if none.is_empty() => Tally::passed(),
        names => Tally::skipped(format!("missing packages: sudo apt-get install {names}")),
    }
}

fn apt_install(packages: &[&str]) -> Result<()> {
    println!("installing {}", packages.join(" "));
    if let Err(error) = run(command("apt-get").args(["update", "-qq"])) {
        println!("{error:#}; using the old package lists");
    }
    run(command("apt-get")
        .args(["install", "-y", "-qq", "--no-install-recommends"])
        .args(packages)
        .env("DEBIAN_FRONTEND", "noninteractive"))
}
