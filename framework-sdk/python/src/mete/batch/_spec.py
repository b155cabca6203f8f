"""Builds a `JobSpec` from keyword arguments, with the defaults of `mete submit`."""

import codecs
import contextlib
import difflib
import getpass
import os
import pwd
import re
import signal
import time
from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime
from pathlib import Path
from typing import Any, Literal, TypedDict

from mete._claim import Claim, read_switches
from mete._errors import invalid
from mete._task import Task, inherited_variables, own_variables
from mete._units import Duration, Size, enum_value, memory_bytes, milliseconds, policy_names, string_map, strings, whole
from mete.batch._job import Job
from mete.batch.v1 import batch_pb2
from mete.types.v1 import types_pb2

DEFAULT_CPUS = 0.5
MAX_SCRIPT_BYTES = 240 << 10
# Variables that describe a login session, and that no job misses.
OF_SESSION = re.compile(
    "_|COLORTERM|DBUS_|DISPLAY|HOSTNAME|LESS|LOGNAME|LS_COLORS|MAIL|MOTD_|NO_COLOR|OLDPWD|PS1|PWD|SHLVL|SSH_|SUDO_|TERM"
    "|TMUX|XDG_"
)


class ClaimOptions(TypedDict, total=False):
    """As in `mete.Claim`."""

    cpus: float
    cores: int
    memory: Size
    disk: Size
    gpus: float
    gpu_model: str | Sequence[str]
    gpu_memory: Size
    devices: Mapping[str, float]
    huge_pages: Mapping[str, int]
    licences: Mapping[str, int]
    ports: int
    fixed_ports: Sequence[int]
    whole_cores: bool
    align: str
    spread_cores: str
    role: str
    priority: int
    band: Literal["spill", "batch", "production", "system"]
    where: str | Sequence[str]
    tolerate: str | Sequence[str]


class TaskOptions(TypedDict, total=False):
    """As in `mete.Task`."""

    env: Mapping[str, str]
    cwd: str | os.PathLike[str]
    image: str
    mounts: Sequence[str]
    time_limit: Duration
    kill_grace: Duration
    cpu_limit: float
    pids_limit: int
    io_weight: int
    io_limit: Size


class ContainerOptions(TypedDict, total=False):
    """These need an `image`."""

    pull: Literal["missing", "always", "never"]
    entrypoint: str | Sequence[str]
    network: Literal["host", "own"]
    shm_size: Size
    init: Sequence[types_pb2.Container]
    sidecars: Sequence[types_pb2.Container]


class WorkerOptions(ClaimOptions, TaskOptions, total=False):
    name: str
    partition: str | Sequence[str]
    qos: str
    reservation: str
    export_all: bool


class JobOptions(WorkerOptions, ContainerOptions, total=False):
    script: str | os.PathLike[str]
    slurm_names: bool
    stdin: bool
    tty: bool
    time_min: Duration
    signal: int | str
    checkpoint: Duration
    end_with_device: bool
    array: int | str | Iterable[int]
    throttle: int
    reuse: int
    gang: int
    gang_min: int
    launcher: bool
    together: str | Sequence[str]
    spread: str
    switches: int | str
    share_node: bool
    after: Job | str | Iterable[Job | str]
    dependency: str
    keep_unmet: bool
    hold: bool
    begin: datetime | Duration
    deadline: datetime | Duration
    retries: int
    retry_on: int | str | Iterable[int | str]
    success_codes: Iterable[int]
    requeue: bool
    no_reclaim: bool
    out: str | os.PathLike[str]
    err: str | os.PathLike[str]
    append: bool
    mail_on: str | Iterable[str]
    mail_to: str


# The keywords for the command line's flags that have another name here.
KEYWORD_OF_FLAG = {"time": "time_limit", "constraint": "where", "chdir": "cwd", "mem": "memory"}


def check_names(options: Iterable[str], known: Iterable[str]) -> None:
    for name in sorted({*options} - {*known}):
        matches = difflib.get_close_matches(KEYWORD_OF_FLAG.get(name, name), known, 1, 0.5)
        hint = "".join(f"; did you mean {it!r}?" for it in matches)
        raise TypeError(f"unexpected keyword argument {name!r}{hint}")


