"""What monitoring tools read: `sdiag`, `sreport` and the load of nodes, and then the tools themselves."""

import re
from pathlib import Path

import pytest
import sites
from mete.testing import wait_until
from test_clients import outage
from test_step_containers import enroot_image, with_root_directory
from test_tools import installed

RECENTLY = "start=now-3hours end=now+1hour"
BY_ACCOUNT = "cluster AccountUtilizationByUser"


def diagnostics(site):
    """The numbers above the section on backfilling, which repeats some names."""
    text = site.out("sdiag").partition("Backfilling stats")[0]
    return {key: int(number) for key, number in re.findall(r"^\t?(\w[\w ]+): +(\d+)$", text, re.MULTILINE)}


def test_sdiag(site):
    before = diagnostics(site)
    jobs = [site.submit("true"), site.submit("exit 3"), site.submit("true", "-H")]
    site.run("scancel", jobs[2])
    assert [site.wait(it) for it in jobs] == ["COMPLETED", "FAILED", "CANCELLED"]
    after = diagnostics(site)
    expected = {"submitted": 3, "started": 2, "completed": 2, "canceled": 1, "failed": 0}
    assert {it: after[f"Jobs {it}"] - before[f"Jobs {it}"] for it in expected} == expected
    site.submit("sleep 600", "--array=1-3%1")
    wait_until(lambda: diagnostics(site).items() >= {("Jobs pending", 2), ("Jobs running", 1)}, "the job states")
    after = diagnostics(site)
    assert after["Total cycles"] > 0 and 0 < after["Mean cycle"] <= after["Max cycle"] >= after["Last cycle"]


def test_sdiag_after_a_restart(mete):
    mete.wait(mete.submit("sleep 600"), "RUNNING")
    with outage(mete):
        failed = mete.run("mete --timeout 1s slurm sdiag", check=False)
    assert failed.returncode == 1 and failed.stderr.startswith("slurm_get_statistics: Unable to contact")
    assert diagnostics(mete).items() >= {("Jobs submitted", 0), ("Jobs running", 1)}


def test_load(site):
    def measured():
        words = site.out("sinfo -h -n n1 -O CPUsLoad,FreeMem").split()
        return "N/A" not in words and words

    load, free_mib = wait_until(measured, "a report of the load")
    total_kib = Path("/proc/meminfo").read_text().split()[1]
    threads = Path("/proc/loadavg").read_text().split()[3].split("/")[1]
    assert 0 <= float(load) < int(threads) and 0 < int(free_mib) < int(total_kib) / 1024


def report(site, words, **options):
    return [it.split("|") for it in site.out(f"sreport -nP -t seconds {words} {RECENTLY}", **options).splitlines()]


QUOTA = """
[roles."lab/bio"]
account = "bio"

[quota.roles.lab]

[quota.roles."lab/bio"]
"""
ACCOUNTS = """\
add account lab
add account bio parent=lab
add user u1,u2 account=bio,batch
"""


@pytest.fixture(scope="module", params=["mete", pytest.param("slurm", marks=pytest.mark.long)], ids="on_{}".format)
def used(request):
    """A new site in which three jobs have run, with 9, 3 and 1 CPUs."""
    is_mete = request.param == "mete"
    if not (sites.IS_ROOT if is_mete else sites.can_start_slurm()):
        pytest.skip("a site needs root, and Slurm `cargo xtask setup --long`")
    start = sites.start_mete if is_mete else sites.start_slurm
    with start(users=True, **({} if is_mete else {"accounts": sites.ACCOUNTS + ACCOUNTS})) as new:
        site = new.in_new_directory()
        if is_mete:
            site.run("mete", "policy", "apply", "--yes", "-f", site.write("policy.toml", QUOTA))
        jobs = [("u2", "-Abio", "-n9"), ("u1", "-Abio", "-c3", "--gres=gpu:2"), ("u1", "-Abatch")]
        for job in [site.as_user(user).submit("sleep 3", "--mem=100M", *options) for user, *options in jobs]:
            assert site.wait(job) == "COMPLETED"
        wait_until(lambda: site.out("sacct -naX -S now-1hour -o State").split() == 3 * ["COMPLETED"], "the records")
        if not is_mete:
            site.run("sacctmgr -i rollup $(date -d '-1 hour' +%FT%H:00) $(date -d '1 hour' +%FT%H:00)")
        yield site


