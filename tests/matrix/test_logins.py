"""Users enter their jobs with OpenSSH, through `mete ssh` and through a node's sshd.

lab1 has the master and is the login host. lab2 and lab3 are nodes with simulated GPUs.
"""

import json
import os
import re
import shlex
import shutil
import uuid

import lab as hosts
import pytest
from lab import read_until
from machine import PACKAGE, ROOT, TESTS, remove_cgroups
from mete.testing import wait_until

pytestmark = pytest.mark.long

PAM = shlex.quote(str(PACKAGE / "pam"))
TOOLS = ("cc", "ip", "pam-auth-update", "rsync", "ssh", "sshd")
# The directories that the set-up changes. All hosts share a copy.
COPIED = "/etc /usr/share/pam-configs /var/lib/pam /var/cache/debconf"
COPY = f"for it in {COPIED}; do mkdir -p {ROOT}/copy$it; cp -a $it/. {ROOT}/copy$it; done"
MOUNT = f"for it in {COPIED}; do mount --bind {ROOT}/copy$it $it; done"
CONFIGURE = f"""set -e
printf 'tty:x:5:\\nlab:x:500:user1\\nmete-ssh:x:501:user3\\n' >>/etc/group
echo sshd:x:100:100::/run/sshd:/bin/false >>/etc/passwd
sed -i 's#/bin/sh$#/bin/bash#' /etc/passwd
cut -d: -f1 /etc/passwd | sed 's/$/:*:1::::::/' >/etc/shadow
for it in 1 2 3; do echo 10.0.0.$it lab$it >>/etc/hosts; done
printf 'StrictHostKeyChecking no\\nLogLevel INFO\\nBatchMode yes\\n' >/etc/ssh/ssh_config
sed s#/usr/bin/mete#{ROOT}/bin/mete# {PAM}/mete >/etc/pam.d/mete
cp {PAM}/profile /usr/share/pam-configs/mete
DEBIAN_FRONTEND=noninteractive pam-auth-update --enable mete
mete slurm link {ROOT}/bin
"""
MASTER = "mete master start --state-dir /run/master --listen 0.0.0.0:7443"
SSHD = "mkdir -p /run/sshd; /usr/sbin/sshd -f /dev/null -o UsePAM=yes -h ~/.ssh/id_ed25519"
# An allowed GPU has no driver, so it fails with ENXIO.
USABLE_GPUS = "for it in /dev/nvidia[0-7]; do cat $it 2>&1 | grep -q 'device or address' && echo $it; done; true"


@pytest.fixture(scope="module")
def lab():
    if os.geteuid() or not all(map(shutil.which, TOOLS)):
        pytest.skip(f"needs root and {', '.join(TOOLS)}")
    cgroup = f"mete-logins-{uuid.uuid4().hex[:8]}"
    try:
        with hosts.start() as lab:
            set_up(lab, cgroup)
            yield lab
    finally:
        wait_until(lambda: remove_cgroups(f"{cgroup}-*"), "the cgroups to be empty")


def set_up(lab, cgroup):
    def root(host, line):
        return lab.run(host, line, user="root")

    def start(host, line, ready):
        log = f"/run/{uuid.uuid4().hex}.log"
        lab.spawn(host, f"exec >{log} 2>&1; {line}", "root")
        wait_until(lambda: ready in lab.run(host, f"cat {log}", None, "root"), line)

    root("lab1", COPY)
    for host in ("lab1", "lab2", "lab3"):
        root(host, MOUNT)
    root("lab1", CONFIGURE)
    for user in ("root", "user1", "user2", "user3"):
        lab.run("lab1", "ssh-keygen -qt ed25519 -N '' -f ~/.ssh/id_ed25519; cp .ssh/{*.pub,authorized_keys}", user=user)
    output = root("lab1", "mete master init --secure --state-dir /run/master")
    start("lab1", MASTER, "master listens")
    start("lab1", re.search(r"framework +(mete join .*)", output)[1] + " --state-dir /run/batch", "batch listens")
    for host in ("lab2", "lab3"):
        root(host, f"mete join --state-dir /run/agent {root('lab1', 'mete token create agent -q 2>/dev/null')}")
        agent = f"mete agent start --state-dir /run/agent --cgroup-root /{cgroup}-{host}"
        start(host, f"'{TESTS}/gpu/simulate' /run/gpus bash -c '{SSHD}; exec {agent}'", "is registered")
    lab.restart_master = lambda: start("lab1", MASTER, "master listens")
    for user in ("user1", "user2"):
        lab.run("lab1", "mete ssh --print-config >>.ssh/config", user=user)


