"""Every option, field and key of the status commands of Debian's Slurm, under both."""

import gzip
import re

import pytest
import sites
from mete.testing import wait_until

pytestmark = pytest.mark.long

# Commands, with the words that make a complete command line.
COMMANDS = {
    "squeue": "",
    "sacct": "-j {job}",
    "sinfo": "",
    "scontrol": "show job {job}",
    "sacctmgr": "show account",
    "sprio": "",
    "sshare": "",
    "sstat": "-j {job}",
}
# The values of options, by their long names.
VALUES = {
    "account accounts partition": "batch",
    "cluster clusters": "mete",
    "user users uid gid group": "root",
    "job jobs": "{job}",
    "step": "{job}.0",
    "nodelist nodes": "n1",
    "starttime": "now-1hour",
    "endtime": "now",
    "state": "running",
    "states": "all",
    "units": "G",
    "whole-hetjob": "yes",
    "file": "/dev/null",
    "iterate nnodes ncpus timelimit-min timelimit-max associations running-over running-under": "1",
    "reason": "None",
    "name licenses qos reservation wckeys delimiter": "normal",
}
OWN_VALUES = {
    "squeue": {"format": "%i", "Format": "JobID", "sort": "i"},
    "sacct": {"format": "JobID"},
    "sinfo": {"format": "%P", "Format": "Partition", "sort": "P", "reservation": None},
    "sacctmgr": {"associations": None},
    "sprio": {"format": "%i"},
    "sshare": {"format": "User", "partition": None},
    "sstat": {"format": "JobID"},
}
# Fields and keys of the reference, 26.05, that mete leaves out.
LATER = {
    "ContainerType",
    "Exclusive",
    "HealthCheckTimeout",
    "JobCompPass",
    "LicenseParameters",
    "MetricsAuthUsers",
    "MetricsParameters",
    "SlurmctldHttpAuthParameters",
    "SlurmdHttpAuthParameters",
}
ENTITY = re.compile(r'"(\w+)"')


@pytest.fixture(scope="module")
def both(shared_slurm, shared_mete):
    """Slurm and mete, each with a `job` that has a running step."""
    pair = [it.in_new_directory() for it in (shared_slurm, shared_mete)]
    for site in pair:
        site.job = site.submit("srun sleep 600", "--mem=1G", "--gres=gpu:1", "--mail-type=END")
        line = f"sacct -nPo State -j {site.job}.0"
        wait_until(lambda site=site, line=line: site.out(line) == "RUNNING", "the step")
    yield pair
    for site in pair:
        site.cancel_all()


def options(slurm, command):
    """The long name and the letter of each option in `--help`."""
    text = slurm.run(command, "--help", check=False).stdout
    lines = re.findall(r"^ {1,6}(?:-(\w)(?:,| or) ?)?--([\w-]+)(?:, --([\w-]+))?", text, re.MULTILINE)
    return {name: letter for letter, *names in reversed(lines) for name in names if name}


def outcome(site, command, option, value):
    """The exit code and the errors of a command with one option. `--iterate` ends with its reader."""
    attached = {True: f"{option}={value}", False: f"{option}{value}"}[option.startswith("--")]
    line = f"{command} {attached if value else option} {COMMANDS[command]}".format(job=site.job)
    if command in ("squeue", "sinfo") and option in ("-i", "--iterate"):
        line = f'test -n "$(timeout 10 stdbuf -oL {line} | head -1)"'
    ran = site.run(line, check=False)
    return ran.returncode, ran.stderr


@pytest.mark.parametrize("command", COMMANDS)
def test_options(both, command):
    slurm, mete = both
    values = {name: it for names, it in VALUES.items() for name in names.split()} | OWN_VALUES.get(command, {})
    known, refused = options(slurm, command), []
    assert len(known) > 10
    for name, letter in known.items():
        for option in [f"--{name}", *([f"-{letter}"] if letter else [])]:
            _, errors = outcome(slurm, command, option, values.get(name))
            assert not re.search("requires an argument|allow an argument", errors), errors
            code, errors = outcome(mete, command, option, values.get(name))
            if code:
                assert f"--{name} is not supported" in errors, (option, errors)
                refused.append(name)
    accepted = len(known) - len(set(refused))
    print(f"{command}: {accepted} of {len(known)} options are accepted; refused: {sorted(set(refused))}")
    assert accepted >= max(0.9 * len(known), len(known) - 2)


