"""Runs the guide's `sh` blocks that need whole hosts: their ports, accounts, sshd, containerd and GPUs."""

import re
from contextlib import ExitStack

import pytest
from guide import Page, fill
from hosts import CONTAINERD, IMPORT, Host, install_open, install_secure, installation, require, tokens_in
from pages import assert_shown, blocks

pytestmark = pytest.mark.long

SSHD = "mkdir -p /run/sshd; exec /usr/sbin/sshd -De -f /dev/null -o UsePAM=yes -h ~/.ssh/id_ed25519"


@pytest.fixture
def host(tmp_path):
    with Host("n7", tmp_path) as host:
        yield host


def install_on_several_hosts(stack, directory, masters):
    """Returns the hosts by name. Root and ada may log in to each with ssh."""
    first = stack.enter_context(Host("m1", directory))
    for name in [*masters, "n1", "login"]:
        stack.enter_context(Host(name, directory, beside=first, gpus=name == "n1"))
    hosts = {it.name: it for it in first.network}

    install_secure(first, masters=[hosts[it] for it in masters], node=hosts["n1"], login=hosts["login"])

    key = first.run("ssh-keygen -qt ed25519 -N '' -f key; cat key")
    for host in hosts.values():
        host.write("/etc/ssh/ssh_config", "StrictHostKeyChecking no\n")
        for user in ("root", "ada"):
            host.run(
                "umask 077; mkdir .ssh; cd .ssh; cat >id_ed25519; ssh-keygen -yf id_ed25519 >authorized_keys", user, key
            )
        host.daemon("sshd", SSHD, "Server listening")
    return hosts


def assert_link_opens(host, printed, user="root"):
    link = re.search(r"http://\S+", printed)[0]
    assert "<title>" in host.run(f"curl -fsSL --cookie-jar cookies '{link}'", user)


def test_one_host_is_installed(host):
    init, *joins, job = installation()[0]
    tokens = tokens_in(host.run(init))
    for line in joins:
        host.run(fill(line, tokens))
    host.run("useradd --create-home bob")
    assert "(ada)" in host.run(job, "ada")
    assert "(bob)" in host.run(job, "bob")
    secret = host.run("TOKEN=hunter2 mete submit -q --hold true", "ada").strip()
    assert "hunter2" in host.run(f"mete show -o json {secret}", "ada")
    assert "hunter2" not in host.run(f"mete show -o json {secret}; ! mete cancel {secret}", "bob")


def test_open_cluster_serves_only_root(host):
    install_open(host)
    assert host.run("mete run echo hello") == "hello\n"
    assert "serves only" in host.run("! mete run --master 127.0.0.1:7443 id 2>&1", "ada")


def test_several_hosts_are_installed_and_upgraded(tmp_path):
    with ExitStack() as stack, Page("operate/upgrades") as page:
        hosts = install_on_several_hosts(stack, tmp_path, ["m2", "m3"])
        hosts["m1"].until("mete -o json admin raft status | grep -o '\"voter\": *true' | wc -l | grep -x 3")
        job = hosts["login"].run("mete submit -q sleep 4242", "ada").strip()
        task = hosts["n1"].until("pgrep -xf 'sleep 4242'")
        before = {name: it.run("cat /run/mete-*.pid") for name, it in hosts.items()}

        # There is no package to install, so this does only what it would do last.
        for host in hosts.values():
            host.write("/usr/local/bin/apt-get", "#!/bin/sh\nsystemctl restart $(basename -s .pid /run/mete-*.pid)\n")
        script = page.script({"n{1..20}": "n1", "apt-get": "/usr/local/bin/apt-get"})
        assert hosts["m1"].run(script).endswith("upgrade complete\n")
        assert all(it.run("cat /run/mete-*.pid") != before[name] for name, it in hosts.items())
        assert hosts["n1"].run("pgrep -xf 'sleep 4242'") == task
        hosts["login"].until(f"mete ps | grep {job}.*RUNNING", "ada")


def test_job_is_entered_with_ssh(tmp_path):
    with ExitStack() as stack, Page("ssh") as page:
        hosts = install_on_several_hosts(stack, tmp_path, [])
        login, node = hosts["login"], hosts["n1"]

        # The simulated driver has no nvidia-smi.
        submit, shell, command, forward = page.lines({"nvidia-smi": "printenv CUDA_VISIBLE_DEVICES"})
        job = login.run(submit, "ada").strip()
        assert job in login.run(shell, "ada", "cat /proc/self/cgroup")
        assert login.run(command, "ada") == "0\n"
        node.run("echo 'greet() { echo hello; }' >.bashrc", "ada")
        assert login.run("mete ssh dev greet", "ada") == "hello\n"
        node.run("sed -i '/^ada:/s#/bin/bash#/bin/absent#' /etc/passwd")
        assert "shell /bin/absent does not exist" in login.run("! mete ssh dev true 2>&1", "ada")
        node.run("sed -i s#/bin/absent#/bin/bash# /etc/passwd")
        login.run("mkdir data; echo sample >data/file", "ada")
        login.run(page.script(), "ada")
        login.daemon("server", "mete ssh dev python3 -um http.server -b 127.0.0.1 -d /tmp 8888", "Serving", "ada")
        login.start(forward, "ada")
        assert login.until("curl -fs localhost:8888/data/file") == "sample\n"

        assert job not in login.run("ssh n1 cat /proc/self/cgroup", "ada")
        node.run(f"export DEBIAN_FRONTEND=noninteractive; {page.script()}")
        assert job in login.run("ssh n1 cat /proc/self/cgroup", "ada")
        login.run(f"mete cancel {job}; ! mete wait {job}", "ada")
        assert "no running job" in login.run("! ssh n1 true 2>&1", "ada")


