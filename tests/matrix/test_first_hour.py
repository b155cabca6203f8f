"""An ordinary user follows docs/few-machines.md on three hosts, makes common mistakes, and works."""

import os
import re
import shlex
import shutil
import struct
import subprocess

import lab as hosts
import pytest
import tqdm
from lab import read_until
from machine import HERE
from mete.testing import wait_until
from playwright.sync_api import expect, sync_playwright

PAGE = HERE.parents[1] / "docs/few-machines.md"
TRAIN = """\
import os, sys, time
from tqdm import tqdm
from settings import STEPS

print("steps:", STEPS, "in a venv:", sys.prefix != sys.base_prefix, flush="SLURM_JOB_ID" in os.environ)
for step in tqdm(range(STEPS), mininterval=0, bar_format="step {n} of {total}"):
    while step == 2 and not os.path.exists(sys.argv[1]):
        time.sleep(0.05)
"""


def steps():
    """The host, the command, and a pattern for each line of its output."""
    blocks = "".join(re.findall(r"```shell-session\n(.*?)```", PAGE.read_text(), re.DOTALL))
    for host, command, output in re.findall(r"(?m)^(lab\d)\$ (.*)\n((?:(?!lab\d\$).*\n)*)", blocks):
        lines = (re.escape(" ".join(line.split())).replace("…", ".*") for line in output.splitlines())
        yield host, command, [line.replace("\\ ", " +") for line in lines]


@pytest.fixture(scope="module")
def lab():
    if os.geteuid() or not all(map(shutil.which, ("cc", "ip"))):
        pytest.skip("needs root, cc and ip")
    with hosts.start() as lab:
        lab.banner, lab.agents = "", {}
        for host, command, patterns in steps():
            if command.startswith("mete dev"):
                lab.dev = lab.spawn(host, command)
                output = lab.banner = read_until(lab.dev, r"mete join .*\n")
                lab.join = re.search(r"mete join .*", output)[0]
            elif command.startswith("mete join"):
                assert re.fullmatch(re.escape(command).replace("…", ".*"), lab.join)
                lab.agents[host] = lab.spawn(host, f"echo $$ >/tmp/agent.pid; exec {lab.join}")
                output = read_until(lab.agents[host], "is registered")
            else:
                output = lab.run(host, command)
            assert [it for it in patterns if not re.search(it, output)] == [], output
        yield lab


def test_each_machine_has_its_own_state_and_can_submit(lab):
    assert lab.run("lab1", "cd .local/state/mete; echo */lab?").split() == ["agent/lab2", "agent/lab3", "dev/lab1"]
    for host in ("lab1", "lab3"):
        assert lab.run(host, "mete run --constraint node=lab2 hostname") == "lab2\n"


def test_a_new_teams_first_job_runs(lab):
    lab.run("lab1", "mete quota set physics --guarantee cpu=1 && mete run --role physics true")


def test_page_opens_on_own_jobs_and_runs_failed_elements_again(lab, tmp_path):
    program = shutil.which("chromium") or pytest.skip("chromium is not on PATH")
    wrapper = tmp_path / "chromium"
    wrapper.write_text(f'#!/bin/sh\nexec nsenter --net={lab.network("lab1")} {program} "$@"\n')
    wrapper.chmod(0o755)
    script = "echo $METE_INDEX >>ledger; [ -e fixed ] || [ $((METE_INDEX % 7)) != 3 ]"
    job = lab.run("lab1", f"mete submit -q --name 'lr=0.1 résumé' --array 0-19 sh -c '{script}' 2>/dev/null").strip()
    lab.run("lab1", f"mete wait {job}", succeeds=False)
    assert re.search(r"17/20 .* lr=0.1 résumé +17 completed, 3 failed", lab.run("lab1", "mete jobs"))
    assert lab.run("lab1", f"mete why {job}").startswith(f"{job} has failed (17 completed, 3 failed)")
    assert lab.run("lab1", f"mete why {job}/10").startswith(f"{job}/10 has failed, on node lab")
    assert "COMPLETED" in lab.run("lab1", f"mete wait {job}/4-9")
    assert f"{job}/17  FAILED" in lab.run("lab1", f"mete wait {job}/17", succeeds=False)
    assert job in lab.run("lab1", "mete show 'lr=0.1 résumé'")
    assert "17 completed elements" in lab.run("lab1", f"mete requeue --dry-run {job}")
    assert "3 failed elements: 3,10,17" in lab.run("lab1", f"mete requeue --failed {job}")
    lab.run("lab1", f"mete wait {job}", succeeds=False)
    lab.run("lab1", "touch fixed")

    with sync_playwright() as playwright:
        expect.set_options(timeout=120_000)
        page = playwright.chromium.launch(executable_path=wrapper, args=["--disable-gpu"]).new_page()
        page.set_default_timeout(120_000)
        page.goto(re.search(r"http://\S+", lab.banner)[0])
        expect(page.locator("h1")).to_have_text("My jobs")
        expect(page.locator("#job-hostname-1")).to_contain_text("lab[1-3]")
        page.get_by_role("link", name=job).click()
        page.get_by_role("button", name="Run the 3 failed again").click()
        expect(page.locator("#summary")).to_contain_text("20 completed")
    assert sorted(map(int, lab.run("lab1", "cat ledger").split())) == sorted([*range(20), *[3, 10, 17] * 2])
    assert "has failed" in lab.run("lab1", f"mete requeue --failed {job}", succeeds=False)