def job_spec(command: Sequence[str | os.PathLike[str]], given: Mapping[str, Any], *, secure: bool) -> batch_pb2.JobSpec:
    check_names(given, JobOptions.__annotations__)
    options = {name: value for name, value in given.items() if value is not None}
    spec = batch_pb2.JobSpec(user=user_name())
    add_program(spec, command, options)
    add_containers(spec, options)
    add_resources(spec, options)
    add_elements(spec, options)
    add_rules(spec, options)
    add_mail(spec, options)
    # In an open cluster, a strict umask would hide the agent's files from their submitter.
    with contextlib.suppress(OSError):
        if secure and (umask := re.search(rb"Umask:\s*(\d+)", Path("/proc/self/status").read_bytes())):
            spec.environment["METE_UMASK"] = umask[1].decode()
    with contextlib.suppress(KeyError):
        if secure and os.getgid() != pwd.getpwuid(os.getuid()).pw_gid:
            spec.environment["METE_GID"] = str(os.getgid())
    return spec


def user_name() -> str:
    try:
        return os.environ.get("USER") or getpass.getuser()
    except KeyError, OSError:
        return str(os.getuid())


def add_program(spec: batch_pb2.JobSpec, command: Sequence[str | os.PathLike[str]], options: dict[str, Any]) -> None:
    own = {name: options[name] for name in TaskOptions.__annotations__ if name in options}
    image = own.get("image")
    script = Path(options["script"]) if "script" in options else None
    if script:
        if isinstance(command, str):
            raise invalid("command", "expected a list of arguments for the script")
        spec.script, command = read_script(script), [script.name, *command]
    if "export_all" in options:
        spec.export_all = bool(options["export_all"])
    if spec.export_all:
        own["env"] = exported_variables() | string_map(own.get("env"), "env")
    if not command and not image:
        raise invalid("command", "must name a program, as in ['echo', 'hi']")
    if not image:
        own["env"] = inherited_variables() | dict(own.get("env", {}))
        own["cwd"] = os.path.abspath(own.get("cwd", "."))
    task = types_pb2.TaskSpec.FromString(Task("job", command, **own)._encoded)
    if "time_limit" in own and not task.time_limit_ms:
        raise invalid("time_limit", "must be above 0")
    spec.environment.update(task.environment)
    spec.command.extend(os.fspath(it) for it in command)
    spec.working_directory = os.fspath(own.get("cwd", ""))
    spec.stdin, spec.terminal = options.get("stdin", False), options.get("tty", False)
    spec.slurm_names = options.get("slurm_names", False)
    spec.no_reclaim = options.get("no_reclaim", False)
    for field in ("time_limit_ms", "kill_grace_ms", "cpu_limit_milli", "pids_limit"):
        setattr(spec, field, getattr(task, field))
    if task.details.HasField("io"):
        spec.io.CopyFrom(task.details.io)
    if image:
        # A job's command is appended to the image's entry point.
        task.containers.containers[0].ClearField("command")
        spec.containers.CopyFrom(task.containers)
    base = re.split("[:@]", os.path.basename(image))[0] if image else os.path.basename(spec.command[0])
    base = script.stem if script else base
    add_name(spec, options.get("name"), base)


def add_name(spec: batch_pb2.JobSpec, given: str | None, program: str) -> None:
    """The job's id gets what fits of its name, and `full_name` the rest."""
    name = given or program
    spec.name = re.sub(r"[^A-Za-z0-9_.]", "-", name.rpartition("/")[2])[:64].strip("-.") or "job"
    if given and len(given) <= 64 and spec.name == given.rstrip("-."):
        spec.name = given
    elif name != spec.name and (given or name.isprintable()):
        spec.full_name = name


def read_script(path: Path) -> bytes:
    try:
        with path.open("rb") as file:
            data = file.read(MAX_SCRIPT_BYTES + 1)
        if len(data) > MAX_SCRIPT_BYTES:
            raise invalid("script", f"{path} is larger than {MAX_SCRIPT_BYTES >> 10} KiB")
    except OSError as cause:
        raise invalid("script", f"cannot read {path}: {cause}") from cause
    data = data.removeprefix(codecs.BOM_UTF8)
    if not data.startswith(b"#!") or data.partition(b"\n")[0].endswith(b"\r"):
        raise invalid("script", f"{path} must start with a #! line and have Unix line endings")
    if directive := re.search(rb"(?m)^#S?BATCH\b", data):
        raise invalid("script", f"{directive[0].decode()} lines are not read; replace them with keyword arguments")
    return data


