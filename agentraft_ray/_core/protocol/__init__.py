"""The protocol: the state machine of one run, without clocks, randomness, logging or I/O.

Events go in, and records and commands come out. The host appends the records to the run's log and
then executes the commands.

Each part imports only the parts before it:

- `data`: the plan, the records of the log, and the events and commands.
- `state`: `RunState`, and the queries about it.
- `folding`: the functions that apply each record to the state, and reject invalid sequences.
- `rules`: the decisions, such as to run a step, commit its output or roll it back.
- `transitions`: the table that maps an event and an attempt's phase to a rule.
- `machine`: `RunMachine`, the interface for hosts.

`ARCHITECTURE.md` follows one step through the rules.
"""

from agentraft_ray._core.protocol.data.messages import Ready
from agentraft_ray._core.protocol.data.plan import (
    BudgetSpec,
    Plan,
    PlanSpec,
    Policies,
    StepSpec,
    plan_of,
)
from agentraft_ray._core.protocol.data.records import decode_record, encode_record
from agentraft_ray._core.protocol.folding.apply import fold
from agentraft_ray._core.protocol.machine import Encrypt, RunMachine
from agentraft_ray._core.protocol.state.announce import announcements
from agentraft_ray._core.protocol.state.run_state import RunState

__all__ = [
    "BudgetSpec",
    "Encrypt",
    "Plan",
    "PlanSpec",
    "Policies",
    "Ready",
    "RunMachine",
    "RunState",
    "StepSpec",
    "announcements",
    "decode_record",
    "encode_record",
    "fold",
    "plan_of",
]
