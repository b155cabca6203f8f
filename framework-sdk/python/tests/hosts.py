"""Disposable hosts, on which the guide's commands run with their default paths, ports and accounts.

A host is a copy-on-write view of this machine with its own processes, and the package's files installed.
Its network reaches only the other hosts of the test.
"""

import hashlib
import json
import os
import re
import shutil
import subprocess
import tarfile
import uuid
from contextlib import ExitStack, suppress
from pathlib import Path

import psutil
import pytest
from guide import Page, fill
from pages import ROOT

from mete.testing import wait_until
from mete.testing._cluster import find_binary

TOOLS = ROOT / "target/tools"
PACKAGE = ROOT / "src/package"
PATH = "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
PROGRAMS = ("cc", "containerd", "curl", "ip", "pam-auth-update", "rsync", "runc", "sshd", "start-stop-daemon")
SANDBOX_IMAGE = "localhost/sandbox:1"
IMPORT = "-n k8s.io images import /tmp/image.tar"

# The PID namespace ends all daemons and tasks with the test, even if pytest is killed.
ISOLATE = "setpriv --pdeathsig KILL unshare --net --mount --uts --ipc --pid --kill-child"
# The arguments are the directories of this machine that the host may read, wherever they are mounted.
BOOT = """
mount -t tmpfs layers "$PWD" && cd "$PWD"
mkdir upper work root
mount -t overlay -o lowerdir=/,upperdir=upper,workdir=work host root
for it in root home run tmp etc/mete var/lib/mete var/lib/containerd var/lib/kubelet; do
    mount --mkdir -t tmpfs -o mode=755 empty root/$it
done
for it; do mount --mkdir --bind -o ro "$it" "root$it"; done
touch root/usr/bin/mete
mount --bind -o ro "$BINARY" root/usr/bin/mete
for it in dev sys; do mount --rbind /$it root/$it; done
mount -t tmpfs empty root/dev/shm
mount -t proc proc root/proc
cd root
pivot_root . mnt
umount --lazy /mnt
mount --make-rshared /
chmod 1777 /tmp
hostname $NAME
ip link set lo up
exec ${SIMULATE:+"$SIMULATE" /run/gpus} sh -c 'echo up; sleep infinity & wait'
"""
INSTALL = f"""
cd '{PACKAGE}'
cp etc/* /etc/mete
cp pam/mete /etc/pam.d
cp pam/profile /usr/share/pam-configs/mete
cp systemd/* /usr/lib/systemd/system
mkdir -p /usr/share/mete
cp -r chart local-context.toml rolling-upgrade /usr/share/mete
systemd-sysusers "$PWD/sysusers.conf"
systemd-tmpfiles --create "$PWD/tmpfiles.conf"
mete slurm link /usr/local/bin
useradd --create-home --shell /bin/bash --password '*' ada
"""
# systemd cannot run here. This starts a unit's command as its user, and waits for its notification.
SYSTEMCTL = r"""#!/bin/bash -e
key() { sed -n "s/^$1=//p" /usr/lib/systemd/system/$unit.service; }
for unit; do
    [[ $unit = mete-* ]] || continue
    [ $1 = enable ] || start-stop-daemon --stop --retry 60 --pidfile /run/$unit.pid
    user=$(key User) state=$(key StateDirectory)
    [ -z "$state" ] || { mkdir -p /var/lib/$state; chown -R $user: /var/lib/$state; }
    env -i PATH=$PATH HOME=$(eval echo ~${user:-root}) $(cat /etc/environment) $(key Environment) \
        start-stop-daemon --start --background --notify-await --chuid ${user:-root} --output /run/$unit.log \
        --make-pidfile --pidfile /run/$unit.pid --startas /usr/bin/env -- $(key ExecStart)
done
"""
# What containerd needs without a registry, and on a machine that refuses negative OOM scores.
CONTAINERD = f"""
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{SANDBOX_IMAGE}"
restrict_oom_score_adj = true
cni.bin_dir = "/usr/lib/cni"
"""


