#!/usr/bin/env python3
"""Records the archives of a release.

    record.py BINARY DIRECTORY

DIRECTORY holds the input files and receives the archives; see docs/internals/compatibility.md.

Needs unshare, ip, tar, libfaketime and PostgreSQL. Everything runs in private namespaces, so the
archives hold neither the host's name nor its boot ID, and no process outlives the script. The clock is
set to 2090: only an operator sets a clock back, so no retention period or failover timeout in the
archives expires before then.
"""

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

ROOT = Path("/tmp/mete-release")
MASTER = "127.0.0.1:1200"
# 1 January 2090. The calendar takes only times before 2100.
FAKE_NOW = 3_786_912_000
ENV = {"PATH": f"{ROOT}:/usr/bin:/bin", "HOME": str(ROOT), "USER": "tester", "TZ": "UTC"}

POSTGRES = "postgresql://mete@127.0.0.1:1230/postgres"

# Runs a program as nobody. This namespace has no user but root.
AS_NOBODY = ["unshare", "--map-user=65534", "--map-group=65534"]

# The daemons' settings, here and in the tests. Nodes stay in their stored state for an hour.
CONFIGS = {
    "master.toml": '[liveness]\nsilence = "60m"\n[raft]\nsnapshot_log = "1MiB"\ntail_entries = 0',
    "batch.toml": '[framework]\nroles = ["batch", "research/vision"]\n'
    '[slurm.accounts]\nphysics = "research/vision"',
    "agent.toml": '[node]\nshare = "0.5,256MiB"\n[devices]\nplugins = "off"\n'
    '[tasks]\nview = "host"\ncontainers = "off"\n[security]\nshared = true\n'
    '[hooks]\nprolog = "/bin/true"\nepilog = "/bin/true"',
}

# The users of a secure cluster, with their grants. Jobs belong to nobody, whom every host knows.
USERS = {
    "nobody": "admin --user nobody",
    "viewer": "viewer --user viewer",
    "user": "user --group user --role research",
    "lead": "operator --group lead --role research",
    "operator": "operator --user operator",
    "blocked": "blocked --user blocked",
    "revoked": "admin --user revoked",
}

# Each of these commands needs a higher rank than the one before.
RANKED_COMMANDS = [
    "node list --timeout=5s",
    "submit --hold --role=research/vision -- true",
    "quota set research/vision --weight=3 --dry-run",
    "node deactivate n1 --dry-run",
    "token list",
]


def is_secure() -> bool:
    return Path("master/security").exists()


def environment(member: str) -> dict[str, str]:
    """Adds the member's credentials if it has joined a secure cluster."""
    home = Path(member).resolve()
    return ENV | {"METE_CREDENTIALS": str(home)} if (home / "security").exists() else ENV


def run(line: str, member: str = "nobody") -> subprocess.CompletedProcess[str]:
    args = [str(ROOT / "mete"), *shlex.split(line)]
    env = environment(member)
    return subprocess.run(
        args, env=env, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False
    )


def mete(line: str) -> str:
    result = run(line)
    if result.returncode != 0:
        sys.exit(f"mete {line}: {result.stderr}")
    return result.stdout


def items(line: str) -> Any:
    return json.loads(mete(f"{line} -o json"))["items"]


def start(member: str, line: str) -> subprocess.Popen[bytes]:
    args = [str(ROOT / "mete"), *shlex.split(line)]
    if is_secure() and line.startswith("agent"):
        # This namespace has one user, so an agent cannot switch to a job's owner.
        args = [*AS_NOBODY, *args]
    with open("daemons.log", "ab") as log:
        return subprocess.Popen(args, env=environment(member), stderr=log)


def stop(*daemons: subprocess.Popen[bytes]) -> None:
    for daemon in daemons:
        daemon.terminate()
        daemon.wait()


