"""A private Slurm and a mete cluster of the same shape, behind one interface.

Both have the nodes n1 to n3, each with 4 CPUs, 8 GiB and two A100s, and the partitions `batch` (the
default) and `gpu`. With root, each node has its own host name, which resolves on all nodes.
With `users`, a site also knows the Unix users u1 to u4 and their groups; the machine does not.

mete follows Slurm 25.11, which no Debian suite has, so Slurm is the 26.05 that `unpack-slurm` fetches.

`python sites.py slurm|mete FILE` keeps one running until it is terminated. Source FILE to use it.
"""

import copy
import os
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
from contextlib import ExitStack, contextmanager
from itertools import pairwise
from pathlib import Path

from mete.testing import Cluster, CommandError, wait_until

HERE = Path(__file__).resolve().parent
NODES = ("n1", "n2", "n3")
ENDED = {"COMPLETED", "FAILED", "CANCELLED", "TIMEOUT", "OUT_OF_MEMORY", "NODE_FAIL", "DEADLINE"}
IS_ROOT = os.geteuid() == 0
HOST_CPUS = len(os.sched_getaffinity(0))
SYSTEM_PATH = "/usr/sbin:/usr/bin:/sbin:/bin"
UNPACKED = HERE.parents[1] / "target/tools/slurm"
USERS = {"u1": 61001, "u2": 61002, "u3": 61003, "u4": 61004}
GROUPS = {"chem": (61101, "u1,u2"), "phys": (61102, "u2,u3")}


class Site:
    """Runs Slurm's commands in `directory` with `env`. `cluster` is None under Slurm."""

    def __init__(self, name, env, directory, cluster=None):
        self.name = name
        self.env = {key: it for key, it in env.items() if not key.startswith(("SLURM", "SBATCH_", "SRUN_"))}
        # Keeps Slurm's own commands away from any cluster that this machine belongs to.
        self.env["SLURM_CONF"] = str(directory.parent / "slurm.conf") if cluster is None else os.devnull
        self.directory = directory
        self.cluster = cluster
        self.prefix = []

    def as_user(self, user):
        """Slurm knows a user by the uid, and an open mete cluster by the name that the client states."""
        site = copy.copy(self)
        site.env = self.env | {"USER": user, "LOGNAME": user}
        if self.cluster is None:
            site.prefix = [*self.prefix, "setpriv", f"--reuid={user}", f"--regid={user}", "--init-groups"]
        return site

    def in_new_directory(self):
        site = copy.copy(self)
        site.env = dict(self.env)
        site.directory = Path(tempfile.mkdtemp(dir=self.directory))
        site.directory.chmod(0o777)  # tasks of a secure cluster run as nobody
        return site

    def spawn(self, *command, env=None, **options):
        """Start a command. A single string is a line of bash; `env` adds variables."""
        args = ["bash", "-c", *command] if len(command) == 1 else list(map(str, command))
        options = {"cwd": self.directory, "stdin": subprocess.DEVNULL, "text": True, **options}
        if options["text"]:
            # Slurm lists other tests' jobs with the bytes that they were given.
            options.setdefault("errors", "surrogateescape")
        return subprocess.Popen([*self.prefix, *args], env=self.env | (env or {}), **options)

    def run(self, *command, check=True, input="", timeout=120, **options):
        """Like `spawn`, but returns a `CompletedProcess`."""
        pipes = dict.fromkeys(["stdin", "stdout", "stderr"], subprocess.PIPE)
        with self.spawn(*command, start_new_session=True, **(pipes | options)) as child:
            try:
                stdout, stderr = child.communicate(input, timeout)
            except BaseException:
                os.killpg(child.pid, signal.SIGKILL)
                raise
        if check and child.returncode:
            raise CommandError(child.returncode, child.args, stdout, stderr)
        return subprocess.CompletedProcess(child.args, child.returncode, stdout, stderr)

    def out(self, *command, **options):
        """A command's stdout without the final newline."""
        return self.run(*command, **options).stdout.removesuffix("\n")

    def write(self, name, text):
        path = self.directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        path.chmod(0o755)
        return path

    def read(self, name):
        return (self.directory / name).read_text()

    def wait_for_file(self, name):
        wait_until((self.directory / name).exists, name)

    def submit(self, script, *options, **run_options):
        """Submit a script's text, which is bash unless it has a `#!` line. Returns the job's id."""
        self.write("job.sh", script if script.startswith("#!") else f"#!/bin/bash\n{script}\n")
        return self.out("sbatch", "--parsable", *options, "job.sh", **run_options)

    def state(self, job):
        """Such as `RUNNING`; an array's distinct states are sorted and joined by commas."""
        return ",".join(sorted(set(self.out("squeue", "-h", "-t", "all", "-o", "%T", "-j", job).split())))

    def wait(self, job, state=None):
        """Wait until the job has `state`, or by default until it has ended. Returns its state."""

        def reached():
            now = self.state(job)
            has_ended = ENDED.issuperset(now.split(","))
            return (now == state if state else has_ended) and now

        return wait_until(reached, f"job {job} to be {state or 'over'}")

    def cancel_all(self):
        def is_empty():
            if jobs := set(self.out("squeue", "-h", "-o", "%F", check=False).split()):
                self.run("scancel", *jobs, check=False)
            return not jobs

        wait_until(is_empty, "an empty queue")


