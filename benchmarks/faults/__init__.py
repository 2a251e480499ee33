"""A benchmark of AgentRaft with simulated agents and verifiers that err at known rates.

`FaultConfig` and `Scenario` describe the simulation, which runs on the real protocol.
`benchmarks.evaluate` measures one scenario. `python -m benchmarks` measures sweeps of scenarios,
with confidence intervals, and compares the results with closed-form predictions.
"""

from benchmarks.faults.scenario import FaultConfig, Outcome, Scenario

__all__ = ["FaultConfig", "Outcome", "Scenario"]
