"""The package keeps the public names and signatures of every release. Additions pass.

Run as a script, this prints the installed package's API; see docs/internals/compatibility.md.
buf checks the generated protobuf modules.
"""

import ast
import enum
import importlib
import inspect
import json
import re
import sys
from inspect import Parameter

import pytest
from pages import ROOT

MODULES = ["mete", "mete.admin", "mete.batch", "mete.dask", "mete.testing"]
# Only the package creates these objects.
PRIVATE_CONSTRUCTORS = {"Job", "Offers", "Session", "Slot", "Store", "Subscription"}
PROTOCOLS = r"__(init|call|a?enter|a?exit|a?iter|a?next|await|len|bool|contains|(get|set|del)item)__"


def signature(function):
    """The facts that a caller can rely on. A `requires` fact may be dropped, but not added."""
    facts = ["async" if inspect.iscoroutinefunction(function) else "function"]
    parameters = [it for it in inspect.signature(function).parameters.values() if it.name != "self"]
    for index, it in enumerate(parameters):
        if unpacked := re.search(r"Unpack\[(.+)\]", str(it.annotation)):
            options = inspect.unwrap(function).__globals__[unpacked[1]]
            facts += [f"{name}=" for name in options.__annotations__]
        if it.kind in (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD):
            facts.append("*args" if it.kind == Parameter.VAR_POSITIONAL else "**kwargs")
            continue
        if it.kind != Parameter.KEYWORD_ONLY:
            facts.append(f"{index}:{it.name}")
        if it.kind != Parameter.POSITIONAL_ONLY:
            facts.append(it.name + "=")
        if it.default is Parameter.empty:
            facts.append(f"requires {it.name}")
        elif it.default == sys.executable:
            facts.append(f"{it.name}=sys.executable")
        elif isinstance(it.default, (str, bytes, int, float, tuple, type(None))):
            facts.append(f"{it.name}={it.default!r}")
    return facts


def own_classes(cls):
    return [it for it in cls.__mro__ if it.__module__.startswith("mete.")]


def members(cls):
    """The public members that the package defines, including instance attributes."""
    names = set()
    for base in own_classes(cls):
        names.update(vars(base), inspect.get_annotations(base), getattr(base, "__members__", ()))
        for node in ast.walk(ast.parse(inspect.getsource(base))):
            match node:
                case ast.Attribute(ast.Name("self"), name, ast.Store()):
                    names.add(name)
    if cls.__name__ in PRIVATE_CONSTRUCTORS:
        names.discard("__init__")
    return sorted(it for it in names if not it.startswith("_") or re.fullmatch(PROTOCOLS, it))


def describe(path, value):
    if inspect.isclass(value):
        bases = [it.__name__ for own in own_classes(value) for it in own.__bases__ if it is not object]
        yield path, ["class", *(f"extends {it}" for it in bases if not it.startswith("_"))]
        for name in members(value):
            member = getattr(value, name, None)
            if not callable(member) or getattr(member, "__module__", "").startswith("mete."):
                yield from describe(f"{path}.{name}", member)
    elif isinstance(value, enum.Enum):
        yield path, [f"value {value.value!r}"]
    else:
        yield path, signature(value) if callable(value) else ["attribute"]


def public_api():
    api = {}
    for module in map(importlib.import_module, MODULES):
        for name in module.__all__:
            api.update(describe(f"{module.__name__}.{name}", getattr(module, name)))
    return api


def breaks(old, new):
    lost = [f"lost {it}" for it in old if it not in new and not it.startswith("requires ")]
    return lost + [it for it in new if it not in old and it.startswith("requires ")]


def test_released_api_is_kept():
    releases, current = list(ROOT.glob("tests/e2e/compatibility/*/python.json")), public_api()
    assert releases
    for release in releases:
        api = json.loads(release.read_text())
        found = [f"{name}: {it}" for name, old in api.items() for it in breaks(old, current.get(name, []))]
        assert not found, release


@pytest.mark.parametrize(
    ("new", "is_compatible"),
    [
        (lambda a, b=1, c=2, *, d=3: None, True),
        (lambda a=0, b=1: None, True),
        (lambda a: None, False),
        (lambda a, b: None, False),
        (lambda a, b=2: None, False),
        (lambda x, b=1: None, False),
        (lambda a, c=2, b=1: None, False),
        (lambda a, *, b=1: None, False),
        (lambda a, /, b=1: None, False),
        (lambda a, b=1, *, c: None, False),
    ],
)
def test_signature_changes(new, is_compatible):
    assert (not breaks(signature(lambda a, b=1: None), signature(new))) == is_compatible


if __name__ == "__main__":
    entries = (f" {json.dumps(name)}: {json.dumps(facts)}" for name, facts in public_api().items())
    print("{\n" + ",\n".join(entries) + "\n}")