def as_node(name, directory):
    """A command prefix that gives a daemon the host name `name`."""
    hosts = directory / f"{name}.hosts"
    hosts.write_text("".join(f"127.0.0.1 {it}\n" for it in ("localhost", *NODES, socket.gethostname())))
    return ["unshare", "--uts", "--mount", HERE / "as-node", name, hosts]


def with_users(directory):
    """A command prefix under which `USERS` and `GROUPS` exist."""
    users = [f"{name}:x:{uid}:{uid}::/:/bin/sh\n" for name, uid in USERS.items()]
    groups = {name: (uid, "") for name, uid in USERS.items()} | GROUPS
    groups = [f"{name}:x:{gid}:{members}\n" for name, (gid, members) in groups.items()]
    for name, lines in {"passwd": users, "group": groups}.items():
        if not (directory / name).exists():
            (directory / name).write_text(Path("/etc", name).read_text() + "".join(lines))
    return ["unshare", "--mount", HERE / "with-users", directory]


class BatchFlagsCluster(Cluster):
    def __init__(self, *, batch_flags=(), **options):
        self.batch_flags = batch_flags
        super().__init__(**options)

    def spawn(self, *command, **options):
        if ("batch", "start") in pairwise(command):
            command += tuple(self.batch_flags)
        return super().spawn(*command, **options)


class NamedHostsCluster(BatchFlagsCluster):
    """Runs each agent under its own host name and with simulated GPUs. Needs root."""

    def __init__(self, *, users=False, **options):
        self.has_users = users
        super().__init__(**options)

    def spawn(self, *command, **options):
        if command[1:3] == ("batch", "start") and self.has_users:
            command = (*with_users(self.directory.parent), *command, "--all-roles")
        if command[1:4] == ("agent", "start", "--name"):
            name, root = command[4], self.directory.parent
            if HOST_CPUS < 4:
                command = (HERE / "four-cpus", root / f"{name}.cpus", *command)
            command = (*as_node(name, root), HERE.parent / "gpu/simulate", root / f"{name}.gpus", *command)
        return super().spawn(*command, **options)


@contextmanager
def start_mete(**options):
    """`options` are `users`, `batch_flags` and those of `Cluster`.

    A secure cluster's agents are not root, and may have fewer CPUs.
    """
    has_namespaces = IS_ROOT and not options.get("secure")
    kind = NamedHostsCluster if has_namespaces else BatchFlagsCluster
    with kind(**{"agents": 0, "batch": True, "roles": ["gpu"], **options}) as cluster:
        for node in NODES:
            gpus = ["--gpus=0,1"] if has_namespaces else [f"--device=gpu/a100={node}-{it}" for it in (0, 1)]
            cluster.add_agent("--view=own", *gpus, cpus=4 if has_namespaces else min(4, HOST_CPUS), memory="8GiB")
        links = cluster.directory.parent / "slurm-bin"
        links.mkdir()
        cluster.run("slurm", "link", links)
        env = cluster.env | {"PATH": f"{links}:{cluster.env['PATH']}"}
        site = Site("mete", env, cluster.directory, cluster)
        site.prefix = with_users(cluster.directory.parent) if options.get("users") else []
        yield site


