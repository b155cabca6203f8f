"""Build hook that generates the protobuf and gRPC modules from the repository's .proto files."""

import re
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

# protoc's output refuses any runtime older than the generator, although it only uses interfaces
# that the minimum versions in pyproject.toml have.
VERSION_CHECKS = re.compile(
    r"^from google\.protobuf import runtime_version [^\n]*\n"
    r"|^_runtime_version\.ValidateProtobufRuntimeVersion\(.*?^\)\n"
    r"|^GRPC_GENERATED_VERSION = .*?^    \)\n",
    re.MULTILINE | re.DOTALL,
)


def generate(protos: Path, target: Path) -> None:
    """Writes the modules for `protos/mete` into `target/mete`."""
    sources = sorted(str(path.relative_to(protos)) for path in protos.glob("mete/**/*.proto"))
    with tempfile.TemporaryDirectory() as scratch:
        outputs = [f"--{kind}_out={scratch}" for kind in ("python", "pyi", "grpc_python")]
        subprocess.run([sys.executable, "-m", "grpc_tools.protoc", f"-I{protos}", *outputs, *sources], check=True)
        for generated in Path(scratch).rglob("*.py*"):
            text = "# mypy: ignore-errors\n" + VERSION_CHECKS.sub("", generated.read_text("utf-8"))
            path = target / generated.relative_to(scratch)
            if not path.exists() or path.read_text("utf-8") != text:
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_text(text, "utf-8")


class Stubs(BuildHookInterface):  # type: ignore[type-arg]
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        root = Path(self.root).resolve()
        if (root / "PKG-INFO").exists():
            return  # A source distribution already contains the modules.
        repository = root.parent.parent
        if not (repository / "proto/mete").is_dir():
            raise FileNotFoundError(f"{repository}/proto/mete is missing: build from a complete checkout")
        generate(repository / "proto", root / "src")
