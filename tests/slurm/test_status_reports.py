"""What programs rely on in the status commands: separators, error texts, steps, JSON, sstat and seff."""

import json
import re

import pytest
import sites
from mete.testing import wait_until
from test_status import expect, refusal

UNREACHABLE = "Unable to contact slurm controller"
# Uses CPU time for about a tenth of a second.
WORK = "dd if=/dev/zero of=/dev/null bs=32M count=20 status=none"


def seconds(text):
    return sum(float(it) * 60**at for at, it in enumerate(reversed(text.split(":"))))


def test_separators_are_not_escaped(site):
    job = site.submit("true", "-H")
    assert site.out("squeue", "-hj", job, "-o", "\x1e%i\x1f%t") == f"\x1e{job}\x1fPD"
    assert site.out("squeue", "-hj", job, "-O", "JobID:\x1f,StateCompact:\x1f") == f"{job}\x1fPD\x1f"
    assert site.out("sinfo", "-hn", "n1", "-o", "%c\x1f%n") == "4\x1fn1"
    expect(site, f"sacct -nPj {job} -o JobID,State --delimiter=$'\\x1f'", f"{job}\x1fPENDING")


def test_values_cannot_forge_separators(mete):
    job = mete.submit("true", "-H", "--comment", "a\x1fb\x9b")
    assert mete.out("squeue", "-hj", job, "-o", "%k\x1f") == "a\\u001fb\\u009b\x1f"
    text = mete.out(f"squeue --json -j {job}")
    assert text.isascii() and json.loads(text)["jobs"][0]["comment"] == "a\x1fb\x9b"


def test_repeated_unknown_id(site):
    ran = site.run("squeue -h --jobs=9999999,9999999")
    assert (ran.stdout, ran.stderr) == ("", "")


def test_fields_without_a_source(site):
    job = site.submit("true", "-H")
    expect(site, f"squeue -hj {job} -O GroupName:'|',SCT:'|',admin_comment:", "root|*:*:*|(null)")
    expect(site, f"sacct -nPj {job} -o Group,AdminComment,MaxVMSize,DerivedExitCode", "root|||0:0")
    expect(site, "sacctmgr -nP show user root withassoc format=account where cluster=mete account=gpu", "gpu")
    expect(site, "sacctmgr -nP show assoc cluster=other")
    expect(site, "sacctmgr -nP show cluster format=cluster", "mete")
    expect(site, "scontrol show config | grep ClusterName", "ClusterName             = mete")


def test_option_without_effect_gets_a_note(mete):
    assert mete.run("squeue --sibling").stderr.startswith("squeue: --sibling has no effect")
    assert mete.run("squeue --all --local -M mete").stderr == ""


def test_outage_has_slurms_text(mete):
    lines = {
        "squeue -h -j 1": f"slurm_load_jobs error: {UNREACHABLE}",
        "scontrol show job 1": f"slurm_load_jobs error: {UNREACHABLE}",
        "sinfo": f"slurm_load_partitions: {UNREACHABLE}",
        "sacct": "sacct: error: Problem talking to the database",
    }
    mete.cluster.kill("batch")
    try:
        for line, text in lines.items():
            ran = mete.run(f"{mete.cluster.binary} --timeout=300ms slurm {line}", check=False)
            assert ran.returncode == 1 and ran.stderr.startswith(text), ran
    finally:
        mete.cluster.restart("batch")


@pytest.mark.long
def test_outage_of_the_masters():
    with sites.start_mete(masters=1) as site:
        site.cluster.kill_leader()
        ran = site.run("squeue -h -j 1", check=False)
        assert ran.returncode == 1 and ran.stderr.startswith(f"slurm_load_jobs error: {UNREACHABLE}"), ran


def test_every_step_has_a_row(site):
    script = "srun false; srun -N1 -n1 -w n2 -J killed sh -c 'kill -9 $$'; srun -J last sleep 600; true"
    job = site.submit(script, "-N2", "-w", "n[1-2]")
    report = f"sacct -nPj {job} -o JobID,JobName,State,ExitCode,NTasks,NodeList"
    ended = [f"{job}.0|false|FAILED|1:0|2|n[1-2]", f"{job}.1|killed|CANCELLED|0:9|1|n2"]
    first = [f"{job}|job.sh|RUNNING|0:0||n[1-2]", f"{job}.batch|batch|RUNNING|0:0|1|n1"]
    expect(site, report, *first, *ended, f"{job}.2|last|RUNNING|0:0|2|n[1-2]")
    expect(site, f"sstat -nP -o JobID,Nodelist {job}", f"{job}.2|n[1-2]")
    expect(site, f"sstat -anP -o JobID -j {job}", f"{job}.batch", f"{job}.2")
    assert f"StepId={job}.0 not found running" in site.run(f"sstat -j {job}.0").stderr
    site.run(f"scancel {job}.2")
    assert site.wait(job) == "COMPLETED"
    expect(site, f"{report} | grep -E '^{job}.[01]'", *ended)
    expect(site, f"sacct -nPj {job}.2 -o State | grep -o ^CANCELLED", "CANCELLED")
    expect(site, f"sacct -XnPj {job} -o DerivedExitCode", "1:0")
    errors = site.run(f"sstat -j {job}").stderr
    assert f"No steps running for JobId={job}" in errors


