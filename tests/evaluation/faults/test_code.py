"""Tests of the digests that show whether an application's code has changed."""

import sys
from types import ModuleType

import pytest

from agentraft_ray import Pipeline, Step
from agentraft_ray.evaluation._faults.code import module_digests


@pytest.mark.parametrize("name", ["sitecustomize", "usercustomize", "prompts"])
def test_startup_hooks_are_not_application_code(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    module = ModuleType(name)
    module.__file__ = __file__
    monkeypatch.setitem(sys.modules, name, module)
    digests = module_digests(Pipeline([Step("reply", lambda ctx: "Hello")]))
    assert (name in digests) == (name == "prompts")
