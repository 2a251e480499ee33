"""The protocol: a state machine of one run. No clock, no randomness, no async, no logging, no I/O.

Events go in, records and commands come out. The host appends the records to the run's log, and then
acts on the commands. To read it:

    plan          what a run has to do: its steps, and the policies that it runs under
    records       what its log holds
    state         what the log says: `RunState` is the fold of the records, and refuses those that cannot follow
    journal       the part of the state that a step replays
    totals        the part of the state that a batch copies into a row
    messages      events and commands
    machine       `RunMachine`, which hosts use
    transitions   which event leads to which rule, depending on the phase of the attempt
    dispatch      rules: from a ready step to a worker and back
    verification  rules: from an output to a commit, a rejection, or a person who decides
    commands      rules: approve, deny, answer, wake and cancel
    budget, calls, outage         rules that the others use
    run, attempt  what the rules work on: the run with all that is under way, and one attempt at a step
    history, announce             what is remembered of failed attempts; the events for observers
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