SLURM_CONF = """\
ClusterName=mete
SlurmctldHost=localhost(127.0.0.1)
SlurmctldPort={ports[0]}
CommunicationParameters=NoInAddrAny,NoCtldInAddrAny
# A requeued job waits until its credential has expired.
AuthInfo=socket={home}/munge.socket,cred_expire=20
StateSaveLocation={home}/state
SlurmdSpoolDir={home}/spool-%n
TmpFS={home}/tmp-%n
SlurmctldPidFile={home}/slurmctld.pid
SlurmdPidFile={home}/%n.pid
SlurmdParameters=config_overrides
ProctrackType=proctrack/linuxproc
SelectType=select/cons_tres
SchedulerParameters=batch_sched_delay=0,sched_interval=1,bf_interval=1
MessageTimeout=60
MinJobAge=3600
FirstJobId=20001
MailProg=/bin/true
GresTypes=gpu
AccountingStorageType=accounting_storage/slurmdbd
AccountingStorageHost=127.0.0.1
AccountingStoragePort={ports[1]}
AccountingStoragePass={home}/munge.socket
AccountingStorageTRES=gres/gpu
AccountingStoreFlags=job_comment
NodeName=DEFAULT CPUs=4 Sockets=1 CoresPerSocket=4 ThreadsPerCore=1 RealMemory=8192 Gres=gpu:a100:2 Features=a100
NodeName=n1 NodeAddr=127.0.0.1 Port={ports[2]}
NodeName=n2 NodeAddr=127.0.0.1 Port={ports[3]}
NodeName=n3 NodeAddr=127.0.0.1 Port={ports[4]}
"""

RULES = """\
SelectTypeParameters=CR_CPU
PartitionName=batch Nodes=ALL Default=YES
PartitionName=gpu Nodes=ALL
"""

ACCOUNTS = """\
add account batch,gpu
add user root account=batch,gpu
modify user root set defaultaccount=batch
"""

SLURMDBD_CONF = """\
AuthInfo=socket={home}/munge.socket
CommunicationParameters=NoInAddrAny
DbdHost=localhost
DbdAddr=127.0.0.1
DbdPort={ports[1]}
PidFile={home}/slurmdbd.pid
StorageType=accounting_storage/mysql
StorageHost=localhost
StorageUser=root
"""


def can_start_slurm():
    programs = ("munged", "mariadbd", "patchelf", UNPACKED / "bin/slurmd")
    return IS_ROOT and all(shutil.which(it, path=SYSTEM_PATH) for it in programs)


def copy_unpacked_slurm(home):
    """Other users cannot read root's cache, so a site runs a copy. Returns the directory of its plugins.

    Each program names its own loader and libraries, because jobs would inherit LD_LIBRARY_PATH.
    """
    for name in ("bin", "lib"):
        shutil.copytree(UNPACKED / name, home / name, symlinks=True)
    [loader] = home.glob("lib/ld-linux*")
    plugins = home / "lib/slurm-wlm"
    # Unlike RUNPATH, RPATH also finds the libraries that plugins need.
    for change in (["--set-interpreter", loader], ["--force-rpath", "--set-rpath", f"{home}/lib:{plugins}"]):
        subprocess.run(["patchelf", *change, *home.glob("bin/*")], check=True)
    return plugins


def reserve_port(cleanup):
    """A bound socket that does not listen keeps its port from all but a daemon that asks for it."""
    holder = cleanup.enter_context(socket.socket())
    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    holder.bind(("127.0.0.1", 0))
    return holder.getsockname()[1]


