"""The checks that are suggested for faults that nothing caught."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from agentraft_ray.evaluation._faults.trials import Trial

__all__ = ["Suggestion", "suggestions_for", "urgency"]


@dataclass(frozen=True, slots=True)
class Suggestion:
    """A check that targets some of the faults that a step let through.

    Add the check and evaluate again to learn how many of these faults it catches.

    Attributes:
        step: The step.
        check: The verifier or guard to add.
        purpose: What the check should establish.
        faults: The names of the faults.
        silent: The number of trials in which these faults went undetected in the step.
    """

    step: str
    check: str
    purpose: str
    faults: tuple[str, ...]
    silent: int


class _Remedy(NamedTuple):
    name: str  # The name of the check as it appears in its verdicts.
    check: str
    purpose: str
    uses_model: bool = False


_GROUNDING = _Remedy(
    "grounding",
    "GroundingVerifier()",
    "rejects numbers, dates and identifiers that are in no source",
)
_FAITHFULNESS = _Remedy(
    "faithfulness",
    "FaithfulnessVerifier()",
    "rejects sentences that the sources do not support",
    uses_model=True,
)
# Without a model, this verifier misses errors that reuse the words of the sources.
_INFERENCE = _Remedy(
    "faithfulness",
    "FaithfulnessVerifier(model=...)",
    "uses an inference model to find sentences that contradict the sources",
    uses_model=True,
)
_COMPLETENESS = _Remedy(
    "",
    "CallableVerifier(...)",
    "rejects outputs that lack a required section, field or value, in your own code",
)
_COMPLETION = _Remedy(
    "completion", "CompletionVerifier()", "rejects an agent that gave up or did not finish"
)
_SCHEMA = _Remedy(
    "schema", "SchemaVerifier(...)", "rejects outputs that do not have the required form"
)
_JUDGE = _Remedy(
    "llm",
    "LLMVerifier(...)",
    "asks a model whether the output answers this task, and only this task",
    uses_model=True,
)
_OWN = _Remedy(
    "",
    "CallableVerifier(...)",
    "compares the output with the task's inputs and the step's calls, in your own code",
)
_SOURCE = _Remedy(
    "",
    "a check of the tool's result",
    "raises in the tool, or reads again in a guard, if the result is empty or outdated",
)

_BY_FAULT = {
    "changed_name": (_FAITHFULNESS,),
    "invented_claim": (_FAITHFULNESS,),
    "changed_choice": (_JUDGE,),
    "refusal": (_COMPLETION, _COMPLETENESS),
    "empty_result": (_SOURCE,),
    "stale_result": (_SOURCE,),
    "tool_error": (_COMPLETION,),
    "tool_timeout": (_COMPLETION,),
}
_BY_CLASS = {
    "HALLUCINATION": (_GROUNDING, _FAITHFULNESS),
    "CONTRADICTION": (_INFERENCE,),
    "INCOMPLETE": (_COMPLETENESS,),
    "FORMAT": (_SCHEMA,),
    "GOAL_DRIFT": (_GROUNDING, _JUDGE),
    "SCOPE_CREEP": (_JUDGE,),
}


def urgency(silent: Sequence[Trial]) -> tuple[bool, bool, int]:
    """Return the sort key of similar silent trials: wrong actions first, and then by number."""
    acts = any(trial.is_wrong_action for trial in silent)
    return silent[0].category != "actions", not acts, -len(silent)


def suggestions_for(
    silent: Sequence[Trial], present: Mapping[str, Collection[str]]
) -> tuple[Suggestion, ...]:
    """Suggest verifiers and guards for the faults that went undetected.

    Guards come first, because an effect cannot be undone.

    Args:
        silent: The trials whose fault nothing caught.
        present: The names of the verifiers that are known to check each step. They are not
            suggested again.
    """
    groups = defaultdict(list)
    for trial in silent:
        groups[trial.step, _remedy(trial, present[trial.step])].append(trial)
    ranked = sorted(groups.items(), key=lambda group: (urgency(group[1]), group[0][1].uses_model))
    return tuple(
        Suggestion(
            step,
            remedy.check,
            remedy.purpose,
            tuple(sorted({trial.fault for trial in trials})),
            len(trials),
        )
        for (step, remedy), trials in ranked
    )


def _remedy(trial: Trial, present: Collection[str]) -> _Remedy:
    if trial.category == "actions":
        return _Remedy(
            "",
            f"@guard.before({trial.call})",
            f"should compare {trial.argument or 'every argument'} with the task and a fresh read",
        )
    options = _BY_FAULT.get(trial.fault) or _BY_CLASS.get(trial.error_type, ())
    return next(
        (
            remedy
            for remedy in options
            if not (remedy.name and any(remedy.name in name for name in present))
        ),
        _OWN,
    )
