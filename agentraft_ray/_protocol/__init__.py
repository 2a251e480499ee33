"""The protocol: the state machine of one run, without clocks, randomness, logging or I/O.

Events go in, and records and commands come out. The host appends the records to the run's log and
then executes the commands. The modules, in reading order:

- `plan`: the steps of a run and its policies.
- `records`: the entries of the log.
- `state`: `RunState`, which is built by applying the records in order (the *fold* of the log), and
  rejects invalid sequences.
- `journal`, `trace`: the calls that a step replays, and those that its verifier receives.
- `totals`: the part of the state that a batch copies into a row.
- `messages`: events and commands.
- `machine`: `RunMachine`, the interface for hosts.
- `transitions`: the table that maps an event and an attempt's phase to a rule.
- `dispatch`: the rules that send a ready step to a worker and handle the reply.
- `verification`: the rules that commit an output, reject it or pass it to a human.
- `commands`: the rules for approve, deny, answer, wake and cancel.
- `budget`, `calls`, `outage`: rules that the other rules share.
- `run`, `attempt`: the in-memory objects that the rules modify.
- `history`: the failed attempts of each step.
- `announce`: the events for observers.
"""

from agentraft_ray._protocol.announce import announcements
from agentraft_ray._protocol.machine import Encrypt, RunMachine
from agentraft_ray._protocol.messages import Ready
from agentraft_ray._protocol.plan import BudgetSpec, Plan, PlanSpec, Policies, StepSpec, plan_of
from agentraft_ray._protocol.records import decode_record, encode_record
from agentraft_ray._protocol.state import RunState, fold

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
