"""The shell of `salloc` on the first node, and X11 forwarding."""

import shutil
import subprocess

import pytest
import sites

SHELL = {"SHELL": "/bin/sh"}


@pytest.fixture(scope="module", params=["mete", pytest.param("slurm", marks=pytest.mark.long)], ids="on_{}".format)
def interactive(request):
    if not (sites.IS_ROOT if request.param == "mete" else sites.can_start_slurm()):
        pytest.skip("simulated nodes need root, and Slurm `cargo xtask setup --long`")
    with (
        sites.start_mete(batch_flags=["--interactive-step"])
        if request.param == "mete"
        else sites.start_slurm(sites.RULES + "LaunchParameters=use_interactive_step\n")
    ) as site:
        yield site


def test_the_shell_is_on_the_first_node_and_leaves_room_for_steps(interactive):
    script = """
        echo $(hostname) $SLURM_NTASKS $SLURM_JOB_NAME $SLURM_JOB_GPUS
        srun sh -c 'echo $SLURM_PROCID $(hostname) $SLURM_GPUS_ON_NODE' </dev/null | sort
        exit 3
    """
    done = interactive.run("salloc -Jwork -wn2,n3 -N2 -n4 -c2 --gres=gpu:2", input=script, env=SHELL, check=False)
    assert done.stdout.splitlines() == ["n2 4 work 0,1", "0 n2 2", "1 n2 2", "2 n3 2", "3 n3 2"], done.stderr
    assert done.returncode == 3


def test_mpirun_in_a_job_of_srun(site):
    script = "[ $SLURM_PROCID = 1 ] || mpirun.openmpi --allow-run-as-root --bind-to none hostname"
    assert sorted(site.out("srun", "-N2", "-wn1,n2", "sh", "-c", script).split()) == ["n1", "n2"]


def test_a_command_stays_on_this_host(interactive):
    assert interactive.out("salloc hostname") == interactive.out("hostname")


def test_the_shell_is_on_this_host_by_default(mete):
    assert mete.out("salloc", input="hostname\n", env=SHELL) == mete.out("hostname")


@pytest.mark.parametrize("command", ["srun", "salloc"])
def test_x11_needs_a_display(mete, command):
    assert "No DISPLAY variable set" in mete.run(f"! {command} --x11 true", env={"DISPLAY": ""}).stderr


@pytest.fixture
def desktop(mete):
    """A site with an X server that admits every local client, as a desktop does those of its user."""
    if not all(map(shutil.which, ["Xvfb", "xauth", "xwd"])):
        pytest.skip("X11 needs `cargo xtask setup --long`")
    flags = ["-displayfd", "1", "-ac", "-noreset", "-nolisten", "tcp", "-screen", "0", "1024x768x24"]
    with mete.spawn("Xvfb", *flags, stdout=subprocess.PIPE) as server:
        try:
            mete.env |= {"DISPLAY": f":{server.stdout.readline().strip()}", "XAUTHORITY": f"{mete.directory}/authority"}
            mete.run("xauth add $DISPLAY . $(mcookie)")
            mete.write("capture", '#!/bin/sh\necho "${DISPLAY%:*}" $(xwd -root -silent | wc -c)\n')
            yield mete
        finally:
            server.terminate()


@pytest.mark.long
@pytest.mark.parametrize(
    "command",
    [
        "srun --x11 -N2",
        "salloc --x11 -N2 srun",
        "salloc -N2 srun --x11 --interactive srun",
        "srun --x11 --export=NONE -n2",
    ],
)
def test_x11_reaches_the_callers_server(desktop, command):
    size = int(desktop.out("./capture"))
    assert size > 1024 * 768
    assert desktop.out(f"{command} ./capture").splitlines() == [f"127.0.0.1 {size}"] * 2


@pytest.mark.long
def test_x11_admits_only_the_cookie(desktop):
    script = "export XAUTHORITY=$PWD/other; ./capture; xauth add $DISPLAY . $(mcookie); ./capture"
    assert desktop.out("srun", "--x11", "sh", "-c", script).splitlines() == ["127.0.0.1 0"] * 2
