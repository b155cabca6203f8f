"""A temporary cluster of real `mete` processes on loopback."""

from __future__ import annotations

import json
import os
import random
import shlex
import shutil
import socket
import subprocess
import sys
import tempfile
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, Self

from mete.testing._wait import TIMEOUT, wait_until

Argument = str | os.PathLike[str]

# Below the ephemeral range, so that no outgoing connection takes a killed daemon's port.
PORTS = range(12_000, 30_000)
NOBODY = 65534
# Runs its arguments as that user, with the default action for the signals that Python ignores.
_AS_NOBODY = f"""
import os, signal, sys
signal.signal(signal.SIGPIPE, signal.SIG_DFL)
signal.signal(signal.SIGXFSZ, signal.SIG_DFL)
os.setgroups([])
os.setgid({NOBODY})
os.setuid({NOBODY})
os.execv(sys.argv[1], sys.argv[1:])
"""
USER = "tester"


class CommandError(subprocess.CalledProcessError):
    """A `mete` command failed."""

    def __str__(self) -> str:
        command = shlex.join(map(str, self.cmd))
        return f"{command} exited with code {self.returncode}\n{self.stdout}{self.stderr}"


def find_binary(binary: Argument | None) -> str:
    name = os.fspath(binary or os.environ.get("METE_BINARY") or "mete")
    if found := shutil.which(name):
        return os.path.abspath(found)
    raise FileNotFoundError(f"cannot find {name!r}: put mete on PATH or set METE_BINARY")