def require(*tools):
    """The directory with the programs of each tool of `cargo xtask setup`."""
    if not all((TOOLS / it).exists() for it in tools):
        pytest.skip(f"needs {' and '.join(tools)} from `cargo xtask setup --long`")
    return [(TOOLS / it).resolve() / "bin" for it in tools]


class Host(ExitStack):
    """`beside` is the first host of the network to join, and `gpus` simulates eight A100s."""

    def __init__(self, name, directory, beside=None, gpus=False):
        super().__init__()
        if os.geteuid() != 0 or not all(map(shutil.which, PROGRAMS)):
            pytest.skip(f"needs root and {', '.join(PROGRAMS)}")
        self.name, self.cgroup = name, f"mete-guide-{uuid.uuid4().hex[:8]}"
        self.network = beside.network if beside else []
        self.callback(wait_until, self._remove_cgroups, "the host's cgroups to be empty")
        with ExitStack() as on_failure:
            on_failure.push(self)
            self._boot(directory, gpus)
            self._plug_in()
            self.write("/etc/environment", f"METE_CGROUP_ROOT=/{self.cgroup}\n")
            self.write("/usr/local/bin/systemctl", SYSTEMCTL)
            self.run(INSTALL)
            on_failure.pop_all()

    def _boot(self, directory, gpus):
        simulate = ROOT / "tests/gpu/simulate" if gpus else ""
        env = {"PATH": PATH, "NAME": self.name, "BINARY": find_binary(None), "SIMULATE": simulate}
        shared = [ROOT, *(it.resolve() for it in TOOLS.glob("*") if it.is_symlink() and it.exists())]
        command = [*ISOLATE.split(), "sh", "-ec", BOOT, "boot", *shared]
        holder = self.enter_context(subprocess.Popen(command, cwd=directory, env=env, stdout=subprocess.PIPE))
        self.callback(holder.kill)
        assert holder.stdout.readline() == b"up\n"
        self.init = psutil.Process(holder.pid).children()[0].pid
        # pytest shows these if the test fails.
        self.callback(lambda: print(self.run("hostname; tail -n 15 /run/*.log || true")))

    def _plug_in(self):
        self.network.append(self)
        self.address = f"10.0.0.{len(self.network)}"
        first = self.network[0]
        if first is self:
            self.run("ip link add eth0 type bridge")
        else:
            cable = f"ip link add to-{self.name} up master eth0 type veth peer eth0 netns {self.init}"
            subprocess.run(["nsenter", f"--target={first.init}", "--net", *cable.split()], check=True)
        self.run(f"ip address add {self.address}/24 dev eth0; ip link set eth0 up; ip route add default dev eth0")
        self.write("/etc/resolv.conf", "")
        for host in self.network:
            host.write(
                "/etc/hosts", "127.0.0.1 localhost\n" + "".join(f"{it.address} {it.name}\n" for it in self.network)
            )

    def _remove_cgroups(self):
        top = Path("/sys/fs/cgroup")
        with suppress(OSError):
            for cgroup in [*top.glob(self.cgroup), *top.glob(f"*/{self.cgroup}")]:
                for path, _, _ in os.walk(cgroup, topdown=False):
                    os.rmdir(path)
            return True

    def start(self, script, user="root", **options):
        """Starts a script in the user's home. It ends with the host."""
        home = "/root" if user == "root" else f"/home/{user}"
        enter = f"nsenter --target={self.init} --all setpriv --reuid={user} --regid={user} --init-groups"
        env = f"env -i -C {home} HOME={home} USER={user} PATH={PATH} METE_CGROUP_ROOT=/{self.cgroup}"
        options = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT} | options
        return subprocess.Popen(
            [*enter.split(), *env.split(), "bash", "-eo", "pipefail", "-c", script], text=True, **options
        )

    def run(self, script, user="root", text=""):
        shell = self.start(script, user, stdin=subprocess.PIPE, stderr=subprocess.PIPE)
        printed, errors = shell.communicate(text)
        assert shell.returncode == 0, f"{script}\n{printed}{errors}"
        return printed

    def until(self, script, user="root"):
        """Repeats a script until it succeeds, and returns what it printed then."""
        outputs = []

        def succeeds():
            shell = self.start(script, user)
            outputs.append(shell.communicate()[0])
            return shell.returncode == 0

        with suppress(TimeoutError):
            wait_until(succeeds)
            return outputs[-1]
        pytest.fail(f"{script} keeps failing:\n{outputs[-1]}")

    def daemon(self, name, script, ready, user="root"):
        """Starts a script, and returns its log once a line matches `ready`."""
        log = f"/run/{name}.log"
        self.run(f"install -m 666 /dev/null {log}")
        self.run(f"{{ {script}\n}} &>{log} &", user)
        return self.until(f"""text=$(cat {log}); echo "$text"; grep -qE '{ready}' <<<"$text" """)

    def write(self, path, text, user="root"):
        """Writes a file, which is executable if it is a script."""
        self.run(f"install -D -m {755 if text.startswith('#!') else 644} /dev/stdin {path}", user, text)

    def start_containerd(self):
        self.write("/etc/containerd/config.toml", f"version = 2\n{CONTAINERD}")
        self.daemon("containerd", "containerd", "successfully booted")

    def save_image(self, *names):
        """Writes /tmp/image.tar, with this machine's Python and the libraries that mete needs."""
        python = "/usr/bin/python3"
        libraries = re.findall(r"/[^\s:]+", self.run(f"ldd /bin/sleep {python}; ldd /usr/bin/mete"))
        encodings = self.run(f"{python} -c 'import encodings; print(*encodings.__path__)'").strip()
        directory = Path(f"/proc/{self.init}/root/tmp/image")
        directory.mkdir()
        with tarfile.open(directory / "layer.tar", "w", dereference=True) as layer:
            # Python finds its library by os.py.
            for path in {*libraries, encodings, Path(encodings).with_name("os.py")}:
                # Without ld.so.cache, the loader looks only in the system's directories.
                is_elsewhere = ".so" in Path(path).suffixes and not path.startswith(("/lib", "/usr/lib"))
                layer.add(path, f"lib/{Path(path).name}" if is_elsewhere else None)
            layer.add(python, "usr/bin/python")
        digest = hashlib.sha256((directory / "layer.tar").read_bytes()).hexdigest()
        config = {
            "architecture": self.run("dpkg --print-architecture").strip(),
            "os": "linux",
            "config": {"Cmd": ["/bin/sleep", "infinity"], "Env": [f"PATH={PATH}"]},
            "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest}"]},
        }
        manifest = {"Config": "config.json", "RepoTags": [SANDBOX_IMAGE, *names], "Layers": ["layer.tar"]}
        (directory / "config.json").write_text(json.dumps(config))
        (directory / "manifest.json").write_text(json.dumps([manifest]))
        self.run("cd /tmp/image; tar -cf ../image.tar *")


def installation():
    """The guide's commands for one host, and for several."""
    with Page("operate/install") as page:
        return page.lines(), page.lines()


def tokens_in(printed):
    found = re.findall(r"(\w+) +mete join .*?(\S*mete1:\S+)", printed)
    return {f"{kind.upper()}_TOKEN": token for kind, token in found}


def install_open(host, units="mete-agent mete-batch"):
    """Installs an open cluster, whose jobs root submits."""
    host.run("mete master init; mete context set mine --master 127.0.0.1:7443; mete context use mine")
    host.run(f"systemctl enable --now mete-master; mete quota set batch --weight 1; systemctl enable --now {units}")


def install_secure(first, node, login, masters=()):
    """Follows the guide for several hosts, with the batch framework on the login host."""
    init, master, agent, join_login, batch, job = installation()[1]
    tokens = tokens_in(first.run(fill(init, {"m1": first.address})))
    for host, line in [*((it, master) for it in masters), (node, agent), (login, join_login), (login, batch)]:
        host.run(fill(line, tokens))
    assert "(ada)" in login.run(job, "ada")
