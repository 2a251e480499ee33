"""`ErrorBound`: the certified policy of a step."""

import hashlib
import os
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Self

import msgspec

from agentraft_ray._util.intervals import Proportion
from agentraft_ray._util.ray_jobs import require_permanent
from agentraft_ray._util.stored_format import FORMAT, other_format
from agentraft_ray._util.text_files import MAX_SAVED_BYTES, read_text_file
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.taxonomy import VerificationResult, score_of


def score_objection(score: float, threshold: float | None) -> str:
    """Return the reason why a threshold stops a passed output, or "".

    Audits and both kinds of bounds use this rule.
    """
    if threshold is None or score <= threshold:
        return ""
    return f"the score {score:.3g} is above the certified threshold {threshold:g}"


@dataclass(frozen=True, kw_only=True)
class ErrorBound:
    """A policy whose share of wrong results is certified.

    Apply it with `Vote(calibration=)`, or with `Step(calibration=)` if the step has no voters.

    Without `Step(version=)`, a bound ends after an edit of any function, agent, key, verifier or
    validator of yours that the step runs. The audit warns if such a step has no version, and
    requires a version in a notebook.

    Attributes:
        step: The name of the step when it was measured.
        max_error_rate: The bound on the wrong share of the results that ship without a review.
        confidence: The probability that all bounds from the batch's audits hold.
        stages: The voters of each stage.
        threshold: The highest verifier score that passes, or None for the verifier's own verdict.
        wrong: The wrong share of the sample's shipped results.
        review: The share of the sample that did not ship.
        digests: The digests of the prompt, models, key and verifier that were measured.
        uncovered: The fields that the vote does not compare, and the bound does not cover.
        fleet: The versions of the deployed verifiers that were measured.
    """

    step: str
    max_error_rate: float
    confidence: float
    stages: tuple[tuple[str, ...], ...]
    threshold: float | None
    wrong: Proportion
    review: Proportion
    digests: dict[str, str]
    uncovered: tuple[str, ...] = ()
    fleet: tuple[str, ...] = ()

    def objection(self, verdict: VerificationResult) -> str:
        """Return the reason why the bound does not cover a passing verdict, or ""."""
        if not {*verdict.fleet} <= {*self.fleet}:
            return "the error bound was certified for another version of the verifier"
        return score_objection(score_of(verdict), self.threshold)

    @property
    def version(self) -> str:
        """A digest of the bound. It omits defaults, so that a new field does not change it."""
        given = {
            field.name: value
            for field in fields(self)
            if (value := getattr(self, field.name)) != field.default
        }
        return hashlib.sha256(msgspec.json.encode(given, order="sorted")).hexdigest()[:12]

    def save(self, path: os.PathLike[str] | str) -> None:
        """Write the bound to a JSON file, atomically. The file contains no outputs."""
        require_permanent("The bound's file", path)
        target = Path(path).resolve()
        partial = target.with_name(f"{target.name}.partial")
        contents = {"format": FORMAT, "version": self.version, **msgspec.to_builtins(self)}
        partial.write_bytes(msgspec.json.format(msgspec.json.encode(contents)) + b"\n")
        partial.replace(target)

    @classmethod
    def load(cls, path: os.PathLike[str] | str) -> Self:
        """Read a file that `save` wrote.

        Raises:
            InvalidConfig: The file is unreadable, is not an error bound, was edited, or is from
                another release.
        """
        try:
            contents = msgspec.json.decode(read_text_file(path, MAX_SAVED_BYTES))
            found = msgspec.convert(contents, cls)
        except (OSError, msgspec.MsgspecError) as error:
            raise InvalidConfig(
                f"Cannot read {path} as an error bound: {error}. Create one with `agentraft "
                "verifier calibrate`."
            ) from error
        if (stored := contents.get("format")) != FORMAT:
            alternative = (
                "For this release, move the file aside, and run `agentraft verifier calibrate` "
                "on a new batch."
            )
            stored_format = None if stored is None else str(stored)
            raise InvalidConfig(other_format(f"The bound {path}", stored_format, alternative))
        if contents.get("version") != found.version:
            raise InvalidConfig(
                f"{path} was edited: its contents do not match its version. Run `agentraft "
                "verifier calibrate` again."
            )
        return found