class Cluster:
    """Starts a cluster and waits until it is ready. Use it in `with`, or call `close`.

    The daemons are named `m1`, `m2`, ..., `n1`, `n2`, ... and `batch`.

    Args:
        masters: The number of masters. Three survive the loss of one.
        agents: The number of real agents. Together they may offer more than the machine has.
        cpus: The CPUs of each real agent.
        memory: The memory of each real agent.
        fake: The number of simulated agents, which start no processes: `sleep N` takes N seconds
            and any other task two. They run inside a single master, together with the batch
            framework, and that master cannot be killed.
        fake_size: The size of each, such as `"cpu=64,mem=512GiB,gpu/a100=8"`.
        batch: Whether to run the batch framework. It serves `batch` and `roles`.
        roles: Roles to create besides `dev` and `batch`.
        secure: Whether to use TLS and permissions. Clients act as the admin `tester`. Tasks run
            as the calling user, or as `nobody` if that is root.
        settings: Settings of the masters, such as `{"liveness.silence": "6s"}`.
        binary: The `mete` binary.

    Attributes:
        masters: The masters' addresses.
        address: The same, separated by commas.
        credentials: The clients' credentials directory, if the cluster is secure.
        variables: The environment variables that point a client at this cluster.
        directory: A directory that tests and tasks may write to; `close` removes it.
        binary: The path of the `mete` binary.
    """

    def __init__(
        self,
        *,
        masters: int = 1,
        agents: int = 1,
        cpus: float = 1,
        memory: str = "1GiB",
        fake: int = 0,
        fake_size: str | None = None,
        batch: bool = False,
        roles: Sequence[str] = (),
        secure: bool = False,
        settings: Mapping[str, object] | None = None,
        binary: Argument | None = None,
    ) -> None:
        if masters < 1 or agents < 0 or fake < 0:
            raise ValueError("masters must be at least 1, and agents and fake at least 0")
        if fake and (masters > 1 or settings):
            raise ValueError("simulated agents need a single master with default settings")
        if fake_size and not fake:
            raise ValueError("fake_size needs fake, the number of simulated agents")
        if isinstance(roles, str):
            raise TypeError("roles must be a list of names")
        self.binary = find_binary(binary)
        self._fake = fake
        self._commands: dict[str, tuple[list[Argument], dict[str, Any]]] = {}
        self._daemons: dict[str, subprocess.Popen[str]] = {}
        self._children: list[subprocess.Popen[str]] = []
        self._agents: list[str] = []
        self._cleanup = ExitStack()
        self._make_directories()
        try:
            self.masters = [self._reserve_address() for _ in range(masters)]
            self.address = ",".join(self.masters)
            self.credentials = self._root / "credentials" if secure else None
            self.variables = {
                "METE_MASTER": self.address,
                "METE_CONFIG": str(self._root / "config.toml"),
                "METE_SOCKET_DIR": str(self._root / "sockets"),
            }
            role_flags = [f"--role={role}" for role in dict.fromkeys(["batch", *roles])]
            if fake:
                self._start_dev(role_flags + ([f"--fake-size={fake_size}"] if fake_size else []))
            else:
                self._start_masters(settings or {})
            for role in ("dev", "batch", *roles):
                self.run("quota", "set", role)
            for _ in range(agents):
                self.add_agent(cpus=cpus, memory=memory)
            if batch and not fake:
                self._start_batch(role_flags)
            if self.credentials:
                self.run("access", "grant", "admin", "--user", USER)
                self._join(self.credentials, ["user", "--name", USER])
                self.variables["METE_CREDENTIALS"] = str(self.credentials)
        except BaseException:
            self.close()
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        with self._cleanup:
            if kind and issubclass(kind, Exception):
                print(self.logs(), file=sys.stderr)

    def close(self) -> None:
        """Kill all daemons, tasks and spawned processes, and remove their cgroups and files."""
        self._cleanup.close()

    @property
    def env(self) -> dict[str, str]:
        """The whole environment for a child process, with `mete` on its `PATH`."""
        env = {key: value for key, value in os.environ.items() if not key.startswith("METE_")}
        env["PATH"] = os.pathsep.join([str(self._root / "bin"), *os.get_exec_path()])
        # A batch framework keeps its history database there.
        env.setdefault("XDG_STATE_HOME", str(self._state / "xdg"))
        return env | self.variables

    def run(self, *args: Argument, check: bool = True, timeout: float = TIMEOUT) -> subprocess.CompletedProcess[str]:
        """Run `mete` in `directory` and capture its output. Raises `CommandError` if `check`."""
        result = subprocess.run(
            [self.binary, *args],
            env=self.env,
            cwd=self.directory,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=timeout,
            check=False,
        )
        if check and result.returncode:
            raise CommandError(result.returncode, result.args, result.stdout, result.stderr)
        return result

    def json(self, *args: Argument) -> list[dict[str, Any]]:
        """Run `mete -o json` and return the items that it prints."""
        return list(json.loads(self.run("-o", "json", *args).stdout)["items"])

    def spawn(self, *command: Argument, env: Mapping[str, str] | None = None, **options: Any) -> subprocess.Popen[str]:
        """Start a client of this cluster, such as a framework. `close` kills it.

        `env` adds variables, and `options` are passed to `subprocess.Popen`.
        """
        # The reaper recognizes the process by a variable that points into the state directory.
        marker = {"METE_CONFIG": str(self._state / "config.toml")}
        env = {**self.env, **marker, **(env or {})}
        child = subprocess.Popen(command, env=env, **{"text": True, **options})
        self._children.append(child)
        return child

    def add_agent(self, *flags: str, cpus: float | None = 1, memory: str = "1GiB") -> str:
        """Start a real agent and return its name. `flags` are those of `mete agent start`.

        With `cpus=None` it offers the whole machine, which tasks need for exclusive cores.
        """
        name = f"n{len(self._agents) + 1}"
        self._agents.append(name)
        home = self._state / name
        home.mkdir()
        command: list[Argument] = [self.binary, "agent", "start", "--name", name, *flags]
        command += ["--state-dir", home / "state", "--run-dir", home / "run"]
        defaults = {
            "--listen": self._reserve_address(),
            "--config": str(self._root / "empty.toml"),
            "--view": "host",
            **dict.fromkeys(["--containers", "--device-plugins", "--kubelet", "--gpus"], "off"),
        }
        if cpus is not None:
            defaults["--share"] = f"{round(cpus * 1000)}m,{memory}"
        given = {flag.partition("=")[0] for flag in flags}
        command += [f"{flag}={value}" for flag, value in defaults.items() if flag not in given]
        options: dict[str, Any] = {"env": {"METE_SOCKET_DIR": str(home / "sockets")}}
        if self.credentials:
            self._join(home / "state", ["agent"], "--name", name)
            options["env"]["METE_CREDENTIALS"] = str(home / "state")
            command.append("--shared")
            if os.geteuid() == 0:
                # An agent with root would need a Unix account for `USER`.
                for path in (home, *home.rglob("*")):
                    os.chown(path, NOBODY, NOBODY)
                # With `user`, Popen forks, and gRPC's fork handlers can crash the child.
                command[:1] = [sys.executable, "-I", "-S", "-c", _AS_NOBODY, self._public_binary()]
        self._commands[name] = (command, options)
        self.restart(name)
        return name

    def leader(self) -> str:
        """Wait for a leader and return its name. The address of `m1` is `masters[0]`."""
        address = self._wait("a leader", lambda: self._poll("status").get("leader_address"))
        return f"m{self.masters.index(address) + 1}"

    def kill_leader(self) -> str:
        """Kill the leader and return its name, without waiting for the next one."""
        name = self.leader()
        self.kill(name)
        return name

    def kill(self, name: str) -> None:
        """Kill a daemon with SIGKILL. An agent's tasks keep running."""
        if self._fake and name not in self._agents:
            raise ValueError("in a cluster with simulated agents, only real agents can be killed")
        if name not in self._commands:
            raise ValueError(f"no daemon {name!r}; the cluster has {', '.join(self._commands)}")
        if daemon := self._daemons.pop(name, None):
            daemon.kill()
            daemon.wait()

    def restart(self, name: str) -> None:
        """Kill a daemon if it is running, start it with its old state, and wait for it."""
        self.kill(name)
        if name in self._agents:
            self._start(name, "is registered")
        else:
            self._start(name, "" if name == "batch" else "listens on")
        if name == "batch":
            listing = ("batch", "list", "--timeout=5s")
            self._wait(name, lambda: self.run(*listing, check=False).returncode == 0)

    def logs(self, lines: int = 40) -> str:
        """The last lines of each daemon's log."""
        parts = []
        for log in sorted(self._root.glob("*.log")):
            parts += [f"--- {log.stem}", *log.read_text(errors="replace").splitlines()[-lines:]]
        return "\n".join(parts)

    def _make_directories(self) -> None:
        self._root = Path(tempfile.mkdtemp(prefix="mete-test-")).resolve()
        self._reaper = subprocess.Popen(
            [sys.executable, "-I", "-S", Path(__file__).with_name("_reaper.py"), self._root],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )
        self._cleanup.callback(self._reap)
        self._state = self._root / "state"
        self.directory = self._root / "work"
        for path in (self._state, self.directory, self._root / "bin"):
            path.mkdir()
        (self._root / "bin/mete").symlink_to(self.binary)
        (self._root / "empty.toml").touch()  # replaces the settings in /etc/mete

    def _reap(self) -> None:
        _, errors = self._reaper.communicate("\n")
        for child in self._children:
            with suppress(BrokenPipeError), child:
                child.kill()
        if self._reaper.returncode:
            raise RuntimeError(f"cannot clean up {self._root}: {errors}")

    def _public_binary(self) -> Path:
        """Open the cluster's directories to `nobody`, and return a binary that it can reach."""
        binary = self._root / "bin/mete"
        if binary.is_symlink():
            binary.unlink()
            shutil.copyfile(self.binary, binary)
            shared = (binary, binary.parent, self._state, self._root / "empty.toml", self._root)
            for path in (*shared, self.directory):
                os.chown(path, 0, NOBODY)
                path.chmod(0o750 if path in shared else 0o770)
        return binary

    def _reserve_address(self) -> str:
        """Pick a free port, and lock it against other test clusters with an abstract socket."""
        for port in random.SystemRandom().sample(PORTS, 200):
            lock = self._cleanup.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
            with suppress(OSError), socket.socket() as probe:
                lock.bind(f"\0mete-test/port/{port}")
                probe.bind(("127.0.0.1", port))
                return f"127.0.0.1:{port}"
        raise RuntimeError("no free port on 127.0.0.1")

    def _start_dev(self, flags: list[str]) -> None:
        command: list[Argument] = [self.binary, "dev", "--headless", "--ready-json", "--nodes=0"]
        command += [f"--fake={self._fake}", "--listen", self.address, *flags]
        command += ["--state-dir", self._state / "m1", *(["--secure"] if self.credentials else [])]
        self._commands["m1"] = (command, {"env": {"TMPDIR": str(self._state)}})
        self._start("m1", "DevReady")

    def _start_masters(self, settings: Mapping[str, object]) -> None:
        # Tests may restart an agent often, which must not count as flapping.
        settings = {"liveness.flap_losses": 0, **settings}
        config = self._root / "master.toml"
        config.write_text("".join(f"{key} = {json.dumps(it)}\n" for key, it in settings.items()))
        cluster: list[str] = []
        for number, address in enumerate(self.masters, 1):
            name = f"m{number}"
            state = self._state / name
            init = ("master", "init", f"--state-dir={state}", f"--masters={self.address}")
            created = self.json(*init, f"--node={number}", *cluster)
            cluster = ["--cluster", created[0]["cluster_id"]]
            if self.credentials:
                source = "--new" if number == 1 else "--from"
                self.run("master", "secure", "--state-dir", state, source, self._state / "ca-key")
            flags = [f"--state-dir={state}", f"--listen={address}", f"--config={config}"]
            self._commands[name] = ([self.binary, "master", "start", *flags], {})
            self.restart(name)
        self.leader()

    def _start_batch(self, flags: list[str]) -> None:
        env = {}
        if self.credentials:
            self._join(self._state / "batch", ["framework", "--name=batch", "--run-as=*"])
            env["METE_CREDENTIALS"] = str(self._state / "batch")
        flags = [*flags, f"--listen={self._reserve_address()}", f"--config={self._root}/empty.toml"]
        self._commands["batch"] = ([self.binary, "batch", "start", *flags], {"env": env})
        self.restart("batch")

    def _join(self, directory: Path, member: list[str], *flags: str) -> None:
        token = self.run("token", "create", "-q", *member).stdout.strip()
        self.run("join", token, "--state-dir", directory, *flags)

    def _start(self, name: str, ready: str) -> None:
        """Start a daemon and wait until it logs `ready`."""
        command, options = self._commands[name]
        path = self._root / f"{name}.log"
        with path.open("ab") as log:
            offset = log.tell()
            streams: dict[str, Any] = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            self._daemons[name] = self.spawn(*command, cwd=self.directory, **(streams | options))
        self._wait(f"{name} to start", lambda: ready.encode() in path.read_bytes()[offset:])

    def _poll(self, *args: str) -> dict[str, Any]:
        try:
            return self.json(*args, "--timeout=5s")[0]
        except CommandError:
            return {}

    def _wait(self, what: str, condition: Callable[[], Any]) -> Any:
        """Like `wait_until`, but fails at once if a daemon exits."""

        def check() -> Any:
            for name, daemon in list(self._daemons.items()):
                if (code := daemon.poll()) is not None:
                    del self._daemons[name]
                    raise RuntimeError(f"{name} exited with code {code}\n{self.logs()}")
            return condition()

        try:
            return wait_until(check, what)
        except TimeoutError as error:
            raise TimeoutError(f"{error}\n{self.logs()}") from None