@pytest.fixture(autouse=True)
def cancel_jobs(lab):
    yield
    lab.run("lab1", "scancel -u user1; scancel -u user2", user="root")
    wait_until(lambda: not lab.run("lab1", "squeue -h", user="root"), "an empty queue")


def start_job(lab, flags="", user="user1", prefix=""):
    line = f"{prefix} mete submit -q --name dev --cpus 0.1 --constraint node=lab2 {flags} sleep infinity 2>/dev/null"
    job = lab.run("lab1", line, user=user).strip()
    lab.run("lab1", f"mete wait --for running {job}", user=user)
    return job


@pytest.fixture(params=["mete ssh dev", "ssh dev.mete", "ssh -q lab2"])
def ssh(request):
    """Each way into the job `dev`."""
    return request.param


def test_session_has_the_jobs_cgroup_and_gpus(lab, ssh):
    jobs = {user: start_job(lab, "--gpus 1", user) for user in ("user1", "user2")}
    seen = set()
    for user, job in jobs.items():
        expected = lab.run("lab1", f"mete batch exec {job} -- cat /proc/self/cgroup", user=user)
        assert job in expected
        assert lab.run("lab1", f"{ssh} cat /proc/self/cgroup", user=user) == expected
        [gpu] = lab.run("lab1", f"{ssh} {shlex.quote(USABLE_GPUS)}", user=user).split()
        seen.add(gpu)
    assert len(seen) == 2


def test_session_is_counted_and_ends_with_the_job(lab, ssh):
    job = start_job(lab, "--memory 300M")
    work = "dd if=/dev/zero bs=150M count=1 | sleep 4; "
    work += "setsid nohup sleep 4242 &>/dev/null & echo ready; sleep 4243"
    session = lab.spawn("lab1", f"{ssh} {shlex.quote(work)}")
    read_until(session, "ready")
    lab.run("lab1", f"mete cancel {job}; mete wait {job}", succeeds=False)
    assert session.wait(60) != 0
    lab.run("lab2", "pgrep -f 'sleep 424[23]'", succeeds=False)
    [element] = json.loads(lab.run("lab1", f"mete show {job} -o json"))["items"][0]["elements_list"]
    assert element["usage"]["memory_peak_bytes"] > 150 << 20


def test_user_without_a_job_is_refused(lab):
    job = start_job(lab, user="user2")
    assert "user1 has no running job on this node" in lab.run("lab1", "ssh lab2 true", succeeds=False)
    assert "no running job" in lab.run("lab1", "ssh lab3 true", succeeds=False, user="user2")
    for line in (f"mete ssh {job} true", f"ssh {job}.mete true"):
        assert "belongs to 'user2'" in lab.run("lab1", line, succeeds=False)
    assert "--login" in lab.run("lab2", "squeue", succeeds=False)


def test_root_and_the_group_get_in_without_mete(lab):
    lab.run("lab1", "sed -i s#bin/mete#bin/gone# /etc/pam.d/mete", user="root")
    try:
        for user in ("root", "user3"):
            assert lab.run("lab1", "ssh -q lab3 id -un", user=user) == f"{user}\n"
        lab.run("lab1", "ssh lab3 true", succeeds=False)
    finally:
        lab.run("lab1", "sed -i s#bin/gone#bin/mete# /etc/pam.d/mete", user="root")