def test_steps_add_up_to_the_job(mete):
    job = mete.submit(f"{WORK}; srun {WORK}", "-N2", "--mem=200M")
    assert mete.wait(job) == "COMPLETED"
    whole, batch, step = map(seconds, mete.out(f"sacct -nPj {job} -o TotalCPU").split())
    assert batch > 0 and step > 0 and whole == pytest.approx(batch + step)
    report = dict(it.split(": ", 1) for it in mete.out("seff", job).splitlines())
    assert (report["State"], report["Nodes"]) == ("COMPLETED (exit code 0)", "2")
    assert re.fullmatch(r"[1-9][\d.]*% of 400.00 MB \(200.00 MB/node\)", report["Memory Efficiency"])
    assert mete.run("seff 9999999", check=False).returncode == 2
    [record] = json.loads(mete.out(f"sacct --json=v0.0.44 -j {job}"))["jobs"]
    steps = {it["step"]["id"]: it["state"] for it in record["steps"]}
    assert steps == {f"{job}.batch": ["COMPLETED"], f"{job}.0": ["COMPLETED"]}


def test_sstat_shows_present_memory(mete):
    job = mete.submit("srun python3 -c 'import signal; held = b\"x\" * (64 << 20); signal.pause()'")

    def mebibytes():
        return float(mete.out(f"sstat -nP --noconvert -o MaxRSS {job}.0").removesuffix("M") or 0)

    wait_until(lambda: 64 <= mebibytes() < 128, "the step's memory")


def test_earlier_attempts(mete):
    job = mete.submit("test -e again && exit; touch again; sleep 600")
    mete.wait_for_file("again")
    mete.run("scontrol", "requeue", job)
    expect(mete, f"sacct -DXnPj {job} -o State", "REQUEUED", "COMPLETED")
    expect(mete, f"sacct -XnPj {job} -o State", "COMPLETED")
    expect(mete, f"sacct -DXnPj {job} -o State -s RQ -S now-1hour -E now", "REQUEUED")


def test_filters_by_size(site):
    job = site.submit("true", "-H", "-N2", "-n4", "-t10")
    expect(site, f"sacct -XnPj {job} -o JobID -k 5 -K 20 -g root", job)
    for option in ("-i 3-4", "-I 5", "-k 5", "-k 1 -K 5", "-g daemon"):
        expect(site, f"sacct -XnPj {job} -o JobID {option}")


def test_writes_the_script(site):
    job = site.submit("echo 'é\t'", "-H")
    assert site.out(f"scontrol write batch_script {job}") == f"batch script for job {job} written to slurm-{job}.sh"
    assert site.read(f"slurm-{job}.sh") == site.read("job.sh") == site.run(f"scontrol write batch {job} -").stdout


def test_heterogeneous_ids(site):
    job = site.out("sbatch --parsable -H -n1 --mem=1G : -n2 --mem=2G --wrap true")
    second, ids = int(job) + 1, f"{job}-{int(job) + 1}"
    columns = "JobArrayID:'|',JobID:'|',HetJobID:'|',HetJobOffset:'|',HetJobIDSet:'|',MinMemory:"
    expect(
        site,
        f"squeue -hj {job} -O {columns} | sort",
        f"{job}+0|{job}|{job}|0|{ids}|1G",
        f"{job}+1|{second}|{job}|1|{ids}|2G",
    )
    record = set(site.out(f"scontrol show job {job}+1").split())
    assert {f"JobId={second}", f"HetJobId={job}", "HetJobOffset=1", f"HetJobIdSet={ids}"} < record
    if not site.cluster:
        return  # this Slurm's sacct does not find the components of a held job
    for words in (f"{job}+1", second):
        expect(site, f"sacct -nPj {words} -o JobID,JobIDRaw", f"{job}+1|{second}")
    expect(site, f"sacct -nPj {job} --whole-hetjob=no -o JobID", f"{job}+0")
    expect(site, f"sacct -nPj {second} --whole-hetjob=yes -o JobID", f"{job}+0", f"{job}+1")


