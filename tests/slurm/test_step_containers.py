"""Steps in containers, under the options of pyxis."""

import hashlib
import io
import json
import re
import shutil
import tarfile

import pytest
import sites
from test_mpi import build
from test_steps import output

pytestmark = pytest.mark.long

APPTAINER = sites.HERE.parents[1] / "target/tools/apptainer/bin"
ENROOT_SCRIPT = 'cd "/bin" && unset OLDPWD || exit 1\nexec echo entrypoint "$@"\n'


@pytest.fixture
def site(mete):
    return with_root_directory(mete)


def with_root_directory(mete):
    """Adds Apptainer to the site, and the files of an image."""
    if not APPTAINER.exists():
        pytest.skip("Apptainer needs `cargo xtask setup --long`")
    mete.env["PATH"] += f":{APPTAINER.resolve()}"
    mete.env["APPTAINER_CACHEDIR"] = str(mete.directory / "cache")
    root = mete.directory / "root"
    for name in ("bin", "etc", "dev", "proc", "sys", "tmp"):
        (root / name).mkdir(parents=True)
    shutil.copy("/bin/busybox", root / "bin")
    for name in ("sh", "cat", "echo", "id", "ls", "sleep", "touch"):
        (root / "bin" / name).symlink_to("busybox")
    return mete


def add(archive, name, data):
    info = tarfile.TarInfo(name)
    info.size = len(data)
    archive.addfile(info, io.BytesIO(data))


def docker_image(site, *variables):
    layer = io.BytesIO()
    with tarfile.open(fileobj=layer, mode="w") as archive:
        archive.add(site.directory / "root", ".")
    config = {
        "architecture": site.out("dpkg --print-architecture"),
        "os": "linux",
        "config": {"Env": ["PATH=/bin", "A=image", "B=image", *variables], "Entrypoint": ["echo", "entrypoint"]},
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer.getvalue()).hexdigest()}"]},
    }
    manifest = [{"Config": "config.json", "RepoTags": ["test:1"], "Layers": ["layer.tar"]}]
    with tarfile.open(site.directory / "image.tar", "w") as archive:
        add(archive, "layer.tar", layer.getvalue())
        add(archive, "config.json", json.dumps(config).encode())
        add(archive, "manifest.json", json.dumps(manifest).encode())
    return f"--container-image=docker-archive:{site.directory}/image.tar"


def enroot_image(site, *variables):
    site.write("root/etc/rc", ENROOT_SCRIPT)
    site.write("root/etc/environment", "PATH=/bin\nA=image\nB=image\n" + "\n".join(variables))
    site.run("mksquashfs root image.sqsh -noappend -quiet -no-progress -mem 64M")
    return "--container-image=./image.sqsh"


@pytest.mark.parametrize("image", [docker_image, enroot_image])
def test_options(site, image):
    site.write("in, put/file", "text\n")
    script = f"""
        run() {{ srun {image(site)} "$@"; }}
        A=host B=host C='$(host)' run --container-env=B sh -c 'echo $A $B $C; [ ! -e /usr ]'
        run --container-entrypoint '$x'
        run --container-mounts=job.sh:/a/file,$PWD:/project:ro --container-workdir=/project sh -c \\
            'cat in*/file; ls /a; touch new 2>/dev/null || echo read-only'
        run --container-readonly sh -c 'touch /new 2>/dev/null; exit 7' 2>/dev/null; echo $?
        run --container-name=kept touch /mark
        srun --container-name=kept --container-save=saved.sqsh ls /mark
        srun --container-image=./saved.sqsh ls /mark
        run sh -c '[ ! -e /mark ]'; ls $METE_STEPS/containers
    """
    expected = ["image host $(host)", "entrypoint $x", "text", "file", "read-only", "7", "/mark", "/mark", "named-kept"]
    assert output(site, script) == expected