def test_sreport_agrees_with_sacct(used):
    for job in used.out("sacct -naXP -S now-1hour -o User,Account,ElapsedRaw,AllocTRES").splitlines():
        user, account, elapsed, tres = job.split("|")
        amounts = dict(it.removesuffix("M").split("=") for it in tres.split(","))
        words = f"-T cpu,mem,gres/gpu {BY_ACCOUNT} users={user} accounts={account} format=TresName,Used"
        rows = dict(report(used, words))
        assert list(rows) == ["cpu", "mem", "gres/gpu"]
        for name, seconds in rows.items():
            amount = int(amounts.get(name, 0))
            # sacct has whole seconds, and mete also charges for the launch.
            assert int(seconds) == pytest.approx(amount * int(elapsed), abs=amount * 2.5)


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        (f"{BY_ACCOUNT} tree", "root:; batch:;  batch:u1; lab:;  bio:;   bio:u1;   bio:u2"),
        (f"{BY_ACCOUNT} account=lab", "lab:;bio:;bio:u1;bio:u2"),
        (f"{BY_ACCOUNT} user=u1", "batch:u1;bio:u1"),
        ("cluster UserUtilizationByAccount accounts=bio", "bio:u2;bio:u1"),
        ("user top TopCount=2", "bio:u2;bio:u1"),
        ("user top TopCount=1 --tres=gres/gpu", "bio:u1"),
        ("user top group users=u1", "batch, bio:u1"),
    ],
)
def test_sreport_lines(used, words, expected):
    assert ";".join(map(":".join, report(used, f"{words} format=Account,Login"))) == expected


def test_sreport_sums(used):
    users = sum(int(it) for [it] in report(used, "user top format=Used"))
    [root], *_ = report(used, f"{BY_ACCOUNT} format=Used")
    [[_, allocated, *unused, reported]] = report(used, "cluster utilization")
    assert int(allocated) == int(root) == pytest.approx(users, abs=2)
    assert int(allocated) < int(reported) == pytest.approx(sum(map(int, [allocated, *unused])), abs=2)


def test_sreport_layout(used):
    _, title, unit, rule, header, _, row, *_ = used.out(f"sreport -t hourper -T cpu user top {RECENTLY}").splitlines()
    assert re.fullmatch(r"Top 10 Users \S+:00 - \S+:59 \(\d+00 secs\)", title)
    assert (unit, rule) == ("Usage reported in TRES Hours/Percentage of Total", "-" * 80)
    assert header == "  Cluster     Login     Proper Name         Account      TRES Name              Used "
    assert re.fullmatch(r" +mete +u2 +bio +cpu +0\(\d+\.\d\d%\) ", row) and len(row) == len(header)


def test_sreport_periods(mete):
    done = mete.run("TZ=UTC sreport cluster utilization start=2020-03-01 end=2020-03-31T23:59:59")
    assert done.stdout.splitlines()[1] == "Cluster Utilization 2020-03-01T00:00:00 - 2020-03-31T23:59:59"
    assert "mete" not in done.stdout and "the records begin at" in done.stderr
    assert "T23:59:59 (86400 secs)" in mete.out("TZ=UTC sreport user top")


def test_only_viewers_see_reports():
    with sites.start_mete(secure=True) as site:
        site.wait(site.in_new_directory().submit("true"))
        site.cluster.run("access", "revoke", "user", "--everyone", "--role", "batch")
        site.cluster.run("access", "grant", "viewer", "--user", "ada")
        token = site.cluster.run("token", "create", "-q", "user", "--name", "ada").stdout.strip()
        site.cluster.run("join", token, "--state-dir", site.directory / "ada")
        ada = {"METE_CREDENTIALS": str(site.directory / "ada")}
        assert report(site, "user top", env=ada) == report(site, "user top") != []
        assert "Jobs submitted: 1\n" in site.out("sdiag", env=ada)
        site.cluster.run("access", "revoke", "viewer", "--user", "ada")
        denied = site.run(f"sreport user top {RECENTLY}", env=ada, check=False)
        assert (denied.returncode, denied.stdout) == (1, ""), denied.stderr


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("sreport job SizesByAccount", "'job SizesByAccount' is not supported"),
        ("sreport cluster UserUtilizationByWCKey", "WCKey' is not supported"),
        ("sreport user top -T energy", "'energy' is not recorded"),
        ("sreport user top start=never", "Invalid time"),
        ("sreport user top format=Colour", "Colour"),
        ("sreport cluster utilization users=u1", "Unknown condition: users=u1"),
        ("sdiag -r", "--reset is not supported"),
        ("sattach 1.0", "mete task attach"),
        ("sbcast a b", "shared file system"),
        ("scrontab -l", "sbatch --begin"),
    ],
)
def test_refusals(mete, line, message):
    done, name = mete.run(line, check=False), line.split()[0]
    assert (done.returncode, done.stdout) == (1, "") and message in done.stderr
    assert mete.out(name, "--help") and mete.out(name, "--version").startswith("slurm 25.11")


def gpu_job(site, *options):
    job = site.submit("sleep 600", "-wn1", "-c2", "--mem=1G", "--gres=gpu:1", *options)
    site.wait(job, "RUNNING")
    return job


