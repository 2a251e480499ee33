"""`Task`, the goal and inputs of a run."""

from __future__ import annotations

import uuid
from dataclasses import dataclass, field
from typing import Any


@dataclass(frozen=True)
class Task:
    """The goal and inputs of a run.

    Attributes:
        goal: A description of what the run should achieve. Verifiers check outputs against it.
        inputs: The input values, which must be plain data.
        id: The default run id. A random id is generated if none is given.
        parent: The id of the parent run. `StepContext.run` sets it for child runs.
    """

    goal: str
    inputs: dict[str, Any] = field(default_factory=dict)
    id: str = field(default_factory=lambda: uuid.uuid4().hex[:12])
    parent: str = field(default="", repr=False, compare=False, kw_only=True)
