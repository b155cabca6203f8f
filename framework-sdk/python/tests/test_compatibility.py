"""Every name in the last release's references is still in today's, or has an upgrade step in the changelog.

Other tests check today's pages against the product; see docs/internals/compatibility.md.
"""

import ast
import re

import pytest
from pages import FENCE, current, released


def sections(text):
    """The title and the text of each section, except the page's own."""
    parts = re.split(r"(?m)^#{2,4} (.+)\n\n", text)
    return zip((it.strip("`") for it in parts[1::2]), parts[2::2], strict=True)


def command_names(text):
    """Commands with their aliases, flags, possible values and variables."""
    for command, help_text in sections(text):
        yield command
        # Slurm's commands also list the options that they refuse.
        accepted = help_text.split("\nRefused:")[0]
        for flags in re.findall(r"(?m)^Global options: (.+)", accepted):
            yield from (f"{command} {it}" for it in flags.split())
        for head, about in re.findall(r"(?m)^ {2,6}(\S+(?: \S+)*)(.*(?:\n {7,}.*)*)", accepted):
            flags = re.findall(r"(?:^|, )(--?\w[\w-]*)", head) if head.startswith("-") else []
            yield from (f"{command} {it}" for it in flags)
            for kind, values in re.findall(r"\[(possible values|also|env): ([^]]+)]", " ".join(about.split())):
                owner = {"possible values": [command, *flags[-1:]], "also": [command], "env": []}[kind]
                yield from (" ".join([*owner, it]) for it in values.split(", "))


def setting_names(text):
    for file, section in sections(text):
        table = ""
        for header, key in re.findall(r"(?m)^(?:# )?(?:\[([\w.]+)]$|(\w+) = )", section):
            if header:
                table = header + "."
            else:
                yield f"{file} {table}{key}"


def first_cells(text):
    return re.findall(r"(?m)^\| \[?`([^`]+)`", text)


def job_file_names(text):
    for table, section in sections(text.replace("\n# ", "\n## ")):
        yield from (f"{table} {key}" for key in first_cells(section))


def variable_names(text):
    return re.findall(r"\b(?:METE|SLURM)_\w+", text)


def metric_names(text):
    rows = [line for line in dict(sections(text))["Metrics"].splitlines() if line.startswith("|")]
    for name, labels in re.findall(r"`(\w+_\w+|\w+(?=\{))(?:\{(.+?)\})?`", "\n".join(rows)):
        yield from (name, *(f"{name} {it}" for it in labels.split(",") if it))


def parameters(signature):
    """What a caller can rely on: the names, places and defaults of the parameters."""
    arguments = ast.parse(f"def {signature}: ...").body[0].args
    positional = arguments.posonlyargs + arguments.args
    defaults = [None] * (len(positional) - len(arguments.defaults)) + arguments.defaults + arguments.kw_defaults
    yield from (f"argument {index}" for index in range(len(arguments.posonlyargs)))
    yield from (f"{it.arg} as argument {index}" for index, it in enumerate(positional) if it in arguments.args)
    yield from (it.arg for it in arguments.args + arguments.kwonlyargs)
    yield from (stars for stars, it in [("*args", arguments.vararg), ("**kwargs", arguments.kwarg)] if it)
    pairs = list(zip(positional + arguments.kwonlyargs, defaults, strict=True))
    yield from (f"{it.arg}={ast.unparse(default)}" for it, default in pairs if default)
    # A new required parameter ends one of these.
    required = sum(default is None for _, default in pairs)
    yield from (f"at most {count} required arguments" for count in range(required, 10))


def python_names(text):
    module = ""
    for title, section in sections(text):
        module = title if re.fullmatch(r"mete(\.\w+)?", title) else module
        name = title if title == module else f"{module}.{title}"
        yield name
        for bases in re.findall(r"(?m)^Extends (.+)\.$", section):
            yield from (f"{name} extends {it}" for it in re.findall(r"`(.+?)`", bases))
        for _, _, code in FENCE.findall(section):
            facts = parameters(code.strip()) if re.match(r"\w+\(", code) else re.findall(r"(?m)^\w+", code)
            yield from (f"{name} {it}" for it in facts)


PAGES = {
    "docs/reference/commands.md": command_names,
    "docs/reference/settings.md": setting_names,
    "docs/reference/job-files.md": job_file_names,
    "docs/reference/policy-keys.md": first_cells,
    "docs/reference/reason-codes.md": first_cells,
    "docs/reference/metrics.md": metric_names,
    "docs/reference/python.md": python_names,
    "docs/develop/task-environment.md": variable_names,
}


def unexplained(old, new, changelog):
    """The lost names that no upgrade step has in a code span, in full or by their last words."""
    steps = dict(sections(changelog.split("\n## Unreleased")[1].split("\n## ")[0])).get("Upgrade actions", "")
    lost = set(old) - set(new)
    spans = re.findall(r"`(.+?)`", steps)
    explained = {name for name in lost if any(f" {name}".endswith(f" {it}") for it in spans)}
    # The flags of a command go with it.
    parts = tuple(name + separator for name in explained for separator in " .")
    return sorted(name for name in lost - explained if not name.startswith(parts))


@pytest.mark.parametrize(("page", "names"), PAGES.items())
def test_released_names_are_kept(page, names):
    old = list(names(released(page)))
    assert len(old) > 30
    assert not unexplained(old, names(current(page)), current("CHANGELOG.md"))


@pytest.mark.parametrize(
    ("page", "old", "new", "lost"),
    [
        ("commands", "\n### mete node drain\n", "\n### mete node empty\n", "mete node drain"),
        ("commands", "  -d, --dependency", "      --dependency", "mete run -d"),
        ("commands", " [also: jobs]", "", "mete jobs"),
        ("commands", "json, jsonl, ", "json, ", "mete --output jsonl"),
        ("settings", "# silence = ", "# quiet = ", "master.toml liveness.silence"),
        ("job-files", "| `chdir`", "| `cwd`", "[run] chdir"),
        ("metrics", "tasks{framework,phase}", "tasks{phase}", "tasks framework"),
        ("python", "    framework: str | None = None,\n", "", "mete.batch.Batch framework"),
    ],
)
def test_lost_name_needs_an_upgrade_step(page, old, new, lost):
    page = f"docs/reference/{page}.md"
    before, after = (list(PAGES[page](it)) for it in (released(page), released(page).replace(old, new)))
    changelog = "\n## Unreleased\n\n### Upgrade actions\n\n- `{}`\n\n### Added\n\n- `{}`"
    assert lost in unexplained(before, after, changelog.format("other", lost))
    assert lost not in unexplained(before, after, changelog.format(lost, "other"))


@pytest.mark.parametrize(
    ("new", "is_compatible"),
    [
        ("a, b=1, c=2, *, d=3", True),
        ("a=0, b=1", True),
        ("a", False),
        ("a, b", False),
        ("a, b=2", False),
        ("x, b=1", False),
        ("a, c=2, b=1", False),
        ("a, *, b=1", False),
        ("a, /, b=1", False),
        ("a, b=1, *, c", False),
    ],
)
def test_signature_changes(new, is_compatible):
    assert (set(parameters("f(a, b=1)")) <= set(parameters(f"f({new})"))) == is_compatible
