"""Furnishes the private namespaces of a scenario with users, programs, an image and a wall clock."""

import hashlib
import json
import os
import re
import shlex
import shutil
import struct
import subprocess
import sys
import tarfile
from contextlib import contextmanager
from pathlib import Path

HERE = Path(__file__).resolve().parent
TESTS, PACKAGE = HERE.parent, HERE.parents[1] / "src/package"
ROOT = Path("/mnt")
# Takes the place of `mount` where that could hide the checkout or this Python.
COVER = f"{ROOT}/cover"
USERS = {"user1": 23101, "user2": 23102, "user3": 23103}
IMAGE, PAUSE = "mete.test/bash:1", "mete.test/pause:1"
# The PID namespace ends all daemons and tasks with the scenario, even if pytest is killed.
ISOLATE = "setpriv --pdeathsig KILL unshare --net --mount --pid --mount-proc --kill-child"


def run(*command):
    return subprocess.check_output(list(map(str, command)), text=True)


def home(user):
    return ROOT / "home" / user


def prepare(mounts):
    """`mounts` maps names below `ROOT` to the host's files and directories."""
    assert os.getppid() == 1, "this must run under ISOLATE"
    os.umask(0o022)
    run("ip", "link", "set", "lo", "up")
    hide_host({ROOT / name: path for name, path in mounts.items()})
    cover = ["env", f"KEEP_VISIBLE={':'.join(map(str, needed_directories()))}", str(TESTS / "support/cover")]
    write_wrapper(Path(COVER), *cover)
    for user, uid in USERS.items():
        shutil.copytree(HERE / "programs", home(user))
        write_wrapper(home(user) / "python", sys.executable)
        run("chown", "-R", f"{uid}:{uid}", home(user))
    (ROOT / "clock").write_bytes(struct.pack("l", 0))
    run("cc", "-shared", "-fPIC", "-o", ROOT / "clock.so", HERE / "clock.c", "-ldl")
    build_image()
    accounts = {"root": 0, **USERS}.items()
    files = {
        "passwd": "".join(f"{name}:x:{uid}:{uid}::{home(name)}:/bin/sh\n" for name, uid in accounts),
        "group": "".join(f"{name}:x:{uid}:\n" for name, uid in accounts),
        "hosts": f"127.0.0.1 localhost n1 n2 n3 {os.uname().nodename}\n",
        "resolv.conf": "",
        "ld.so.preload": f"{ROOT}/clock.so\n",
    }
    (ROOT / "etc").mkdir()
    for name, text in files.items():
        (ROOT / "etc" / name).write_text(text)
    run("mount", "-t", "overlay", "-o", f"lowerdir={ROOT}/etc:/etc", "etc", "/etc")
    for installed in filter(os.path.exists, ["/etc/mete", "/var/lib/mete"]):
        run("mount", "-t", "tmpfs", "empty", installed)


def write_wrapper(path, *command):
    path.write_text(f'#!/bin/sh\nexec {shlex.join(command)} "$@"\n')
    path.chmod(0o755)


def needed_directories():
    """Those of this Python, its modules, and the files of the checkout that hosts use."""
    needed = {Path(it) for it in (TESTS, PACKAGE, sys.prefix, sys.base_prefix, *sys.path) if os.path.isdir(it)}
    link = Path(sys.executable)
    while link.is_symlink():
        link = link.parent / link.readlink()
        needed.add(link.parent)
    return needed | {it.resolve() for it in needed}


def hide_host(mounts):
    """Empty the scratch directories, and those that keep other users from the needed ones, which stay."""
    needed = needed_directories()
    hidden = {parent for it in needed for parent in it.parents if not parent.stat().st_mode & 0o001}
    hidden |= {ROOT, Path("/run"), Path("/tmp")}
    mounts |= {it: it for it in needed if hidden.intersection(it.parents)}
    sources = {target: Path(f"/proc/{os.getpid()}/fd/{os.open(it, os.O_PATH)}") for target, it in mounts.items()}
    for directory in sorted(hidden, reverse=True):
        run("mount", "-t", "tmpfs", "-o", "mode=755", "empty", directory)
    os.chmod("/tmp", 0o1777)
    for target, source in sorted(sources.items()):
        (target if source.is_dir() else target.parent).mkdir(parents=True, exist_ok=True)
        if not target.exists():
            target.touch()
        run("mount", "--no-canonicalize", "--bind", source, target)


def build_image():
    """The host's bash and sleep, in the format of `docker save`. It is the sandbox image too.

    `PAUSE` has the same files, and exits on SIGTERM as Kubernetes expects of a pause image.
    """
    directory = ROOT / "image"
    directory.mkdir()
    with tarfile.open(directory / "layer.tar", "w", dereference=True) as layer:
        for path in sorted(set(re.findall(r"/[^\s:]+", run("ldd", "/bin/bash", "/bin/sleep")))):
            layer.add(path)
    digest = hashlib.sha256((directory / "layer.tar").read_bytes()).hexdigest()
    config = {
        "architecture": {"x86_64": "amd64", "aarch64": "arm64"}[os.uname().machine],
        "os": "linux",
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest}"]},
    }
    commands = {IMAGE: ["/bin/sleep", "infinity"], PAUSE: ["/bin/bash", "-c", "trap 'exit 0' TERM; sleep inf & wait"]}
    manifest = []
    for number, (tag, command) in enumerate(commands.items()):
        (directory / f"{number}.json").write_text(json.dumps(config | {"config": {"Cmd": command}}))
        manifest.append({"Config": f"{number}.json", "RepoTags": [tag], "Layers": ["layer.tar"]})
    (directory / "manifest.json").write_text(json.dumps(manifest))
    shutil.make_archive(directory, "tar", directory)


def clock_offset():
    return struct.unpack("l", (ROOT / "clock").read_bytes())[0]


def set_clock_offset(seconds):
    """Step the wall clock of every program in the namespaces, except this one and containerd."""
    with (ROOT / "clock").open("r+b") as file:
        file.write(struct.pack("l", seconds))


@contextmanager
def starved(pids, name):
    """Let these processes have 2 ms of CPU time a second between them."""
    top = Path("/sys/fs/cgroup")
    is_unified = (top / "cgroup.controllers").exists()
    cgroup = (top if is_unified else top / "cpu") / name
    cgroup.mkdir()
    limit = cgroup / ("cpu.max" if is_unified else "cpu.cfs_quota_us")
    if not is_unified:
        (cgroup / "cpu.cfs_period_us").write_text("1000000")
    limit.write_text("2000 1000000" if is_unified else "2000")
    for pid in pids:
        (cgroup / "cgroup.procs").write_text(str(pid))
    try:
        yield
    finally:
        limit.write_text("max" if is_unified else "-1")


def remove_cgroups(pattern):
    """Returns whether they are gone; a cgroup stays until its last process has exited."""
    top = Path("/sys/fs/cgroup")
    try:
        for cgroup in [*top.glob(pattern), *top.glob(f"*/{pattern}")]:
            for path, _, _ in os.walk(cgroup, topdown=False):
                os.rmdir(path)
    except OSError:
        return False
    return True