def until(what: str, condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 60
    while not condition():
        if time.monotonic() > deadline:
            sys.exit(f"timed out waiting for {what}\n{Path('daemons.log').read_text()}")
        time.sleep(0.05)


def until_output(line: str, text: str = "") -> None:
    until(line, lambda: (result := run(line)).returncode == 0 and text in result.stdout)


def write_json(path: Path, value: object) -> None:
    path.write_text(json.dumps(value, indent=1) + "\n")


def start_daemon(kind: str, flags: str) -> subprocess.Popen[bytes]:
    return start(kind, f"{kind} start --config {kind}.toml {flags}")


def start_master() -> subprocess.Popen[bytes]:
    master = start_daemon("master", f"--state-dir master --listen {MASTER}")
    until_output("status")
    return master


def start_batch(flags: str = "") -> subprocess.Popen[bytes]:
    batch = start_daemon("batch", f"--listen 127.0.0.1:1201 {flags}")
    until_output("batch list")
    return batch


def start_agent(number: int, flags: str = "") -> subprocess.Popen[bytes]:
    name = f"n{number}"
    if is_secure() and not Path(name).exists():
        mete(f"join --token-file agent.token --name {name} --state-dir {name}")
    return start(
        name,
        f"agent start --config agent.toml --name {name} --state-dir {name}"
        f" --run-dir {Path.cwd()}/run{number} --listen 127.0.0.1:{1210 + number}"
        f" --label rack=r{number} {flags}",
    )


def enrol_members() -> None:
    def join(kind: str, name: str, flags: str = "") -> None:
        token = mete(f"token create -q {kind} --name {name} {flags}")
        mete(f"join {token} --state-dir {name}")

    for user, grant in USERS.items():
        mete(f"access grant {grant}")
        join("user", user, f"--group {user}")
    mete("access rm user:revoked --yes")
    join("framework", "batch", "--run-as '*,nobody,operator'")
    join("framework", "web", "--role service --run-as nobody")
    join("login", "login")
    mete("token create framework --name kubernetes --privileged")
    Path("agent.token").write_text(mete("token create -q agent --uses 10"))


def submit(name: str, flags: str = "", script: str = "true") -> str:
    # Shims have the real clock. A job gets the fake one only if its agent sees it running.
    script = f"sleep 1; {script}" if name in ("ok", "failed", "array", "recent") else script
    line = f"submit --name {name} --chdir / --cpus 0.1 {flags} -- sh -c {shlex.quote(script)}"
    return mete(line).strip()


def record_postgres() -> None:
    """Has a batch framework write the queue's ended jobs to PostgreSQL, and dumps the database."""
    programs = max(Path("/usr/lib/postgresql").glob("*/bin/initdb")).parent

    def call(line: str) -> str:
        name, *args = shlex.split(line)
        return subprocess.check_output([*AS_NOBODY, programs / name, *args], text=True)

    call("initdb --pgdata=postgres --username=mete --auth=trust --encoding=UTF8 --no-locale --no-sync")
    call("pg_ctl start --pgdata=postgres --log=postgres.log -o '-p 1230 --unix_socket_directories='")
    batch = start_batch(f"--history-database {POSTGRES}")
    ended = len(ended_in_queue())
    count = f"psql -XAtq {POSTGRES} -c 'SELECT COUNT(*) FROM jobs'"
    exists = f"psql -XAtq {POSTGRES} -c \"SELECT to_regclass('jobs')\""
    until("PostgreSQL to have the jobs", lambda: "jobs" in call(exists) and int(call(count)) == ended)
    stop(batch)
    dump = call(f"pg_dump --no-owner {POSTGRES}")
    # Older versions of psql do not know these commands.
    Path("history.sql").write_text(re.sub(r"^\\(un)?restrict .*\n", "", dump, flags=re.MULTILINE))
    call("pg_ctl stop --pgdata=postgres")


def ended_in_queue() -> list[str]:
    return [job["job"] for job in items("batch list -A") if job["ended"]]


def archive_ended_jobs() -> None:
    """Moves the ended jobs out of the queue, so that only the history databases have them."""
    if not is_secure():
        record_postgres()
    ENV["METE_HISTORY__RECENT_JOBS"] = "0"
    batch = start_batch()
    del ENV["METE_HISTORY__RECENT_JOBS"]
    until("the ended jobs to leave the queue", lambda: not ended_in_queue())
    stop(batch)


def populate(out: Path) -> None:
    """Runs a cluster and leaves its directories and a backup."""
    master = start_master()
    until_output("quota set batch")
    mete("quota set / --overcommit --count matlab=4")
    mete("quota set service --weight 2 --max-band production")
    mete("quota set research --guarantee cpu=0.3,mem=64MiB --reserve cpu=0.1 --limit cpu=100")
    mete(
        "quota set research/vision --guarantee cpu=0.2 --limit gpu=8 --weight 1.5 --tier 1"
        " --grace 45s --min-runtime 2m --reclaim fair --strict-owner --movable"
        " --limit-delay 3m --starve-after 4m --reserve-depth 2"
    )
    mete("quota set shares --guarantee mem=10% --reserve mem=1% --limit cpu=50%,mem=90%")
    mete("quota set lab --guarantee gpu=1,count/matlab=1 --limit count/matlab=2,disk=1TiB,xcpu=4")
    mete("usage retention 730d --yes")
    if is_secure():
        enrol_members()
    agent = start_agent(1)
    others = [
        start_agent(2, "--label taint/maintenance=disk --device gpu/a100=GPU-1"),
        start_agent(3, "--share 2,1GiB"),
        start_agent(6, "--share 1,256MiB"),
        start_agent(4),
    ]
    for number in (1, 2, 3, 4, 6):
        until_output(f"node show n{number} --check")
    stop(others.pop())
    mete("node rm n4 --yes")
    mete("node deactivate n2 --reason 'disk replacement'")
    mete(f"quota apply -f {out}/roles.toml")
    mete("calendar book current --role lab --guarantee cpu=0.1 --end 2094-01-01 --running keep")
    mete("calendar maintain removed --nodes n2 --start 2098-01-01 --duration 1h --running keep")
    Path("policy.toml").write_text((out / "policy.toml").read_text() + "[users.removed]\nweight = 2\n")
    mete("policy apply -f policy.toml --yes")
    mete("node deactivate n3")
    mete("node deactivate n6")
    batch = start_batch()
    service = start("web", "service start --name web --cpus 0.1 --memory 16MiB -- sleep 3600")
    until_output("task list --framework web --state running -o name", "web")
    ended = [
        submit("ok", "--role research/vision"),
        submit("failed", "--retries 1", "exit 3"),
        submit("array", "--array 0-3", "exit $((METE_INDEX == 2))"),
    ]
    for job in ended:
        run(f"batch wait {job}")
    held = submit("held", "--hold --env GREETING=hello", 'echo "$GREETING from $METE_JOB"')
    submit("dependent", f"--after {held}:ok")

    # Force a snapshot, so that everything below is only in the log. The padding compresses to nothing.
    snapshots = set(Path("master").glob("snap-*"))
    sbatch = "slurm sbatch --export=NONE --chdir=/ --output=/dev/null"
    for letter in "ab":
        Path("padding.sh").write_text(f"#!/bin/sh\n#{letter * 600_000}\n")
        mete("batch cancel " + mete(f"{sbatch} --parsable --hold padding.sh"))
    until("a snapshot", lambda: bool(set(Path("master").glob("snap-*[0-9]")) - snapshots))
    mete("quota set research --limit cpu=200")
    mete(f"policy apply -f {out}/policy.toml --yes")
    mete("calendar rm removed --yes")
    mete("calendar set current --comment changed")
    mete(
        "calendar maintain weekly --nodes n2 --repeat weekly --start 2098-01-01T06:00 --duration 1h"
        " --time-zone America/New_York --running keep"
    )
    submit("pending", "--constraint rack=r2 --tolerate maintenance --gpus 1:a100")
    mete(f"batch cancel {submit('cancelled', '--hold')}")

    # A Slurm job needs a whole CPU. n3 runs them, and n6 is the second node of the heterogeneous one.
    mete("node reactivate n3")
    steps = "srun -J first true; srun -J second false; sleep 1"
    mete(f"{sbatch} -J archived -A physics -p short -q debug --comment=note --wait --wrap='{steps}'")
    stop(batch)
    archive_ended_jobs()
    batch = start_batch()
    run(f"batch wait {submit('recent', '--array 0-1 --retries 1', 'exit $METE_INDEX')}")

    submit("capped", "--qos paused")
    submit("reserved", "--reservation course")
    # These share one stored environment and one stored script.
    Path("shared.sh").write_text(f"#!/bin/sh\n# {'script ' * 300}\necho \"$OWN ${{#LARGE}}\"\n")
    for own in ("first", "second"):
        variables = f"--env LARGE={'x' * 2000} --env OWN={own}"
        mete(f"submit --name shared-{own} --hold --chdir / --cpus 0.1 {variables} shared.sh")
    mete("batch session start session --chdir / --max 2 -- cat")
    for file in sorted(out.glob("jobs/*")):
        mete(f"submit {file}")
    mete("framework set web --suppress")

    mete(f"{sbatch} -J sbatch-ended -A physics -t 5 --mem=64M --comment=note --wait --wrap='sleep 1'")
    mete(f"{sbatch} -J sbatch-array --hold --array=1-5:2%1 --qos=high --nice=100 --wrap=true")
    mete(f"{sbatch} -J sbatch-steps --hold -n 2 --mem-per-cpu=64M --wrap='srun true'")
    mete(f"{sbatch} -J sbatch-held --hold -n 1 --wrap='exit $((SLURM_NTASKS + 4))'")
    mete(f"{sbatch} -J sbatch-het --hold --mail-type=END --mem=64M : -n 2 --mem=32M --wrap=true")
    mete("node drain n3 --yes")

    # This task ends while its agent is down. The next agent records the exit but has no master.
    script = f"until [ -e {Path.cwd()}/exit ]; do sleep 0.1; done; echo stored output; exit 7"
    job = submit("offline", "--ports 1", script)
    mete(f"batch wait {job} --for running")
    stop(batch, service)
    until(
        "frameworks to leave",
        lambda: "connected" not in {row["state"] for row in items("framework list")},
    )
    mete("admin snapshot save backup")
    # SIGKILL leaves the newest entries in the write-ahead log only.
    master.kill()
    master.wait()
    stop(agent, *others)
    Path("exit").touch()
    until("the task to exit", lambda: any(Path("run1").glob("**/exit*")))
    agent = start_agent(1)
    # Without a master, a secure agent answers no client.
    until("the exit to be recorded", lambda: any(Path("n1/tasks").glob("t-offline*/end")))
    stop(agent)


def record_state(out: Path, archive: str, init_flags: str) -> None:
    (ROOT / archive).mkdir()
    os.chdir(ROOT / archive)
    ENV["METE_SOCKET_DIR"] = str(ROOT / "sockets")
    ENV["METE_MASTER"] = MASTER
    # Otherwise the jobs of a secure cluster would get the variables of the fake clock.
    ENV["METE_EXPORT_ALL"] = "false"
    ENV["XDG_STATE_HOME"] = str(ROOT / archive / "state")
    ENV["LD_PRELOAD"] = str(next(Path("/usr/lib").glob("**/faketime/libfaketimeMT.so.1")))
    ENV["FAKETIME"] = f"+{FAKE_NOW - int(time.time())}"
    ENV["FAKETIME_DONT_FAKE_MONOTONIC"] = "1"
    for name, text in CONFIGS.items():
        Path(name).write_text(text + "\n")
    mete(f"master init --state-dir master {init_flags}")
    populate(out)
    # It identifies this machine. Delete it when moving an agent's directory.
    Path("n1/host").unlink()
    # The master recreates its 64 MiB of reserved space.
    Path("master/RESERVE").unlink()
    tar = ["tar", "--owner=0", "--group=0", "--numeric-owner", "--sort=name", "-rf", "state.tar"]
    extras = ["backup.ca-key", "agent.token", "batch", *USERS] if is_secure() else ["history.sql"]
    subprocess.run([*tar, "master", "n1", "state", "backup", *CONFIGS, *extras], check=True)

    # The expected answers are those of the release itself after a restart.
    master = start_master()
    queries = ["quota tree", "quota history", "node list", "framework list", "task list"]
    queries += ["admin snapshot inspect backup", "usage retention"]
    queries += ["usage report --role research"]
    queries += ["calendar list", "policy export", "policy history"]
    if is_secure():
        queries += ["access list", "access members", "token list"]
    queries += [f"quota show {role['name']}" for role in items("quota tree")]
    queries += [f"framework show {row['name']}" for row in items("framework list")]
    answers = {query: items(query) for query in queries}
    for node in answers["node list"]:
        if node["state"] == "recovering":
            del node["state_since"]  # The time of this restart.
    write_json(Path("master.json"), answers)
    batch = start_batch()
    queries = ["batch list -A", "batch history -A", "batch session list"]
    if any(job["ended"] < "2090" for job in items("batch history -A")):
        sys.exit("a job ended by the real clock and would expire; record again")
    jobs = {job["name"] for query in queries for job in items(query)}
    queries += [f"batch show {job}" for job in sorted(jobs)]
    write_json(Path("batch.json"), {query: items(query) for query in queries})
    if is_secure():
        rights = {
            user: {line: run(line, user).returncode == 0 for line in RANKED_COMMANDS}
            for user in USERS
        }
        write_json(Path("rights.json"), rights)
    stop(batch, master)
    subprocess.run([*tar, *sorted(Path().glob("*.json"))], check=True)
    subprocess.run(["gzip", "-9n", "state.tar"], check=True)
    shutil.copy("state.tar.gz", out / f"{archive}.tar.gz")


def main() -> None:
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    if os.getpid() != 1:
        namespaces = ["--map-root-user", "--mount", "--uts", "--net", "--pid", "--mount-proc"]
        os.execvp("unshare", ["unshare", *namespaces, "--kill-child", sys.executable, *sys.argv])
    binary, out = (Path(arg).resolve() for arg in sys.argv[1:])
    ROOT.mkdir(exist_ok=True)
    setup = f"""
        mount -t tmpfs tmpfs {ROOT}
        mount -t tmpfs tmpfs /sys/fs/cgroup
        mount -t tmpfs tmpfs /dev/shm
        cd {ROOT}
        ln -s {shlex.quote(str(binary))} mete
        echo 11111111-1111-4111-8111-111111111111 > boot_id
        mount --bind boot_id /proc/sys/kernel/random/boot_id
        hostname example
        ip link set lo up
    """
    subprocess.run(["sh", "-ec", setup], check=True)
    os.chdir(ROOT)
    record_state(out, "state", "")
    record_state(out, "secure", f"--secure --advertise {MASTER}")


if __name__ == "__main__":
    main()
