"""squeue, sacct, scancel, sinfo and scontrol. Tests that take `site` check their expectations against Slurm."""

import re

import pytest
import sites
from mete.testing import wait_until


def expect(site, command, *lines):
    """Waits for exactly these lines; Slurm's accounting lags."""
    try:
        wait_until(lambda: tuple(site.out(command).splitlines()) == lines, command)
    except TimeoutError:
        assert tuple(site.out(command).splitlines()) == lines


def refusal(site, command, **options):
    result = site.run(command, check=False, **options)
    assert result.returncode == 1, result
    return result.stdout + result.stderr


def test_formats_and_cancels_parts_of_an_array(site):
    job = site.submit(
        "true", "-H", "-J", "a-long-job-name", "-a", "0-5,8%2", "-t", "90", "--mem=2G"
    )
    expect(
        site,
        f"sacct -nPo JobID,State,NodeList -j {job}",
        f"{job}_[0-5,8%2]|PENDING|None assigned",
    )
    site.run(f"scancel {job}_2 '{job}_[4-5]'")
    expect(
        site,
        "squeue --me",
        "             JOBID PARTITION     NAME     USER ST       TIME  NODES NODELIST(REASON)",
        f"{job + '_[0-1,3,8%2]':>18}     batch a-long-j     root PD       0:00      1 (JobHeldUser)",
    )
    expect(site, "squeue -hr -o %K", "0", "1", "3", "8")
    expect(
        site,
        f"squeue -h --job {job}_3 -o '%i|%.8l|%3m|%k|%S'",
        f"{job}_3| 1:30:00|2G |(null)|N/A",
    )
    expect(site, "squeue -O 'Partition:.7|,state:'", "PARTITI|STATE", "  batch|PENDING")
    for option in ("-p gpu", "-t R", "-n other", "-u daemon", "-A gpu"):
        site.run(f"scancel {option}")
        expect(site, f"squeue -h {option}")
    assert "PENDING" in site.state(job)
    site.run("scancel -t pending -n a-long-job-name")
    expect(site, f"squeue -h -j {job}")


def test_a_brief_list_of_several_pages_lacks_nothing(mete):
    running = mete.submit("sleep 600", "-J", "a name", "-t", "90")
    mete.wait(running, "RUNNING")
    mete.wait(mete.submit("exit 3"), "FAILED")
    mete.submit("true", "-d", f"afterok:{running}", "--qos=high", "--nice=5", "-c", "2")
    mete.submit("true", "-H", "-a", "0-5%2", "-p", "gpu")
    mete.submit("true", "-H", "-n", "1", ":", "-n", "2")
    held = [mete.submit("true", "-H") for _ in range(130)]
    columns = "|".join(f"%{letter}" for letter in "iAFKjuPaqQpTtrRlVDCN")

    def own_lines(columns):
        """The ended jobs of earlier tests may leave the queue at any time."""
        lines = mete.out(f"squeue -h -t all -S i -o '{columns}'").splitlines()
        return lines[[line.split("|")[0] for line in lines].index(running) :]

    # The comment needs the whole job.
    brief, whole = own_lines(columns), own_lines(f"{columns}|%k")
    assert brief == [line.rpartition("|")[0] for line in whole]
    assert [line.split("|")[0] for line in brief[-len(held) :]] == held


def test_marks_every_dependency(site):
    first, second = (site.submit("true", "-H") for _ in range(2))
    for options in ([], ["-H"]):
        child = site.submit("true", "-d", f"afterok:{first}:{second}", *options)
        expect(site, f"squeue -h -j {child} -o %E", f"afterok:{first}(unfulfilled),afterok:{second}(unfulfilled)")


def test_updates_releases_and_accounts_for_a_job(site):
    job = site.submit("exit 3", "-H", "-t", "5", "--mem=1500")
    child = site.submit("true", "-d", f"afterany:{job}")
    expect(
        site,
        f"squeue -h -j {child} -o '%r %E'",
        f"Dependency afterany:{job}(unfulfilled)",
    )
    expect(site, "squeue -h -S u,-i -o %i", child, job)
    assert "Job is pending execution" in refusal(site, f"scontrol requeue {job}")
    site.run(
        f"scontrol update job={job} TimeLimit+=10 JobName=second-name Comment=hi; scontrol release {job}"
    )
    assert site.wait(job) == "FAILED"
    expect(
        site,
        f"sacct -j {job}",
        "JobID           JobName  Partition    Account  AllocCPUS      State ExitCode ",
        "------------ ---------- ---------- ---------- ---------- ---------- -------- ",
        f"{job:12} second-na+      batch      batch          1     FAILED      3:0 ",
        f"{job + '.batch':12}      batch                 batch          1     FAILED      3:0 ",
    )
    query = (
        "sacct -Xnp --name second-name -o timel,reqmem --units=G -S now-1hour -E now"
    )
    expect(site, f"{query} -s F", "00:15:00|1.46G|")
    expect(site, f"{query} -s CD")
    record = set(site.out(f"scontrol show job {job}").split())
    assert {
        "Reason=NonZeroExitCode",
        "ExitCode=3:0",
        "Comment=hi",
        f"StdOut={site.directory}/slurm-{job}.out",
    } < record
    assert "Job has already finished" in refusal(site, f"scontrol hold {job}")
    site.run(f"scancel {job} 9999999")
    for command in (
        "squeue -j",
        "scontrol show job",
        "scontrol hold",
        "scancel -s USR1",
    ):
        assert "Invalid job id specified" in refusal(site, f"{command} 9999999")


