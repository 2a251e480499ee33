"""The classes of an output type, among which a model with probabilities chooses."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol

from agentraft_ray._core.protocol.data.values import StageCounts
from agentraft_ray._prompts.schemas import WRAPPER
from agentraft_ray._values.json_schema import Schema
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.pipeline import StepContext


@dataclass(frozen=True)
class OutputClasses:
    """The possible values of an output.

    Attributes:
        fields: The values of each field of a record, or under "" those of the whole output.
        descriptions: The description of each field in the schema, or "".
    """

    fields: Mapping[str, tuple[Any, ...]]
    descriptions: Mapping[str, str]

    @classmethod
    def of(cls, schema: Schema, model: str, *, is_wrapped: bool) -> OutputClasses:
        """Read a `RequestSchema`, or raise InvalidConfig if `model` cannot produce its values."""
        properties = schema.get("properties") or {WRAPPER: {}}
        fields = {}
        descriptions = {}
        for name, field in properties.items():
            if not (values := _values_of(field)):
                subject = "another type" if is_wrapped else f"a record with the field {name!r}"
                raise InvalidConfig(
                    f"The output of {model!r} must be a Literal, an enum, a bool or a record of "
                    f"such fields, got {subject}. Ask for the classes in a step of their own, or "
                    "remove that model."
                )
            key = "" if is_wrapped else name
            fields[key] = values
            parts = [field, *field.get("anyOf", ())]
            descriptions[key] = " ".join(it["description"] for it in parts if "description" in it)
        return cls(fields, descriptions)

    def output(self, values: Mapping[str, Any]) -> Any:
        """Return the data of an output that has these values in its `fields`."""
        return values[""] if "" in self.fields else dict(values)


def _values_of(schema: Schema) -> tuple[Any, ...]:
    """Return all values that match a schema, or an empty tuple unless it lists them."""
    if "anyOf" in schema:
        options = [*map(_values_of, schema["anyOf"])]
        return tuple(value for option in options for value in option) if all(options) else ()
    if "enum" in schema:
        return tuple(schema["enum"])
    if "const" in schema:
        return (schema["const"],)
    types = schema.get("type", [])
    names = [types] if isinstance(types, str) else types
    listed = {"boolean": (True, False), "null": (None,)}
    if not set(names) <= listed.keys():
        return ()
    return tuple(value for name in names for value in listed[name])


class Guess(NamedTuple):
    """A model's best output as plain data, and the number that is compared with its threshold."""

    output: Any
    probability: float


class ClassModel(Protocol):
    """A model that has a probability for each class of a step."""

    @property
    def identity(self) -> str:
        """The text that a verifier of the same model has as its `class_model`."""

    @property
    def version(self) -> str:
        """A description of everything besides the prompt that determines its probabilities."""

    @property
    def min_probability(self) -> float:
        """The default threshold. Raises InvalidConfig if the model has none."""

    def training_counts(self, min_probability: float) -> StageCounts | None:
        """Return the counts of its training rows at a threshold, or None if it has none."""

    def warnings(self, prompt_id: str, next_models: tuple[str, ...]) -> list[str]:
        """Describe how the step differs from the one that the model was trained on."""

    async def guess(self, ctx: StepContext) -> Guess | str:
        """Return the best output for a row, or the reason why the model has none."""