def exported_variables() -> dict[str, str]:
    """The environment, without variables that select devices, describe this process's job or are not UTF-8."""
    prefixes = ("METE_", "SLURM") if "SLURM_JOB_ID" in os.environ else ("METE_",)
    launcher_files = tuple(filter(None, map(os.environ.get, ("METE_HOSTFILE", "METE_REMOTE"))))
    return {
        name: value
        for name, value in own_variables().items()
        if name and not name.startswith(prefixes) and not name.endswith("_VISIBLE_DEVICES")
        if not value.startswith(launcher_files) and not re.search(r"[\udc80-\udcff]", name + value)
    }


def dropped_variables(given: Mapping[str, str] | None) -> list[str]:
    """The variables that a job lacks without `export_all`, and might need."""
    lacking = exported_variables().keys() - inherited_variables() - string_map(given, "env").keys()
    return sorted(name for name in lacking if not OF_SESSION.match(name))


def add_containers(spec: batch_pb2.JobSpec, options: dict[str, Any]) -> None:
    if not spec.HasField("containers"):
        for name in sorted(options.keys() & ContainerOptions.__annotations__.keys()):
            raise invalid(name, "needs an image")
        return
    group, main = spec.containers, spec.containers.containers[0]
    main.command.extend(strings(options.get("entrypoint", ())))
    main.pull = enum_value(types_pb2.PullImage, options.get("pull"), "pull")
    group.network = enum_value(types_pb2.GroupNetwork, options.get("network"), "network")
    for option, prefix, containers in (("init", "init", group.init), ("sidecars", "beside", group.containers)):
        for number, container in enumerate(options.get(option, ()), 1):
            containers.add(name=f"{prefix}-{number}").MergeFrom(container)
    if "shm_size" in options:
        if not (size := memory_bytes(options["shm_size"], "shm_size")):
            raise invalid("shm_size", "must be above 0")
        volume = group.volumes.add(name="dev-shm")
        volume.empty.memory, volume.empty.size_bytes = True, size
        for container in (*group.init, *group.containers):
            if any(it.target.rstrip("/") == "/dev/shm" for it in container.mounts):
                raise invalid("shm_size", "cannot be combined with a mount at /dev/shm")
            container.mounts.add(target="/dev/shm", volume=volume.name)


def add_resources(spec: batch_pb2.JobSpec, options: dict[str, Any]) -> None:
    own = {name: options[name] for name in (*ClaimOptions.__annotations__, "together", "spread") if name in options}
    spec.default_cpus = not own.get("cores") and "cpus" not in own
    if not own.get("cores") and not own.setdefault("cpus", DEFAULT_CPUS):
        raise invalid("cpus", "must be above 0")
    if "gpu_model" in own or "gpu_memory" in own:
        own.setdefault("gpus", 1)
    claim = Claim(**own)._message
    spec.shape.CopyFrom(claim.shape)
    spec.role, spec.priority, spec.band = claim.role, claim.priority, claim.terms.band
    if "partition" in options:
        spec.partition = policy_names(options["partition"], "partition")
    if "qos" in options:
        spec.qos = policy_names(options["qos"], "qos")
    spec.reservation = options.get("reservation", "")
    if claim.terms.HasField("constraints"):
        spec.constraints.CopyFrom(claim.terms.constraints)


def add_elements(spec: batch_pb2.JobSpec, options: dict[str, Any]) -> None:
    for field in ("throttle", "reuse", "gang_min", "retries"):
        setattr(spec, field, whole(options.get(field, 0), field))
    spec.launcher = options.get("launcher", False)
    spec.share_node = options.get("share_node", False)
    if "switches" in options:
        spec.max_switches, spec.switch_wait_ms = read_switches(options["switches"])
    if "gang" in options:
        if "array" in options:
            raise invalid("gang", "cannot be combined with array")
        spec.gang, spec.array = True, array_text(whole(options["gang"], "gang", 1))
    elif "array" in options:
        spec.array = array_text(options["array"])
        if not spec.array:
            raise invalid("array", "must have at least one element")


