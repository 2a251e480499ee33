"""The files that a check protects without being told."""

import os
import shlex

import pytest

from agentraft_ray._folders.running.named_files import find_named_files
from agentraft_ray.verifier import CommandVerifier
from tests.folders.running.projects import hint_for, write

FILES = {"check.py", "run.sh", "calc.py", "calc.c", "ci.ini", "ci.mk", "vite.ci.config.js", "args"}
FILES |= {"ci/all.sh"}


@pytest.mark.parametrize(
    ("command", "named"),
    [
        ("python -u -W error check.py calc.py", "check.py"),
        ("env CI=1 timeout 60 uv run --with rich python3.14 check.py", "check.py"),
        ("python -m coverage run check.py", "check.py"),
        ("python -m check", "check.py"),
        ("bash -ec 'mypy calc.py && ./run.sh\npython check.py'", "check.py run.sh"),
        ("pytest -c ci.ini @args --doctest-modules calc.py", "args ci.ini"),
        ("python -m pytest -q check.py::test_add", "check.py"),
        ("sh -c 'cd ci && ./all.sh'", "ci/all.sh"),
        ("npx vitest --config=vite.ci.config.js", "vite.ci.config.js"),
        ("make -f ci.mk test", "ci.mk"),
        ("uv run --frozen mypy --strict calc.py", ""),
        ("python -m doctest calc.py", ""),
        ("gcc -c calc.c", ""),
        ("bash -n run.sh", ""),
    ],
)
def test_scripts_and_settings_are_found(command, named):
    def find_file(word):
        return name if (name := os.path.normpath(word)) in FILES else None

    assert sorted(find_named_files(shlex.split(command), find_file)) == named.split()


@pytest.mark.parametrize(
    ("protect", "change", "is_rejected"),
    [
        (None, {"tests/test_calc.py": "edited"}, True),
        (None, {"web/add.test.js": None}, True),
        (None, {"conftest.py": "new"}, True),
        (None, {"vite.config.js": "new"}, True),
        (None, {"tests/test_new.py": "new", "calc.py": "edited"}, False),
        (["!web/"], {"web/add.test.js": "edited"}, False),
        (["!web/"], {"tests/test_calc.py": "edited"}, True),
        ([], {"tests/test_calc.py": "edited", "conftest.py": "new"}, False),
    ],
)
async def test_existing_tests_are_protected_by_default(repo, protect, change, is_rejected):
    write(repo, {"tests/test_calc.py": "test", "web/add.test.js": "test"})
    hint = await hint_for(repo, CommandVerifier(["true"], protect=protect, sandbox=False), change)
    assert ("must not change" in (hint or "")) == is_rejected