def test_web_page_opens(tmp_path):
    with ExitStack() as stack, Page("web") as page:
        hosts = install_on_several_hosts(stack, tmp_path, [])
        for name, line in zip(("ui", "demo"), page.lines(), strict=True):
            assert_link_opens(hosts["login"], hosts["login"].daemon(name, line, "http://", "ada"), "ada")
        laptop = hosts["n1"]
        assert_link_opens(laptop, laptop.daemon("ssh", page.script({"LOGIN-HOST": "login"}), "http://", "ada"), "ada")


def test_development_cluster_starts(host):
    with Page("quick-start") as page:
        host.start(page.script(), "ada")
        assert host.until("mete run echo hello 2>/dev/null", "ada") == "hello\n"


def test_simulated_cluster_starts(host):
    with Page("quota") as page:
        host.start(page.script(), "ada")
        host.until("mete quota tree | grep physics; mete quota tree | grep chemistry", "ada")
        host.until("mete node list -o name | wc -l | grep -x 2", "ada")


def test_containers_run_and_gpus_pass_the_check(tmp_path):
    with Host("n7", tmp_path, gpus=True) as host:
        host.start_containerd()
        host.save_image("python:3.12", "ubuntu:24.04")
        host.run(f"ctr {IMPORT}; mkdir /data")
        with Page("operate/containers") as page:
            install_open(host, "mete-batch")
            assert_shown(
                ["containers ok …containerd…"], host.run(f"export METE_MASTER=127.0.0.1:7443; {page.script()}")
            )
        host.run("systemctl enable --now mete-agent")
        with Page("jobs") as page:
            assert host.run(page.script()) == "1\n"
        with Page("operate/gpus") as page:
            host.run(page.script())
            assert host.run("cat report.txt").count("ran a kernel") == 16, "eight GPUs, with and without the image"


def test_second_containerd_runs_container_jobs(host):
    (settings,) = (it.text for it in blocks("docs/operate/kubelet.md", "toml") if "containerd.toml" in it.text)
    host.write("/etc/mete/containerd.toml", settings + CONTAINERD)
    host.run("mount --mkdir -t tmpfs empty /var/lib/mete-containerd")
    install_open(host, "mete-batch")
    with Page("operate/kubelet") as page:
        containerd, agent = page.lines()
        host.daemon("containerd", containerd, "successfully booted")
        host.daemon("agent", agent, "is registered")
    host.save_image("python:3.12")
    host.run(f"ctr -a {agent.split()[-1]} {IMPORT}")
    assert host.run("mete run --image python:3.12 -- python -c 'print(1)'") == "1\n"


def test_steps_run_and_are_reported(host):
    (apptainer,) = require("apptainer")
    install_open(host)
    host.save_image()
    host.run("mkdir /data; echo sample >/data/file")
    host.write("solver", "#!/bin/sh\necho solver $SLURM_PROCID\n")
    host.write("case", "#!/bin/sh\necho case $1 >started\nexec sleep infinity\n")
    host.write("train.py", "import os; print(os.getcwd(), open('/data/file').read(), os.access('/data', os.W_OK))")
    with Page("slurm-steps") as page:
        # The step that still runs is the second.
        solver, case, report = page.lines({"41.0": "$SLURM_JOB_ID.1", "41": "$SLURM_JOB_ID"})
        started = "timeout 60 sh -c 'until grep -s case started; do sleep 0.1; done'"
        host.write("job", f"#!/bin/bash -e\n{solver}\n{case}\n{started}\n{report}")
        printed = host.run("salloc -n2 --mem=3G ./job")
        assert sorted(re.findall("solver [0-9]$", printed, re.MULTILINE)) == ["solver 0", "solver 1"]
        assert_shown(
            ["case 7", "JobID … MaxRSS …", "….1 cpu=1,…", "….0 solver … COMPLETED …", "….1 case … RUNNING …"], printed
        )

        script = page.script({"registry.example#team/train:3": "docker-archive:/tmp/image.tar"})
        assert host.run(f"PATH=$PATH:{apptainer}; {script}").split() == ["/project", "sample", "False"]