def array_text(array: int | str | Iterable[int]) -> str:
    if isinstance(array, str):
        return array
    if not isinstance(array, Iterable):
        array = range(whole(array, "array"))
    if isinstance(array, range) and array and array.start >= 0 and array.step > 0:
        return f"{array[0]}-{array[-1]}" + (f":{array.step}" if array.step > 1 else "")
    return ",".join(str(whole(index, "array")) for index in array)


def listed(value: Any) -> list[str]:
    return [str(it) for it in (strings(value) if isinstance(value, Iterable) else [value])]


def future_ms(value: datetime | Duration | None, field: str) -> int:
    if isinstance(value, datetime):
        return max(1, int(value.timestamp() * 1000))
    return 0 if value is None else int(time.time() * 1000) + milliseconds(value, field)


def positive_ms(value: Duration, field: str) -> int:
    if not (result := milliseconds(value, field)):
        raise invalid(field, "must be above 0")
    return result


def add_mail(spec: batch_pb2.JobSpec, options: dict[str, Any]) -> None:
    if "mail_to" in options:
        spec.mail.recipients = options["mail_to"]
    names = [name for text in listed(options.get("mail_on", ())) for name in text.split(",")]
    events = []
    for name in names:
        if name == "all":
            events += ["begin", "end", "fail", "requeue", "invalid_depend"]
        elif name not in ("none", "array-tasks"):
            events.append(name.replace("-", "_"))
    values = [enum_value(batch_pb2.MailEvent, it, "mail_on") for it in events]
    if names:
        spec.mail.events.extend(() if "none" in names else values)
        spec.mail.per_element = "array-tasks" in names


def checkpoint_ms(interval: Duration) -> int:
    return whole(milliseconds(interval, "checkpoint"), "checkpoint, in milliseconds", 1000, 365 * 86_400_000)


def warning_signal(value: int | str) -> dict[str, int]:
    text = value if isinstance(value, str) else str(whole(value, "signal"))
    name, has_time, before = text.partition("@")
    name = name.upper().removeprefix("SIG")
    number = int(name) if name.isdecimal() else signal.Signals.__members__.get(f"SIG{name}", 0)
    if not 1 <= number <= 64:
        raise invalid("signal", f"expected a signal and optionally a time, such as 'USR1@5m', not {value!r}")
    return {"signal": number, "before_ms": positive_ms(before if has_time else 60, "signal")}


def add_rules(spec: batch_pb2.JobSpec, options: dict[str, Any]) -> None:
    get = options.get
    if "time_min" in options:
        spec.time_min_ms = positive_ms(options["time_min"], "time_min")
    if "signal" in options:
        spec.MergeFrom(batch_pb2.JobSpec(warning=warning_signal(options["signal"])))
    checkpoint = get("checkpoint")
    after = [f"afterok:{job}" for job in listed(get("after", ()))]
    parts = {
        "conditions": batch_pb2.Conditions(
            dependency=",".join(filter(None, [get("dependency"), *after])),
            keep_unmet=get("keep_unmet", False),
            held=get("hold", False),
            begin_ms=future_ms(get("begin"), "begin"),
            deadline_ms=future_ms(get("deadline"), "deadline"),
        ),
        "ends": batch_pb2.Ends(
            success_codes=[whole(it, "success_codes", 0, 255) for it in get("success_codes", ())],
            retry_on=listed(get("retry_on", ())),
            no_requeue=not get("requeue", True),
            requeue=bool(get("requeue", False)),
            end_with_device=get("end_with_device", False),
            checkpoint_interval_ms=0 if checkpoint in (None, "notice") else checkpoint_ms(checkpoint),
            checkpoints_on_notice=checkpoint == "notice",
        ),
        "files": batch_pb2.OutputFiles(
            output=os.fspath(get("out", "")), error=os.fspath(get("err", "")), append=get("append", False)
        ),
    }
    for field, part in parts.items():
        if part.ByteSize():
            getattr(spec, field).CopyFrom(part)
