"""Runs each feature once on the lowest versions that pyproject.toml allows.

    python -m tests.project.lower_bounds [ENVIRONMENT ...] [-- PYTEST_OPTION ...]

Ray and the agent frameworks require newer releases of some of our other dependencies, so there are
several environments. Each pins the bounds that no earlier one has pinned, and takes the newest
release of everything else. A bound that cannot be installed is an error.
"""

import re
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from benchmarks.environments import ROOT, Environment, make, python_of

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
EXTRAS: dict[str, list[str]] = PROJECT["optional-dependencies"]
WITH_TORCH = {"encoder", "lora", "train", "vllm"}
COLLECTIONS = {"all", "dev", "documents"}
RAY = {"cluster", "ray-serve"}
FRAMEWORKS = {"langgraph", "openai-agents", "pydantic-ai", "smolagents", "strands"}
OTHERS = EXTRAS.keys() - WITH_TORCH - COLLECTIONS - RAY - FRAMEWORKS
TEST_TOOLS = ["httpx", "hypothesis", "pytest", "pytest-asyncio", "pytest-xdist"]
# Some tests import these. Without its extras, Ray accepts the oldest aiohttp and Starlette.
BARE_RAY = ("ray", "uvloop")
# Old releases use deprecated features of their own dependencies.
PYTEST_OPTIONS = (
    "--disable-plugin-autoload -p asyncio -p hypothesispytest -p xdist.plugin -q "
    "-W ignore::DeprecationWarning -W ignore::pytest.PytestAssertRewriteWarning"
)


class Group(NamedTuple):
    """The extras whose bounds an environment pins, and the further packages of its tests."""

    extras: set[str]
    helping_extras: set[str] = frozenset()
    packages: tuple[str, ...] = ()


# The tests of each group are listed in the file of its name, beside this one.
GROUPS = {
    "core": Group(
        set(),
        {"documents", "encryption"},
        BARE_RAY,
    ),
    "extras": Group(
        OTHERS, packages=(*BARE_RAY, "kubernetes-validate", "openpyxl", "prometheus-client")
    ),
    "ray": Group(RAY, OTHERS),
    "frameworks": Group(FRAMEWORKS, {"dev"}),
}


def pins(requirements: list[str]) -> Iterator[tuple[str, str]]:
    """Yield the name and the lower bound of each requirement, other than our own extras."""
    for requirement in requirements:
        if not requirement.startswith(PROJECT["name"]):
            name, version = re.fullmatch(r"([\w-]+)(?:\[.*\])?>=([\d.]+)", requirement).groups()
            yield name, version


def pins_by_group() -> dict[str, list[str]]:
    """Return the pins of each group, without those of earlier groups."""
    found = {}
    seen: set[str] = set()
    for name, group in GROUPS.items():
        requirements = [line for extra in sorted(group.extras) for line in EXTRAS[extra]]
        own = set(map("==".join, pins(requirements or PROJECT["dependencies"])))
        found[name] = sorted(own - seen)
        seen |= own
    return found


def run(name: str, options: list[str]) -> bool:
    """Install the environment of a group, and return whether its tests pass."""
    group = GROUPS[name]
    lowest = pins_by_group()[name]
    print(f"{name}: {' '.join(lowest)}", flush=True)
    folder = ROOT / "build" / "lower-bounds" / name
    folder.mkdir(parents=True, exist_ok=True)
    project = f"--editable {ROOT}[{','.join(sorted(group.extras | group.helping_extras))}]"
    requirements = folder / "requirements.txt"
    requirements.write_text("\n".join([project, *lowest, *TEST_TOOLS, *group.packages]))
    make(Environment(folder, requirements))
    lines = Path(__file__).with_name(f"{name}.txt").read_text().splitlines()
    tests = [line for line in lines if line and not line.startswith("#")]
    command = [python_of(folder), "-m", "pytest", *PYTEST_OPTIONS.split(), *tests, *options]
    return subprocess.run(command, cwd=ROOT, check=False).returncode == 0


if __name__ == "__main__":
    arguments = [*sys.argv[1:], "--"]
    split = arguments.index("--")
    names = arguments[:split] or GROUPS
    failed = [name for name in names if not run(name, arguments[split + 1 : -1])]
    sys.exit(f"These environments have failed: {', '.join(failed)}" if failed else 0)