def manual_fields(command):
    """The letters of `-o` and the names of `-O` in the manual."""
    path = sites.UNPACKED / f"man/man1/{command}.1.gz"
    if not path.exists():
        pytest.skip(f"{path} is not installed")
    text = re.sub(r"\\f[BRIP]|\\", "", gzip.decompress(path.read_bytes()).decode())
    terms = re.findall(r"^\.TP\n(.*)", text, re.MULTILINE)
    letters = {it for it in terms if re.fullmatch("%[a-zA-Z]", it)}
    start = next(at for at, it in enumerate(terms) if it.startswith("-O"))
    names = terms[start + 1 : terms.index("--help")]
    return sorted(letters), [it.split()[0] for it in names if it not in ("size", ".", "suffix", "sufix", "All", *LATER)]


@pytest.mark.parametrize("command", ["squeue", "squeue -s", "sinfo"])
def test_fields_of_the_manual(both, command):
    """Each field has Slurm's header. The manual has one list for jobs and steps, so Slurm refuses some."""
    slurm, mete = both
    letters, names = manual_fields(command.split()[0])
    valid = 0
    for words in [*(f"-o {it}" for it in letters), *(f"-O {it}:" for it in names)]:
        expected = slurm.run(f"{command} {words}", check=False)
        if "Invalid" not in expected.stderr + expected.stdout:
            valid += 1
            assert mete.out(f"{command} {words}").split("\n")[0] == expected.stdout.split("\n")[0], words
    print(f"{command}: all {valid} fields are accepted")
    assert valid > 30


@pytest.mark.parametrize("command", ["sacct", "sstat", "sshare"])
def test_fields_of_helpformat(both, command):
    """The header and its rule show each field's name and width."""
    fields = [it for it in both[0].out(command, "--helpformat").split() if it not in {*LATER, "OverSubscribe"}]
    # Slurm has widened this column, which is empty in mete.
    columns = ",".join(fields).replace("DBIndex", "DBIndex%10")
    line = f"{command} -o {columns} {COMMANDS[command]}"
    expected, actual = (it.out(line.format(job=it.job)).splitlines()[:2] for it in both)
    assert [it.split() for it in actual] == [it.split() for it in expected]
    assert set(fields) <= set(both[1].out(command, "--helpformat").split())
    print(f"{command}: all {len(fields)} fields are accepted")


@pytest.mark.parametrize(
    "line",
    ["squeue -o %all", "sinfo -o %all", "sinfo -l | tail -n+2", "sacct -lP", "sstat -Pj {job}"]
    + [f"sacctmgr -P show {it}" for it in ("cluster", "qos")],
)
def test_column_sets(both, line):
    expected, actual = (it.out(line.format(job=it.job)).splitlines()[0].replace(" ", "") for it in both)
    assert actual == expected


@pytest.mark.parametrize("entity", ["job {job}", "step {job}.0", "node n1", "partition batch", "config"])
def test_keys_of_scontrol(both, entity):
    def keys(site):
        text = site.out(f"scontrol show {entity}".format(job=site.job)).split("MPI Plugins")[0]
        return set(re.findall(r"^(\S+) +=" if entity == "config" else r"(?:^|\s)([\w:/]+)=", text, re.MULTILINE))

    expected, actual = map(keys, both)
    expected -= LATER | {{"job": "SLUID", "node": "SuspendTime", "partition": "NodeSets"}.get(entity.split()[0])}
    assert len(expected) > 10 and expected <= actual, expected - actual


def test_entities_of_scontrol(both):
    entities = ENTITY.findall(both[0].out("scontrol --help").split("<ENTITY> may be")[1].split("<ID>")[0])
    assert len(entities) > 15
    for entity in entities:
        expected, actual = (it.run("scontrol", "show", entity, check=False) for it in both)
        assert actual.returncode == expected.returncode and "invalid" not in actual.stderr, entity
        if expected.stdout.startswith("No "):
            assert actual.stdout == expected.stdout