def test_users_variables_do_not_reach_the_helper(lab):
    start_job(lab)
    lab.run("lab1", "echo METE_RUN_DIR=/nowhere >.pam_environment")
    assert lab.run("lab1", "ssh -q lab2 printenv METE_RUN_DIR; rm .pam_environment") == "/nowhere\n"


def test_rules_in_an_unsafe_order_admit_no_user(lab):
    start_job(lab)
    lab.run("lab2", "sed -i '1i session required pam_env.so user_readenv=1' /etc/pam.d/sshd", user="root")
    try:
        assert "your variables to root" in lab.run("lab1", "! ssh lab2 true")
    finally:
        lab.run("lab1", "ssh -q lab2 sed -i 1d /etc/pam.d/sshd", user="root")


def test_job_without_its_directory_can_be_entered(lab):
    start_job(lab, prefix="mkdir gone && cd gone &&")
    assert lab.run("lab1", "rmdir gone && mete ssh dev echo in") == "in\n"


def test_attach_takes_the_name_of_ones_own_job(lab):
    start_job(lab, user="user2")
    script = "mete submit -q --name dev --cpus 0.1 -- yes mine 2>/dev/null"
    lab.run("lab1", f"mete wait --for running $({script})")
    assert "mine" in lab.run("lab1", "mete task attach dev | head -3", None)


def test_session_survives_a_restart_of_the_master(lab, ssh):
    start_job(lab)
    session = lab.spawn("lab1", f"rm -f go; {ssh} 'echo ready; until [ -e go ]; do sleep 0.1; done; echo still here'")
    read_until(session, "ready")
    lab.run("lab1", "pkill -f '^mete master'; pidwait -f '^mete master'", None, "root")
    lab.restart_master()
    lab.run("lab1", "touch go")
    assert session.stdout.read() == b"still here\n" and session.wait() == 0


def test_shell_has_a_terminal_and_the_jobs_environment(lab):
    lab.run("lab1", "mkdir -p project")
    start_job(lab, prefix="cd project; PATH=/opt/mine:$PATH LINES_2=$'a\\nb' SSH_AUTH_SOCK=/stale")
    typed = 'tty; echo "[${PATH%%:*} $(pwd -P) ${LINES_2@Q} $SSH_AUTH_SOCK]"; exit 7'
    output = lab.run("lab1", f"echo {shlex.quote(typed)} | mete ssh dev -tt; echo status $?")
    assert "/dev/pts/" in output and output.endswith("status 7\n")
    assert f"[/opt/mine {ROOT}/home/user1/project $'a\\nb' ]" in output


def test_files_and_ports(lab):
    start_job(lab)
    copy = "rsync data dev.mete:/tmp/a && scp -q dev.mete:/tmp/a back && cmp data back"
    lab.run("lab1", f"head -c 20M /dev/urandom >data; {copy}")
    server = lab.spawn("lab1", "mete ssh dev -L 8001:localhost:8002 ./python -um http.server -b 127.0.0.1 -d /tmp 8002")
    read_until(server, "Serving")
    lab.run("lab1", "curl -sS localhost:8001/a | cmp data")


def test_nodes_and_elements_are_chosen(lab):
    job = lab.run("lab1", "sbatch --parsable -N2 --wrap 'sleep infinity'").strip()
    lab.run("lab1", f"mete ssh {job} true")
    for node in ("lab2", "lab3"):
        assert lab.run("lab1", f"ssh {job}+{node}.mete 'hostname; echo $SLURM_JOB_ID'") == f"{node}\n{job}\n"
    assert "does not run on lab1" in lab.run("lab1", f"mete ssh {job}+lab1", succeeds=False)
    lab.run("lab1", f"scancel {job}")
    array = start_job(lab, "--array 4-5")
    assert lab.run("lab1", f"mete ssh {array}/5 printenv METE_INDEX 2>/dev/null") == "5\n"
    assert lab.run("lab1", f"ssh {array}_4.mete printenv METE_INDEX 2>/dev/null") == "4\n"
    assert "choose one" in lab.run("lab1", f"mete ssh {array}", succeeds=False)


