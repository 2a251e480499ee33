"""The part of a classifier's training record that lets it answer as the first stage of a step."""

import msgspec

from agentraft_ray._serving.addresses import ModelVersion
from agentraft_ray._serving.model_files import TRAINING_RECORD
from agentraft_ray.errors import InvalidConfig


class StageRecord(msgspec.Struct, frozen=True, kw_only=True):
    """The threshold of a classifier, and the pilot on which it was chosen.

    Attributes:
        min_probability: The default threshold, or None if the model may only verify.
        problem: The reason why there is no threshold, or "".
        agreeing: The classifier's probability on each random row of the pilot for which it chose
            the large model's class, by weights that had not seen the row.
        differing: The same for the other rows.
        prompt_id: The `Prompt.id` of the pilot's step, or "" if it is not known.
        models: The models of that step.
    """

    min_probability: float | None = None
    problem: str = "its training record has none"
    agreeing: tuple[float, ...] = ()
    differing: tuple[float, ...] = ()
    prompt_id: str = ""
    models: tuple[str, ...] = ()

    @property
    def rows(self) -> int:
        """The number of the pilot's random rows."""
        return len(self.agreeing) + len(self.differing)


def read_stage_record(version: ModelVersion) -> StageRecord:
    """Read the record of a saved classifier, or raise InvalidConfig."""
    try:
        return msgspec.convert(version.json(TRAINING_RECORD).get("stage") or {}, StageRecord)
    except msgspec.ValidationError as error:
        raise InvalidConfig(
            f"{version}/{TRAINING_RECORD} is invalid: {error}. Restore the file, or train again."
        ) from None
