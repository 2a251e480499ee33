"""One conformance driver per framework. Each module implements the `Driver` protocol."""

from __future__ import annotations

from importlib import import_module

from agentraft_ray.testing.adapter_conformance import Driver

FRAMEWORKS = ("langgraph", "openai_agents", "pydantic_ai", "strands")


def driver_for(framework: str) -> Driver:
    return import_module(f"{__name__}.{framework}")