def test_cancels_a_job_that_never_started_among_many_ids(site):
    job = site.out("sbatch --parsable -H --nice=5 --wrap true")
    site.run("scancel", "-i", job, input="n\n")
    expect(site, "squeue -ho '%t %y %o'", "PD 5 (null)")
    expect(site, f"sacct -nPo Start -j {job}", "Unknown")
    site.run(f"scancel $(seq 9000000 9000100) {job}")
    expect(site, f"sacct -nPo Start -j {job}", "None")


def test_shows_and_signals_a_running_job_and_drains_a_node(site):
    script = (
        "trap 'touch signalled' USR1; srun -J work sleep 600 & until wait; do :; done"
    )
    job = site.submit(script, "-N2", "-w", "n[1-2]")
    expect(
        site,
        f"squeue -hs -j {job} -o '%i %j %N' | sort",
        f"{job}.0 work n[1-2]",
        f"{job}.batch batch n1",
    )
    expect(site, "squeue -h -w n2 -O tres:", "cpu=2,node=2,billing=2")
    site.run("scontrol update NodeName=n3 State=DRAIN Reason=disk")
    try:
        expect(
            site,
            "sinfo -p batch",
            "PARTITION AVAIL  TIMELIMIT  NODES  STATE NODELIST",
            "batch*       up   infinite      1  drain n3",
            "batch*       up   infinite      2    mix n[1-2]",
        )
        expect(site, "sinfo -hR -o '%E %N'", "disk n3")
        expect(site, "sinfo -ho '%C %F %m %G'", "2/6/4/12 2/0/1/3 8192 gpu:a100:2")
    finally:
        site.run("scontrol update NodeName=n3 State=RESUME")
    expect(site, "sinfo -hN -t idle -p gpu", "n3             1       gpu idle  ")
    assert {"CPUAlloc=1", "State=MIXED"} < set(
        site.out("scontrol show node n2").split()
    )
    assert {"Default=NO", "TotalCPUs=12"} < set(
        site.out("scontrol show partition gpu").split()
    )
    assert "gpu" in site.out("sacctmgr -n -s list user root format=account%256").split()
    site.run(f"scancel -b -s USR1 {job}")
    site.wait_for_file("signalled")
    site.run(f"scancel {job}.0")
    assert site.wait(job) == "COMPLETED"


def test_refuses_by_name_and_escapes_text(mete):
    job = mete.submit("true", "-H", "--comment", "a\n7|RUNNING\x1b[2J\u2028b")
    for command in ("squeue -ho %k", "sacct -nPo Comment", "scontrol -o show job"):
        text = mete.out(
            f"{command} {job}" if "show" in command else f"{command} -j {job}"
        )
        assert r"a\u000a7|RUNNING\u001b[2J\u2028b" in text
    for command, name in [
        ("sinfo -o", "%y"),
        ("sprio", "--weights"),
        ("sacct -o", "Colour"),
        ("sinfo -t", "sleepy"),
        ("scontrol", "takeover"),
        (f"scontrol update JobId={job} Comment=new", "BurstBuffer=2"),
        ("scontrol show node", "n9"),
    ]:
        assert name.split("=")[0] in refusal(mete, f"{command} {name}")
    assert "exec-protocol" not in mete.out("sinfo -o %f")
    # An empty variable or another user's broad filter selects nothing.
    mete.run(
        "scancel -u ''; scancel -n ''; scancel '' -p batch; USER=ada LOGNAME=ada scancel -t PD"
    )
    expect(mete, "squeue -ho '%t %1k'", "PD a")


@pytest.mark.long
def test_an_array_of_several_pages_is_one_row(mete):
    job = mete.submit("true", "-H", "-a", "0-599999")
    mete.run("scancel", mete.out(f"squeue -ho %A -j {job}_300000"))
    expect(
        mete,
        f"sacct -nPo JobID,State -j {job}",
        f"{job}_[0-299999,300001-599999]|PENDING",
        f"{job}_300000|CANCELLED",
    )


@pytest.mark.long
def test_a_secure_cluster_hides_and_protects_other_users_jobs():
    with sites.start_mete(secure=True) as site:
        cluster = site.cluster
        job = site.submit(
            "true", "-H", "--comment=secret", "-D/secret", "-osecret", "--wckey=secret"
        )
        cluster.run("access", "grant", "user", "--user", "ada", "--role", "batch")
        token = cluster.run(
            "token", "create", "-q", "user", "--name", "ada"
        ).stdout.strip()
        cluster.run("join", token, "--state-dir", site.directory / "ada")
        ada = {"METE_CREDENTIALS": str(site.directory / "ada")}
        documents = ("scontrol show job --json", "sacct -a --json")
        for command in ("squeue -o %all", "sacct -aPo all", "scontrol show job", *documents):
            assert "secret" in site.out(command)
            assert set(re.findall("secret|PENDING", site.out(command, env=ada))) == {
                "PENDING"
            }
        for command in ("scancel", "scontrol release"):
            assert "Access/permission denied" in refusal(
                site, f"{command} {job}", env=ada
            )
        running = site.submit("sleep 600", "--gres=gpu:2", "-o/dev/null", "-D/")
        site.wait(running, "RUNNING")
        assert "GRES=gpu:a100:2(IDX:0-1)" in site.out(f"scontrol -d show job {running}", env=ada)
