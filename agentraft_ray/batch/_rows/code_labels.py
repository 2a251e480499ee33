"""The labels that stand for the states of a step's code in the versions of a batch.

An edit of a step's own code gives a new label, which makes its rows stale. After an edit of other
code, the user decides whether the step keeps its label.

Until that decision, `rows(stale=True)` lists the rows. The plan does not stop for a step that runs
again anyway.
"""

from typing import NamedTuple

from agentraft_ray._batch_table.head import Head, KnownCode
from agentraft_ray._core.compiler.compiled_pipeline import CompiledPipeline
from agentraft_ray._core.compiler.step_code import StepCode
from agentraft_ray._core.compiler.versions import short_digest

_MAX_STATES = 4  # An edit that is undone within this many states makes its rows current again.
_WHOLE = "="  # The prefix of a label that 0.9 has given to the code of a whole pipeline.


class LabelledCode(NamedTuple):
    """The code of a pipeline, as one batch knows it. See `PipelineVersion` for the fields."""

    known: dict[str, tuple[KnownCode, ...]]
    labels: dict[str, str]
    doubtful: tuple[str, ...]

    @property
    def label(self) -> str | None:
        """The label of the whole pipeline, or None if every step has its first code."""
        first, *others = {*self.labels.values()} or [None]
        if first is None or (not others and first.startswith(_WHOLE)):
            return first and first.removeprefix(_WHOLE)
        return short_digest(sorted(self.labels.items()))


def label_code(compiled: CompiledPipeline, head: Head, *, keeps_results: bool) -> LabelledCode:
    """Return the labels of a pipeline's steps. With `keeps_results`, no step is doubtful."""
    known = dict(head.known_code)
    doubtful = []
    for step in compiled.pipeline.block:
        code = StepCode() if step.version else compiled.versions[step.name].step_code
        states = known.get(step.name) or (_find_first_state(code, compiled, head),)
        if same := next((state for state in states if _is_same(state, code)), None):
            present = KnownCode(same.label, code.own, same.other | code.other)
        elif keeps_results and (states[0].own == code.own or _has_only_new_values(states[0], code)):
            present = KnownCode(states[0].label, code.own, code.other)
        else:
            present = KnownCode(short_digest(code.own, code.other), code.own, code.other)
            if states[0].own == code.own:
                doubtful.append(step.name)
        known[step.name] = (present, *(state for state in states if state is not same))
        known[step.name] = known[step.name][:_MAX_STATES]
    labels = {name: label for name in compiled.versions if (label := known[name][0].label)}
    return LabelledCode(known, labels, tuple(doubtful))


def _is_same(state: KnownCode, code: StepCode) -> bool:
    return state.own == code.own and _has_same_modules(state, code)


def _has_only_new_values(state: KnownCode, code: StepCode) -> bool:
    """Return True if unchanged source has received other values, such as a new API key."""
    has_same_functions = state.own.partition("-")[0] == code.own.partition("-")[0]
    return has_same_functions and _has_same_modules(state, code)


def _has_same_modules(state: KnownCode, code: StepCode) -> bool:
    shared = state.other.keys() & code.other.keys()
    return all(set(state.other[key]) & set(code.other[key]) for key in shared)


def _find_first_state(code: StepCode, compiled: CompiledPipeline, head: Head) -> KnownCode:
    """Return the state of a step that the batch has no record of.

    Releases up to 0.9 have stored only a comparable digest of all modules together.
    """
    if head.known_code:
        return KnownCode("", code.own, code.other)
    is_edited = head.code not in ("", compiled.code)
    other = dict.fromkeys(code.other, ("", "")) if is_edited else code.other
    return KnownCode(inherited_label(head.version), code.own, other)


def inherited_label(version: str) -> str:
    """Return the label that all steps take over from a version of 0.9 with edited code, or ""."""
    label = version.partition(".")[0].partition("@")[2]
    return label and _WHOLE + label
