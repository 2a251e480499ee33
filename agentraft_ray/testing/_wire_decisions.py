"""The responses of the fake model server to decision requests. This module performs no I/O."""

from collections.abc import Mapping, Sequence
from typing import Any

Probabilities = Sequence[float | Mapping[Any, float] | None]
"""The type of `Reply.probabilities`."""

_Json = dict[str, Any]


def system_one_answers(questions: Mapping[str, _Json], scripted: Probabilities) -> _Json:
    """Return the fields ``answers`` and ``diagnostics`` in the format of System One."""
    answers = {}
    diagnostics = {}
    for number, (name, question) in enumerate(questions.items()):
        kind = question["type"]
        given = scripted[number] if number < len(scripted) else {}
        # The format has no refusal. vLLM reports that the model has answered something else.
        is_answered = given is not None
        diagnostics[name] = {"label_mass": float(is_answered), "argmax_is_label": is_answered}
        if kind == "noul":
            answers[name] = {"type": kind, "noul": _yes(given)}
        elif kind == "choice":
            shares = _shares(list(question["criteria"]), given)
            answers[name] = {**_choice(shares), "probabilities": shares}
        else:
            shares = _shares(range(len(question["criteria"])), given)
            legend = dict(enumerate(question["criteria"]))
            answers[name] = {**_score(shares), "legend": legend, "probabilities": shares}
    return {"answers": answers, "diagnostics": diagnostics}


def openai_answers(questions: Sequence[_Json], scripted: Probabilities) -> list[_Json]:
    """Return the field ``answers`` in the format of OpenAI's Decisions API."""
    answers = []
    for number, question in enumerate(questions):
        kind = question["type"]
        given = scripted[number] if number < len(scripted) else {}
        answer: _Json
        if given is None:
            answer = {"type": "refusal"}
        elif kind == "predicate":
            answer = {"type": kind, "probability": _yes(given)}
        elif kind == "choice":
            shares = _shares([choice["value"] for choice in question["choices"]], given)
            pairs = [{"value": value, "probability": share} for value, share in shares.items()]
            answer = {**_choice(shares), "probabilities": pairs}
        else:
            shares = _shares(range(len(question["levels"])), given)
            levels = [
                {"label": level["label"], "value": value, "probability": shares[value]}
                for value, level in enumerate(question["levels"])
            ]
            answer = {**_score(shares), "probabilities": levels}
        answers.append({"name": question.get("name"), **answer})
    return answers


def _yes(given: float | Mapping[Any, float] | None) -> float:
    return float(given) if isinstance(given, int | float) else 1.0


def _shares(options: Sequence[Any], given: float | Mapping[Any, float] | None) -> dict[Any, float]:
    """Return the probability of each option. Options that are not named share the rest."""
    named = given if isinstance(given, Mapping) and given else {options[0]: 1.0}
    others = [option for option in options if option not in named]
    rest = max(0.0, 1 - sum(named.values())) / max(1, len(others))
    return {**dict.fromkeys(options, rest), **named}


def _choice(shares: Mapping[Any, float]) -> _Json:
    best = max(shares, key=shares.__getitem__)
    return {"type": "choice", "choice": best, "confidence": shares[best]}


def _score(shares: Mapping[int, float]) -> _Json:
    mean = sum(level * share for level, share in shares.items())
    return {"type": "score", "score": mean, "confidence": max(shares.values())}
