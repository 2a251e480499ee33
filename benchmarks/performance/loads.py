"""The loads: chains of ten steps that do no work of their own, so all cost is the system's.

Every step receives the run's document and the previous output. Documents and long outputs contain
the run id, so no cache can serve one run with the data of another.
"""

import random
from collections.abc import Callable
from typing import Any, NamedTuple

from pydantic import BaseModel

__all__ = ["LOADS", "STEPS", "Load"]

STEPS = 10

_CUSTOMERS = (
    "Harbor Logistics",
    "Northfield Clinic",
    "Oakline Studios",
    "Pinecrest School",
    "Redstone Energy",
    "Westgate Hotels",
)
_TOPICS = (
    "late delivery",
    "wrong invoice",
    "damaged parcel",
    "password reset",
    "address change",
    "refund request",
    "missing manual",
)
_ACTIONS = (
    "The agent confirmed the details with the customer and promised a written reply",
    "The warehouse was asked to check its records before anything else is sent",
    "A replacement will be shipped as soon as the original has been returned",
    "The billing team corrected the account and sent an updated statement",
    "No further action is needed unless the customer writes again",
)


class Contact(BaseModel):
    opened: str
    channels: list[str]


class Ticket(BaseModel):
    customer: str
    topic: str
    number: int
    amount: float
    contact: Contact
    action: str


class Report(BaseModel):
    title: str
    tickets: list[Ticket]


def _ticket(number: int) -> Ticket:
    draw = random.Random(number)
    return Ticket(
        customer=draw.choice(_CUSTOMERS),
        topic=draw.choice(_TOPICS),
        number=number,
        amount=draw.randrange(100_000) / 100,
        contact=Contact(
            opened=f"2026-{draw.randint(1, 12):02}-{draw.randint(1, 28):02}",
            channels=["email", "phone"],
        ),
        action=draw.choice(_ACTIONS),
    )


_TICKETS = [_ticket(number) for number in range(4_000, 4_100)]  # 800 values, 20 KB
_TICKET_DICTS = [ticket.model_dump() for ticket in _TICKETS]
_TEXT = "".join(
    (
        f"On {ticket.contact.opened}, {ticket.customer} opened ticket {ticket.number} "
        f"({ticket.topic}) about {ticket.amount:.2f} EUR. {ticket.action}.\n"
    )
    for ticket in map(_ticket, range(4_000, 4_400))
)[:50_000]


class Load(NamedTuple):
    """A workload for the performance benchmark.

    Attributes:
        summary: A description for reports.
        output_type: The return annotation of the steps.
        output: Returns the output for a run id and the index of a step.
        document: Returns the input for a run id.
    """

    summary: str
    output_type: type
    output: Callable[[str, int], Any]
    document: Callable[[str], str] = lambda _: ""


LOADS = {
    "word": Load("one word per step", str, lambda _run_id, _index: "done"),
    "dict": Load(
        "a 20 KB dict per step",
        dict,
        lambda run_id, index: {"title": f"Part {index} of {run_id}", "tickets": _TICKET_DICTS},
    ),
    "model": Load(
        "a 20 KB pydantic model per step",
        Report,
        lambda run_id, index: Report.model_construct(
            title=f"Part {index} of {run_id}", tickets=_TICKETS
        ),
    ),
    "document": Load(
        "a 50 KB input, 2 KB of text per step",
        str,
        lambda run_id, index: (
            f"Summary of {run_id}.\n"
            f"{_TEXT[2_000 * index : 2_000 * (index + 1)].rpartition('EUR.')[0]}EUR."
        ),
        lambda run_id: f"Case file {run_id}.\n{_TEXT}",
    ),
}