def test_waiting_job_is_waited_for(lab):
    job = lab.run("lab1", "mete submit -q --hold sleep infinity 2>/dev/null").strip()
    session = lab.spawn("lab1", f"mete ssh {job} printenv METE_JOB")
    read_until(session, "waits")
    lab.run("lab1", f"mete batch release {job}")
    assert session.stdout.read().decode().endswith(f"{job}\n")


def test_suspension_reaches_sessions(lab, ssh):
    job = lab.run("lab1", "sbatch --parsable -J dev -w lab2 --wrap 'sleep infinity'").strip()
    lab.run("lab1", f"mete wait --for running {job}")
    read_until(lab.spawn("lab1", f"{ssh} 'echo ready; exec sleep 4244'"), "ready")

    def state():
        return lab.run("lab2", "ps -o state= -p $(pgrep -fx 'sleep 4244')", succeeds=None)

    wait_until(lambda: state() == "S\n")
    lab.run("lab1", f"scontrol suspend {job}", user="root")
    wait_until(lambda: state() == "T\n")
    assert "suspended" in lab.run("lab1", f"{ssh.replace('-q', '')} true", succeeds=False)
    lab.run("lab1", f"scontrol resume {job}", user="root")
    wait_until(lambda: state() == "S\n")


def test_slurms_commands_work_in_a_session(lab):
    job = lab.run("lab1", "sbatch --parsable -w lab2 --wrap 'sleep infinity'").strip()
    lab.run("lab1", f"mete wait --for running {job}")
    line = f"PATH={ROOT}/bin:$PATH; squeue -ho %i; srun --overlap --jobid {job} hostname"
    assert lab.run("lab1", f"ssh -q lab2 '{line}'") == f"{job}\nlab2\n"
    assert lab.run("lab1", f"mete ssh {job} env -i {ROOT}/bin/squeue -ho %i") == f"{job}\n"


def test_job_has_the_current_group(lab):
    for submit in ('sbatch -QW -o group --wrap "id -gn"; cat group', "mete run id -gn"):
        assert lab.run("lab1", f"sg lab -c '{submit}'") == "lab\n"
        assert lab.run("lab1", submit) == "user1\n"
    notice, group = sorted(lab.run("lab1", "mete run --env METE_GID=501 id -gn").splitlines())
    assert "does not list you in group 501" in notice and group == "user1"
    lab.run("lab1", "sg lab -c 'mete submit --name dev sleep infinity'")
    assert lab.run("lab1", "mete ssh dev -tt id -gn 2>/dev/null") == "lab\r\n"


def test_export_none_loads_the_users_profile(lab):
    profile = "echo noise; export SCRATCH=/scratch/$USER PATH=$HOME/bin:$PATH A=profile; sleep 600 &"
    lab.run("lab1", f"echo {shlex.quote(profile)} >.profile")
    line = "PATH=/mine:$PATH sbatch -QW -o out --export={} --wrap 'echo $SCRATCH $A $(echo $PATH | cut -d: -f2)'; cat out"
    assert lab.run("lab1", line.format("NONE")) == f"/scratch/user1 profile {ROOT}/home/user1/bin\n"
    assert lab.run("lab1", line.format("A=7,PATH")) == "/scratch/user1 7 /mine\n"
    assert lab.run("lab1", line.format("ALL")) == "/mine\n"
    lab.run("lab1", "sbatch -J dev --export=NONE --wrap 'sleep infinity'")
    assert lab.run("lab1", "mete ssh dev -o LogLevel=QUIET printenv SCRATCH 2>/dev/null") == "/scratch/user1\n"
    output = lab.run("lab1", f"echo exit >.profile; {line.format('NONE')}; rm .profile")
    assert re.fullmatch(r".*Unable to get user's local environment.*\n/usr/local/bin\n", output)