def test_wrong_name_is_named(lab):
    assert re.search(r"lab11:7443 .*lookup", lab.run("lab4", lab.join.replace("10.0.0.1:", "lab11:"), succeeds=False))
    for daemon in ("agent", "batch"):
        started = lab.spawn("lab4", f"mete {daemon} start --master lab11:7443 --listen 127.0.0.1:0")
        read_until(started, "lab11:7443.*lookup")
    lab.run("lab4", "pkill -f 'lab1[1]:7443'", succeeds=None)


def test_closed_port_is_named(lab):
    output = lab.run("lab4", lab.join.replace(":7443:", ":7999:"), succeeds=False)
    assert "10.0.0.1:7999 Connection refused" in output and "firewall" in output


def test_old_token_is_named(lab):
    token = lab.run("lab1", "mete token create agent -q --ttl 1s 2>/dev/null").strip()
    # The wrong kind keeps it from being used while it is valid.
    wait_until(lambda: "expired" in lab.run("lab4", f"mete join --kind login {token}", succeeds=False))
    assert "expired" in lab.run("lab4", f"mete join --start {token}", succeeds=False)


def test_shared_directory_is_named(lab):
    output = lab.run("lab4", f"{lab.join} --state-dir .local/state/mete/agent/lab2", succeeds=False)
    assert "holds the credentials of 'lab2'" in output and "--state-dir" in output


def test_wrong_clock_is_named(lab):
    def set_clock(days):
        command = [*lab.as_root("lab4"), "dd", "of=/run/clock", "conv=notrunc", "status=none"]
        subprocess.run(command, input=struct.pack("l", days * 86_400), check=True)

    set_clock(-3)
    output = lab.run("lab4", lab.join, succeeds=False)
    set_clock(0)
    assert re.search("clock is .* behind", output) and "firewall" not in output


def test_missing_directory_is_named(lab):
    lab.run("lab1", "mkdir /tmp/only")
    output = lab.run("lab1", "cd /tmp/only; mete run --constraint node=lab2 true", succeeds=False)
    assert "/tmp/only: No such file" in output and "lab2" in output
    job = lab.run("lab1", "cd /tmp/only; mete submit -q --array 0-999 --cpus 0.5 sleep 600 2>/dev/null").strip()
    why = wait_until(lambda: re.fullmatch(r"(?s).*avoids lab\[2-3\].*", lab.run("lab1", f"mete why {job} --nodes")))[0]
    lab.run("lab1", f"mete kill {job}")
    assert "/tmp/only: No such file" in why and "node!=" not in why and "constraint" not in why


@pytest.fixture(scope="module")
def project(lab):
    lab.run("lab1", "./python -m venv --without-pip venv && mkdir lib && echo STEPS = 4 >lib/settings.py")
    lab.run("lab1", f"cp -r {shlex.quote(tqdm.__path__[0])} venv/lib/*/site-packages")
    lab.run("lab1", f"echo {shlex.quote(TRAIN)} >train.py")
    return ". venv/bin/activate; export PYTHONPATH=$PWD/lib"


@pytest.mark.parametrize(
    "line",
    [
        "mete run python train.py $go",
        "mete logs -f $(mete submit -q train.py $go 2>/dev/null)",
        'touch out; tail -f -s 0.1 --pid $$ out & mete slurm sbatch -Q -W -o out --wrap "python train.py $go"',
    ],
    ids=["run", "submit", "sbatch"],
)
def test_python_shows_its_progress_while_it_runs(lab, project, line, request):
    go = f"go-{request.node.callspec.id}"
    job = lab.spawn("lab1", f"{project}; go={go}; {line}")
    output = read_until(job, "step 2 of 4")
    assert "steps: 4 in a venv: True\n" in output
    lab.run("lab1", f"touch {go}")
    output += job.stdout.read().decode()
    assert job.wait() == 0 and list(dict.fromkeys(re.findall(r"\rstep (\d)", output))) == list("01234")