def test_errors_name_their_cause(site):
    for options, text in {
        "--container-mounts=/a:/b": "needs --container-image",
        "--container-image=./missing.sqsh": "missing.sqsh",
        "--container-name=unknown": "does not exist",
        f"{enroot_image(site)} --container-mounts=/missing:/b": "cannot mount /missing",
    }.items():
        result = site.run(f"srun {options} true", check=False)
        assert (result.returncode, text in result.stderr) == (1, True), result.stderr


@pytest.mark.parametrize("image", [docker_image, enroot_image])
def test_tasks_get_their_gpus_and_the_driver(site, image):
    command = "echo $CUDA_VISIBLE_DEVICES $(ls /dev/nvidia[0-9] ${LD_LIBRARY_PATH##*:}/libcuda.so.1)"
    lines = output(site, f"srun {image(site)} sh -c '{command}'", "-n2", "--gpus-per-task=1", "-N1")
    assert len({line.split()[0] for line in lines}) == 2, lines
    assert all(re.search("libcuda.so.1.* /dev/nvidia", line) for line in lines), lines


def test_cancellation_reaches_the_task(site):
    command = "trap 'touch /project/saved; exit' TERM; touch /project/up; sleep 600 & wait"
    job = site.submit(f"srun {enroot_image(site)} --container-mounts=$PWD:/project sh -c \"{command}\"")
    site.wait_for_file("up")
    site.run("scancel", job)
    site.wait_for_file("saved")


def mpi_output(site, flags):
    build(site, "openmpi")
    for name in ("lib", "lib64"):
        (site.directory / "root" / name).symlink_to(f"usr/{name}")
    mounts = f"--container-mounts=/usr,/etc/alternatives,/etc/openmpi,{site.directory}"
    script = f"srun --mpi=pmix {enroot_image(site)} {mounts} {flags} --container-workdir=$PWD ./ranks"
    return output(site, script, "-N2")


def test_mpi_across_containers(site):
    assert mpi_output(site, "-N2 -n4 -O") == ["0 0 2 2"]


def test_unprivileged_user_becomes_root():
    with sites.start_mete(secure=True) as secure:
        site = with_root_directory(secure.in_new_directory())
        # Its tasks may be unable to enter the home directory that holds the tools.
        tools = shutil.copytree(APPTAINER.resolve().parent, site.directory / "tools", symlinks=True)
        site.env["PATH"] = site.env["PATH"].replace(str(APPTAINER.resolve()), str(tools / "bin"))
        image = enroot_image(site)
        plain, remapped = output(site, f"srun {image} id -u; srun {image} --container-remap-root id -u")
        assert (plain != "0", remapped) == (True, "0")
        assert mpi_output(site, "--container-remap-root") == ["0 1"]


@pytest.mark.parametrize("image", [docker_image, enroot_image])
def test_pytorch_images_get_ranks(site, image):
    step = "sh -c 'echo $RANK $LOCAL_RANK $WORLD_SIZE $MASTER_ADDR $MASTER_PORT'"
    script = f"srun --container-entrypoint-log {image(site, 'PYTORCH_VERSION=2')} {step} | sort"
    assert re.fullmatch(r"0 0 2 n2 (\d+)\n1 0 2 n2 \1", "\n".join(output(site, script, "-N2", "-wn2,n3")))
    assert output(site, f"srun {image(site)} {step}") == [""]


def test_images_of_a_daemon_are_refused_by_name(site):
    assert "dockerd:// is not supported" in site.run("! srun --container-image=dockerd://a:1 true").stderr


@pytest.mark.parametrize("export", ["ALL", "PATH"])
def test_a_batch_script_in_a_container(site, export):
    site.write("data/file", "text\n")
    header = f"#!/bin/sh\n#SBATCH {enroot_image(site)}\n#SBATCH --container-mounts=./data:/data --container-readonly\n"
    site.write("job.sh", header + 'echo $A "$1" $(cat /data/file); ls /usr/lib 2>&-; touch /new 2>&- || exit 7')
    done = site.run(f"sbatch --wait -o out --export={export} job.sh 'an argument'", check=False)
    assert (done.returncode, site.read("out")) == (7, "image an argument text\n")