@contextmanager
def start_slurm(rules=RULES, accounts=ACCOUNTS, users=False):
    """`rules` are lines of slurm.conf, and `accounts` commands of sacctmgr."""
    with ExitStack() as cleanup:
        temporary = tempfile.TemporaryDirectory(prefix="slurm-test-", ignore_cleanup_errors=True)
        home = Path(cleanup.enter_context(temporary)).resolve()
        ports = [reserve_port(cleanup) for _ in range(5)]
        plugins, path = f"PluginDir={copy_unpacked_slurm(home)}\n", f"{home}/bin:{SYSTEM_PATH}"
        (home / "cgroup.conf").write_text("CgroupPlugin=disabled\n")
        common = plugins + SLURM_CONF.format(home=home, ports=ports)
        (home / "slurm.conf").write_text(common + RULES)
        (home / "slurmdbd.conf").write_text(plugins + SLURMDBD_CONF.format(home=home, ports=ports))
        (home / "slurmdbd.conf").chmod(0o600)
        (home / "gres.conf").write_text(f"Name=gpu Type=a100 File={home}/gpu[0-1] Flags=nvidia_gpu_env\n")
        for name, device in {"gpu0": "/dev/null", "gpu1": "/dev/zero"}.items():
            (home / name).symlink_to(device)
        (home / "work").mkdir()
        site = Site("slurm", os.environ | {"PATH": f"{home}/bin:{os.environ['PATH']}"}, home / "work")
        if users:
            home.chmod(0o755)
            site.prefix = with_users(home)
        env = {"PATH": path, "MYSQL_UNIX_PORT": f"{home}/db.socket"}

        def daemon(name, line):
            # The PID namespace ends a daemon's jobs with it, even if this process is killed.
            guard = shlex.split("setpriv --pdeathsig KILL unshare --pid --mount-proc --kill-child")
            with (home / f"{name}.log").open("w") as log:
                child = site.spawn(*guard, "sh", "-c", f"{line} & wait", env=env, stdout=log, stderr=log)
            cleanup.enter_context(child)
            cleanup.callback(child.kill)
            return child

        def wait_for(line):
            try:
                wait_until(lambda: site.run(line, check=False).returncode == 0, line)
            except TimeoutError as error:
                for log in home.glob("*.log"):
                    error.add_note(f"--- {log.stem}\n{log.read_text()[-2000:]}")
                raise

        site.run(f"mungekey --create --keyfile={home}/munge.key", env=env)
        files = " ".join(f"--{it}-file={home}/munge.{it}" for it in ("key", "pid", "seed"))
        daemon("munged", f"munged --foreground --force --socket={home}/munge.socket {files}")
        database = f"--no-defaults --datadir={home}/db --tmpdir={home} --innodb-flush-log-at-trx-commit=0"
        database += " --debug-no-sync"
        site.run(f"mariadb-install-db {database} --force --skip-test-db", env=env)
        daemon("mariadbd", f"mariadbd {database} --user=root --skip-networking --socket={home}/db.socket")
        wait_for(f"test -S {home}/db.socket -a -S {home}/munge.socket")
        daemon("slurmdbd", "slurmdbd -D")
        wait_for("sacctmgr -i add cluster mete")
        # Limits can name GPUs only after a controller has registered them, and partitions only an existing QOS.
        first = daemon("registration", "slurmctld -D")
        wait_for("scontrol ping && sacctmgr -n show tres | grep gpu")
        site.run("scontrol shutdown slurmctld")
        first.wait(60)
        for line in accounts.splitlines():
            # `modify` fails if nothing changes.
            site.run(f"sacctmgr -i {line}", check=not line.startswith("modify user root"))
        (home / "slurm.conf").write_text(common + rules)
        daemon("slurmctld", "slurmctld -D -c")
        for node in NODES:
            (home / f"tmp-{node}").mkdir()
        slurmd = ["slurmd", "-D", "-d", shutil.which("slurmstepd", path=path)]
        # One PID namespace for all nodes, which MPICH's shared memory needs.
        nodes = (shlex.join(map(str, [*as_node(it, home), *slurmd, "-N", it])) for it in NODES)
        # A login shell resets PATH, so on the nodes the unpacked commands also cover the host's.
        commands = (it for it in home.glob("bin/*") if Path("/usr/bin", it.name).exists())
        mounts = "".join(f"mount --bind {it} /usr/bin/{it.name}; " for it in commands)
        daemon("slurmd", mounts + " & ".join(nodes))
        wait_for('test "$(sinfo -h -o %t)" = idle')
        yield site


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    with {"slurm": start_slurm, "mete": start_mete}[sys.argv[1]]() as running:
        changed = running.env.items() - os.environ.items()
        Path(sys.argv[2]).write_text("".join(f"export {key}={shlex.quote(it)}\n" for key, it in changed))
        signal.pause()