def test_threads_follow_the_cpus_unless_they_are_set(lab):
    inner = "mete run --cpus 0.1 printenv OMP_NUM_THREADS"
    assert lab.run("lab1", f"mete run --cpus 1.1 sh -c 'echo $OMP_NUM_THREADS; {inner}' 2>/dev/null") == "2\n1\n"
    for flag in ("", "--export-all=false"):
        assert lab.run("lab1", f"OMP_NUM_THREADS=7 mete run {flag} printenv OMP_NUM_THREADS") == "7\n"


def test_dropped_variables_are_named(lab):
    line = "TZ=Asia/Tokyo {} mete run {} sh -c 'echo [$TZ]'"
    lab.run("lab1", """printf 'current = "a"\\n[contexts.a]\\nmasters = ["10.0.0.1:7443"]' >earlier.toml""")
    earlier = "METE_CONFIG=earlier.toml"
    assert lab.run("lab1", line.format("", "")) == "[Asia/Tokyo]\n"
    assert lab.run("lab1", line.format("", "--export-all=false")) == "[]\n"
    assert lab.run("lab1", line.format("", "--cpus 0.1 -- mete run")) == "[Asia/Tokyo]\n"
    assert lab.run("lab1", line.format(f"{earlier} METE_EXPORT_ALL=true", "")) == "[Asia/Tokyo]\n"
    assert lab.run("lab2", line.format("METE_CONFIG=absent.toml", "")) == "[Asia/Tokyo]\n"
    assert re.fullmatch(r"note: the job does not get TZ; .*\n\[\]\n", lab.run("lab1", line.format(earlier, "")))


def test_name_does_not_choose_the_output_directory(lab):
    lab.run("lab1", "mete submit --wait --name lr/0.1 --out %x.out echo hi")
    assert lab.run("lab1", "cat lr_0.1.out") == "hi\n"


def test_ignored_directives_are_named(lab):
    lab.run("lab1", "printf '#!/bin/sh\\n#BATCH --cpus 1\\n' >one.sh; chmod +x one.sh")
    assert "without its directives" in lab.run("lab1", "mete run ./one.sh")
    assert "directives" not in lab.run("lab1", "mete submit --wait ./one.sh")


def test_source_file_runs_in_place_with_its_own_flags(lab, project):
    lab.run("lab1", "echo 'import sys; print(sys.argv)' >args.py")
    assert lab.run("lab1", f"{project}; mete run args.py --lr 3 -v") == "['args.py', '--lr', '3', '-v']\n"
    assert "could be meant" in lab.run("lab1", "mete submit args.py --name a", succeeds=False)
    lab.run("lab1", "sed -i '1i #BATCH --cpus 1' args.py")
    assert "must begin with" in lab.run("lab1", "mete submit args.py", succeeds=False)


def test_first_machine_restarts_with_its_nodes_and_jobs(lab):
    script = "until [ -e end ]; do sleep 0.1; done"
    job = lab.run("lab1", f"mete submit -q --constraint node=lab2 sh -c '{script}' 2>/dev/null").strip()
    lab.run("lab1", f"mete wait --for running {job}")
    lab.run("lab1", "pkill -f '^mete dev'")
    assert lab.dev.wait() == 0
    assert "mete dev" not in lab.run("lab2", "mete ps", succeeds=False)
    read_until(lab.spawn("lab1", "mete dev --accept-machines"), r"mete join .*\n")
    lab.run("lab1", f"touch end; mete wait {job}")
    lab.run("lab3", "mete run --gang 3 --spread node:1 true")


def test_other_machine_returns_without_a_token(lab):
    lab.run("lab3", "kill $(cat /tmp/agent.pid)")
    assert lab.agents["lab3"].wait() == 0
    read_until(lab.spawn("lab3", "mete agent start"), "is registered")
    assert lab.run("lab1", "mete run --constraint node=lab3 hostname") == "lab3\n"


def test_separate_daemons_need_no_root_and_serve_a_new_role(lab):
    own = "mkdir -p /tmp/home; cd /tmp/home; export HOME=$PWD;"
    joins = dict(re.findall(r"(\w+) +(mete join .*)", lab.run("lab4", f"{own} mete master init --secure")))
    read_until(lab.spawn("lab4", f"{own} mete master start"), "master listens")
    read_until(lab.spawn("lab4", f"{own} {joins['agent']}"), "is registered")
    read_until(lab.spawn("lab4", f"{own} {joins['framework']}"), "batch listens")
    lab.run("lab4", f"{own} mete quota set chemistry --guarantee cpu=1 && mete run --role chemistry true")