def test_suspended_state(site):
    job = site.submit("touch started; sleep 600")
    site.wait_for_file("started")
    site.run("scontrol", "suspend", job)
    expect(site, "squeue -h -t S -o '%i %t'", f"{job} S")
    expect(site, f"sacct -XnPj {job} -o State", "SUSPENDED")
    site.run("scontrol", "resume", job)
    expect(site, "squeue -h -o %T", "RUNNING")


def test_options_and_spellings_of_25_11(site):
    job = site.submit("kill -SEGV $$", "-H", "-n1", "-c2", "--gpus-per-task=a100:1", "-o%j.log")
    expect(site, f"squeue --only-job-state -hj {job}", f"{job:>18} PD")
    for options in ("--only-job-state -j 9999999", "--notme", "--running-over=5"):
        expect(site, f"squeue -h {options}")
    expect(site, "squeue -hO tres-per-task:'|',StdOut:", f"cpu=2,gres/gpu:a100=1|{site.directory}/%j.log")
    expect(site, f"sacct -nPj {job} -o NCPUS,StdErr,StdOut --expand-patterns", f"0||{site.directory}/{job}.log")
    assert {"AllocTRES=(null)", "StdErr="} < set(site.out(f"scontrol show job {job}").split())
    site.run("scontrol", "release", job)
    expect(site, f"squeue -htF -j {job} -O exit_code:'|',Reason:", "0:11|RaisedSignal:11(Segmentation fault)")
    assert "Reason=RaisedSignal:11(Segmentation_fault)" in site.out(f"scontrol show job {job}")


def test_details_name_the_gpus(site):
    jobs = [site.submit("echo $SLURM_JOB_GPUS; touch $SLURM_JOB_ID; sleep 600", "-wn1", "--gres=gpu:1") for _ in "ab"]
    for job in jobs:
        site.wait_for_file(job)
        index = site.read(f"slurm-{job}.out").strip()
        lines = rf"\n   JOB_GRES=gpu:a100:1\n     Nodes=n1 CPU_IDs=[\d,-]+ Mem=\d+ GRES=gpu:a100:1\(IDX:{index}\)\n"
        assert re.search(lines, site.out(f"scontrol show jobid -dd {job}"))
    expect(site, "sinfo -hN -p batch -n n1,n2 -O GresUsed:", "gpu:a100:2(IDX:0-1)", "gpu:a100:0(IDX:N/A)")
    wide = site.submit("sleep 600", "-N2", "--gres=gpu:2", "--exclusive")
    site.wait(wide, "RUNNING")
    assert {"JOB_GRES=gpu:a100:4", "Nodes=n[2-3]"} < set(site.out(f"scontrol -d show job {wide}").split())


def test_node_figures_are_numbers(site):
    pattern = r"\d+\.\d\d [1-9]\d* [1-9]\d*:[1-9]\d*:[1-9]"
    wait_until(lambda: re.fullmatch(pattern, site.out("sinfo -hn n1 -o '%O %e %z'")), "the load")


def test_missing_commands_name_another_way(mete):
    assert "srun --jobid" in refusal(mete, "scontrol listpids")
    assert "Nice=" in refusal(mete, "scontrol top 1")


LIMITS = """
[cluster]
default_qos = "normal"

[qos.normal]
cap_per_user = { gpu = 1 }

[roles.batch]
cap = { cpu = 6 }
cap_per_user = { jobs = 3, mem = "2GiB" }
max_time = "1h"
"""


@pytest.mark.skipif(not sites.IS_ROOT, reason="the jobs are root's")
def test_assoc_mgr_has_limits_and_usage():
    with sites.start_mete() as site:
        site.write("policy.toml", LIMITS)
        site.run("mete policy apply -f policy.toml --yes")
        site.submit("true", "-H", "-a1-2", "--mem=1G")
        site.wait(site.submit("sleep 600", "-c2", "--mem=1G", "-G1"), "RUNNING")
        text = site.out("scontrol -o show assoc_mgr users=root account=batch flags=Assoc")
        account, user = (it.split() for it in text.splitlines()[2:])
        assert user[:4] == ["ClusterName=mete", "Account=batch", "UserName=root(0)", "Partition="]
        assert {"GrpSubmitJobs=N(3)", "GrpTRES=cpu=6(2),mem=N(1024),node=N(1),gres/gpu=N(1)"} < set(account)
        assert {"MaxJobs=3(1)", "MaxWallPJ=60", "GrpTRES=cpu=N(2),mem=2048(1024),node=N(1),gres/gpu=N(1)"} < set(user)
        assert re.search(r"MaxTRESPU=\S*gres/gpu=1\(1\)", site.out("scontrol show assoc_mgr flags=qos"))
        assert "colour" in refusal(site, "scontrol show assoc_mgr colour=red")
