"""The changes that a verified step has made to a folder. All functions may block."""

import itertools
from collections.abc import Mapping
from dataclasses import replace

from agentraft_ray._folders.diff import diff_lines
from agentraft_ray._folders.value import Folder, as_captured, contains_edits, entries_of
from agentraft_ray._values.content import folders_in
from agentraft_ray.pipeline._visit import FOLDER
from agentraft_ray.taxonomy import VerificationResult
from agentraft_ray.verifier._base import VerifyInput

_REJECTED_CHANGES = "These changes were rejected, and have been undone:"
_MAX_DIFF_CHARS = 4_000
_MAX_DIFF_FILES = 10


def verified_folder(request: VerifyInput) -> Folder | None:
    """Return the folder that a step has returned or a checked node has left, or None."""
    output = request.output
    if FOLDER in request.task.inputs and isinstance(output, Mapping):
        output = output.get(FOLDER, request.task.inputs[FOLDER])
    return output if isinstance(output, Folder) else None


def folder_before(request: VerifyInput, step: str | None) -> Folder:
    """Return the folder that the verified step, or an earlier one, has started with."""
    output: Folder = request.output
    earlier = [
        value
        for value in _earlier_folders(request, step)
        if contains_edits(output, value)
        # A step that only passes a folder on is checked like the step that has edited it.
        and len(value._steps) < len(output._steps)
    ]
    return max(earlier, key=lambda folder: len(folder._steps), default=as_captured(output))


def _earlier_folders(request: VerifyInput, step: str | None) -> list[Folder]:
    earlier = itertools.takewhile(lambda item: item[0] != step, request.history)
    return folders_in([*request.task.inputs.values(), *(value for _, value in earlier)])


def with_rejected_diff(verdict: VerificationResult, request: VerifyInput) -> VerificationResult:
    """Return the rejection of a folder with a hint that ends with the changes that it undoes."""
    folder: Folder = request.output
    if verdict.blame not in (None, request.step.name, *(name for name, _ in request.history)):
        return verdict  # The blamed node of a graph has started from an unknown folder.
    if folder in _earlier_folders(request, verdict.blame):
        return verdict
    if not (diff := _short_diff(folder_before(request, verdict.blame), folder)):
        return verdict
    return replace(
        verdict,
        hint=f"{verdict.hint or ''}\n\n{_REJECTED_CHANGES}\n{diff}".lstrip(),
        # Without a reasoning, errors would quote the whole hint.
        reasoning=verdict.reasoning or verdict.hint or "",
    )


def _short_diff(before: Folder, after: Folder) -> str:
    """Return a diff in which a long file, such as a lock file, does not displace the others."""
    old, new = entries_of(before), entries_of(after)
    candidates = sorted({*before.changed, *after.changed})
    paths = [path for path in candidates if old.get(path) != new.get(path)]
    shown = paths[:_MAX_DIFF_FILES]
    diffs = {path: "".join(diff_lines(path, old.get(path), new.get(path))) for path in shown}
    room = _MAX_DIFF_CHARS
    for done, path in enumerate(sorted(shown, key=lambda path: len(diffs[path]))):
        if len(diffs[path]) > (share := room // (len(shown) - done)):
            diffs[path] = f"{diffs[path][:share]}\n[...]\n"
        room -= len(diffs[path])
    more = len(paths) - len(shown)
    return "".join([*diffs.values(), f"[further files: {more:,}]" if more else ""]).rstrip("\n")
