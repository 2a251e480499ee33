"""Benchmarks and fault-injection campaigns. Run `python -m benchmarks --help` to list them.

Other programs can import `evaluate` and its data classes from here. They are imported lazily,
because some benchmarks run in environments where AgentRaft is not installed.
"""

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from benchmarks.faults.comparison import Aggregate, Comparison, evaluate
    from benchmarks.faults.scenario import FaultConfig, Outcome, Scenario

__all__ = ["Aggregate", "Comparison", "FaultConfig", "Outcome", "Scenario", "evaluate"]

_IN_SCENARIO = {"FaultConfig", "Outcome", "Scenario"}


def __getattr__(name: str) -> Any:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(
        importlib.import_module(
            f"benchmarks.faults.{'scenario' if name in _IN_SCENARIO else 'comparison'}"
        ),
        name,
    )