@pytest.mark.long
def test_exporter_command_lines(site):
    """Those of prometheus-slurm-exporter, which exits if one fails. This does not run the exporter."""
    running, held = gpu_job(site), site.submit("true", "-H")
    expected = {
        "sinfo -h '-o %C'": ["2/10/0/12"],
        "sinfo -h '-o %D,%T'": ["1,mixed", "2,idle"],
        "sinfo -h -o%R,%C": ["batch,2/10/0/12", "gpu,2/10/0/12"],
        "sinfo -h -N -O NodeList,AllocMem,Memory,CPUsState,StateLong": ["n2 0 8192 0/4/0/4 idle"],
        """sinfo -h '-o "%n %G"'""": ['"n1 gpu:a100:2"'],
        "squeue -a -r -h '-o %A,%T,%r' --states=all": [f"{running},RUNNING,None", f"{held},PENDING,JobHeldUser"],
        "squeue -a -r -h '-o %A|%a|%T|%C'": [f"{running}|batch|RUNNING|2", f"{held}|batch|PENDING|1"],
        "squeue -a -r -h '-o %A|%u|%T|%C'": [f"{running}|root|RUNNING|2"],
        "squeue -a -r -h -o%P --states=PENDING": ["batch"],
        "sdiag": ["Backfilling stats"],
    }
    for command, lines in expected.items():
        assert {" ".join(it.split()) for it in site.out(command).splitlines()} >= set(lines), command
    # Slurm's count includes the jobs of earlier tests.
    assert re.search(r"Total backfilled heterogeneous job components: \d+\n", site.out("sdiag") + "\n")
    assert re.search(r"^ ?batch\|", site.out("sshare -n -P -o account,fairshare"), re.MULTILINE)


def with_tools(site):
    site.env |= {"HOME": str(site.directory), "USER": "root", "PATH": f"{site.env['PATH']}:{installed('clients')}/bin"}
    return site


@pytest.mark.long
def test_slurm_gpustat(site):
    gpu_job(with_tools(site))
    gpu_job(site, "-wn2", "--gres=gpu:2")
    lines = {" ".join(it.split()) for it in site.out("slurm_gpustat --color 0").splitlines()}
    assert lines >= {"a100 6 6 3", "root 3 a100: 3"}
    assert re.search(r"n1: 1 a100 \[.*cpu: 2/4, gres/gpu: 1/2.*\] \[root\]", site.out("slurm_gpustat --verbose"))


@pytest.mark.long
def test_myqueue(mete):
    """Not under Slurm, whose private instance does not limit memory."""
    with_tools(mete).run("mq config --in-place")
    scripts = {
        "done": "",
        "FAILED": "raise ValueError",
        "MEMORY": "held = b'x' * (500 << 20)",
        "TIMEOUT": "import signal; signal.pause()",
    }
    for state, text in scripts.items():
        mete.write(f"{state}.py", text)
        mete.run(f"mq submit {state}.py -R 1:1m -X=--mem=100M")
    wait_until(lambda: not mete.out("squeue -h"), "the time limit", timeout=180)
    listing = mete.out("mq ls -c nse")
    assert dict(re.findall(r"^(\w+)\.py +(\w+)", listing, re.MULTILINE)) == {it: it for it in scripts}, listing


def submit_as_dstack(site, command, *more):
    """With the directives of the Slurm backend of dstack 0.22.5."""
    options = "job-name=dstack output=/dev/null no-requeue partition=batch,gpu nodes=2 ntasks-per-node=1"
    options += " cpus-per-task=2 mem=512M"
    directives = "".join(f"#SBATCH --{it}\n" for it in [*options.split(), *more])
    return site.out("sbatch --parsable", input=f"#!/bin/sh\n{directives}set -eu\n{command}\n").partition(";")[0]


@pytest.mark.long
def test_dstack_command_lines(site):
    def nodes(command):
        return [dict(re.findall(r"(\w+)=(\S*)", it)) for it in site.out(command).splitlines()]

    def state(job):
        return site.out(f"squeue -j {job} --only-job-state -h -o %T")

    site.run("scontrol ping")
    assert site.out("sinfo -h -o %P").split() == ["batch*", "gpu"]
    keys = ("NodeName", "CPUEfctv", "RealMemory", "Gres", "Partitions")
    found = [[node[it] for it in keys] for node in nodes("scontrol show -o node")]
    assert found == [[it, "4", "8192", "gpu:a100:2", "batch,gpu"] for it in sites.NODES]
    job = submit_as_dstack(site, "srun --cpus-per-task=2 sleep 600", "gres=gpu:1")
    wait_until(lambda: state(job) == "RUNNING", "the job to run")
    assert site.out(f"squeue -j {job} -h -o %P") in ("batch", "gpu")
    own = nodes(f'scontrol show -o node="$(squeue -j {job} -h -o %N)"')
    assert [it["NodeAddr"] for it in own] == 2 * ["127.0.0.1"]
    site.run("scancel", job)
    wait_until(lambda: state(job) in ("CANCELLED", ""), "the job to end")
    assert state(9999999) == ""


@pytest.mark.long
def test_dstack_container(mete):
    options = "--container-name=dstack --container-remap-root --container-writable --no-container-mount-home"
    options += f" --container-env=NVIDIA_VISIBLE_DEVICES {enroot_image(with_root_directory(mete))}"
    step = f"srun --cpus-per-task=2 {options} sh -c 'touch /new && echo $(id -u) $NVIDIA_VISIBLE_DEVICES' >out 2>err"
    job = submit_as_dstack(mete, f"export NVIDIA_VISIBLE_DEVICES=void\n{step}")
    assert (mete.wait(job), mete.read("out")) == ("COMPLETED", 2 * "0 void\n"), mete.read("err")
