"""Turns outputs and their labels into the examples of a classifier."""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

from agentraft_ray._serving.encoders.classifier import ClassInputs
from agentraft_ray._util.display import format_count
from agentraft_ray._values.classes import ClassNames, class_of
from agentraft_ray._values.comparison import content_digest
from agentraft_ray._values.content import fields_of, files_in, leaves
from agentraft_ray.batch._quality.trained_rows import content_columns, is_id
from agentraft_ray.errors import ErrorType, InvalidConfig
from agentraft_ray.evaluation._training.dataset import LabelledOutput
from agentraft_ray.verifier._prompt import compact
from agentraft_ray.verifier.vllm._prompts import named_values

_MIN_ROWS = 50
_ADVISED_ROWS_PER_CLASS = 10
_HUMAN_WEIGHT = 10.0


@dataclass(frozen=True)
class Example:
    """One output of a model.

    Attributes:
        source: The output. Its case is labelled by the class alone.
        text: The classifier's input.
        key: A digest that copies of the row share.
        output: The class that the model gave.
        correct: The correct class, or None if it is not known.
        is_wrong: Whether `output` is wrong, or None if that is not known.
        weight: The weight in training, or 0 if the example does not train.
        is_test: Whether the example measures the classifier and sets its threshold.
    """

    source: LabelledOutput
    text: str
    key: str
    output: str
    correct: str | None
    is_wrong: bool | None
    weight: float = 0.0
    is_test: bool = False

    @property
    def target(self) -> str:
        """The class that the example teaches."""
        return self.correct or self.output


@dataclass(frozen=True)
class ClassData:
    """The data of a classifier. `field` is the path of the class in an output."""

    field: str
    inputs: ClassInputs
    examples: list[Example]

    @property
    def outputs(self) -> list[LabelledOutput]:
        """All outputs that train or test."""
        return [example.source for example in self.examples]

    @property
    def classes(self) -> list[str]:
        """The classes that are learned."""
        return sorted({example.target for example in self.examples if example.weight})


def choose_inputs(
    outputs: Sequence[LabelledOutput], declared: Sequence[str], placeholders: Sequence[str]
) -> ClassInputs:
    """Return the declared inputs, or else those of the prompt, or else the step's only input.

    Raises:
        InvalidConfig: An input is unknown or a file, or the inputs must be declared.
    """
    requests = [output.case.request for output in outputs]
    ids = {output.id_column for output in outputs}
    available = sorted({name for it in requests for name in (*it.task.inputs, *dict(it.history))})
    others = [name for name in available if not is_id(name, ids)] or available
    names = list(dict.fromkeys(declared or placeholders or [*others, "goal"]))
    rows = [named_values(request, names) for request in requests]
    if unknown := [name for name in names if not any(name in row for row in rows)]:
        raise InvalidConfig(
            f"--inputs must name inputs or earlier steps ({', '.join(available)}), got "
            f"{unknown[0]!r}."
        )
    for name in names:
        if any(files_in(row.get(name)) for row in rows):
            raise InvalidConfig(
                f"A classifier's inputs must be text, got files in {name!r}. Use --inputs to name "
                "a text column, or an earlier step that reads the file."
            )
    texts = {name: {compact(row[name]) for row in rows if name in row} for name in names}
    if not declared:  # A constant, such as a list of the classes, would only dilute the mean.
        names = [name for name in names if len(texts[name]) > 1] or names[:1]
    if len(names) > 1 and not (declared or placeholders):
        raise InvalidConfig(
            "--inputs must name the inputs that determine the class, because no prompt template "
            f"is stored with these rows. The choices are {', '.join(names)}."
        )
    # A long text is cut at its end, so it must follow the short ones.
    names.sort(key=lambda name: max(map(len, texts[name])))
    whole = [{name: row[name] for name in names} for row in rows if row.keys() >= set(names)]
    key_names = content_columns(whole, ids) if whole else names
    ignored = [name for name in texts if name in placeholders and name not in names]
    constants = [
        (name, content_digest(next(row for row in rows if name in row), [name])) for name in ignored
    ]
    return ClassInputs(tuple(names), tuple(key_names), tuple(constants))


def class_data(
    outputs: Sequence[LabelledOutput],
    test: Sequence[LabelledOutput] | None,
    inputs: ClassInputs,
    field: str,
    declared: Sequence[Any],
) -> ClassData:
    """Return the examples, and print their numbers.

    Args:
        outputs: The outputs that train. Without `test`, their representative labels also test.
        test: Labelled outputs that only test.
        inputs: The inputs that the classifier reads.
        field: The path of the class in an output.
        declared: The values of the field's type, or an empty list if they are not known.

    Raises:
        InvalidConfig: The outputs are not classes, or there are too few rows or classes.
    """
    seen = {class_of(output.case.request.output, field) for output in outputs}
    if seen == {None}:
        fields = fields_of(outputs[0].case.request.output) or {}
        advice = f"Pass one of {', '.join(map(str, fields))} as --field, or" if fields else "Or"
        raise InvalidConfig(
            f"A classifier's output must be a text, an integer or a boolean, got none in "
            f"{field or 'the output'!r}. {advice} use --method head."
        )
    known = filter(None, map(class_of, declared) if declared else seen)
    names = ClassNames(known, field, is_closed=bool(declared))
    training = _assign_weights(_examples(outputs, inputs, field, names))
    if test is not None:
        training = [replace(example, is_test=False) for example in training]
    data = ClassData(field, inputs, training + _examples(test or (), inputs, field, names))
    _check(data)
    return data


def _examples(
    outputs: Sequence[LabelledOutput], inputs: ClassInputs, field: str, names: ClassNames
) -> list[Example]:
    examples = []
    unmatched = []
    uncertain = 0
    for source in outputs:
        case = source.case
        values = named_values(case.request, inputs.names)
        output = class_of(case.request.output, field)
        if output is None or inputs.flaw(values):
            continue
        is_labelled = case.is_reviewed and source.is_graded
        correct = None if case.answer is ... else names.of_answer(case.answer)
        if correct is None and is_labelled and case.is_right:
            correct = output
        if correct is None and case.answer is not ...:
            unmatched.append(f"{case.answer!r:.80} ({source.place})")
        if source.is_from_stage and not correct:
            continue
        if correct:
            is_wrong = correct != output
        elif is_labelled:
            is_wrong = True
        else:
            is_wrong = None
        # A record may have been marked as wrong because of another field.
        is_certain = correct is not None or (is_labelled and _has_one_value(case.request.output))
        if is_labelled and not is_certain:
            uncertain += 1
        expected = ErrorType.HALLUCINATION if is_wrong else ErrorType.NONE
        examples.append(
            Example(
                source=source._replace(case=replace(case, expected=expected)),
                text=inputs.text(values),
                key=inputs.key(values),
                output=output,
                correct=correct,
                is_wrong=is_wrong,
                is_test=is_certain and case.is_representative and not source.is_from_stage,
            )
        )
    if skipped := len(outputs) - len(examples):
        subject = format_count(
            skipped,
            "output that lacks a class or an input, or is",
            "outputs that lack a class or an input, or are",
        )
        print(f"Skipped {subject} from a stage.")
    if unmatched:
        place = f", alone or in the field {field!r} of a record" if field else ""
        answers = format_count(len(unmatched), "answer names", "answers name")
        print(
            f"Warning: {answers} no class, such as {unmatched[0]}. Write a class as in the "
            f"outputs, such as {examples[0].output}{place}."
        )
    if uncertain:
        records = format_count(
            uncertain,
            "wrong record neither trains nor tests",
            "wrong records neither train nor test",
        )
        print(
            f"Warning: {records}, because the error may be outside {field!r}. Enter the correct "
            "values."
        )
    return examples


def _has_one_value(output: Any) -> bool:
    return len(list(leaves(output))) == 1


def _assign_weights(examples: Sequence[Example]) -> list[Example]:
    """Set the weights. The copies of a row share its weight and its labels."""
    copies = defaultdict(list)
    for at, example in enumerate(examples):
        copies[example.key].append(at)
    weights = {}
    for positions in copies.values():
        wrong = {examples[at].output for at in positions if examples[at].is_wrong}
        if confirmed := [at for at in positions if examples[at].correct]:
            weights.update(dict.fromkeys(confirmed, _HUMAN_WEIGHT / len(confirmed)))
        elif unchecked := [at for at in positions if examples[at].output not in wrong]:
            weights.update(dict.fromkeys(unchecked, 1 / len(unchecked)))
    return [replace(example, weight=weights.get(at, 0.0)) for at, example in enumerate(examples)]


def _check(data: ClassData) -> None:
    training = [example for example in data.examples if example.weight]
    rows = len({example.key for example in training})
    classes = data.classes
    if rows < _MIN_ROWS:
        raise InvalidConfig(
            f"A classifier must have at least {_MIN_ROWS} rows with different inputs, got {rows}. "
            "Run 20 to 30 rows for each class."
        )
    if len(classes) < 2:
        raise InvalidConfig(
            f"A classifier must have at least two classes, got only {classes[0]}. Add rows of "
            "other classes."
        )
    if 2 * len(classes) > rows:
        raise InvalidConfig(
            f"A classifier's classes must repeat, got {len(classes):,} values in {rows:,} rows. "
            "Run 20 to 30 rows for each class, or use --method head for free text."
        )
    confirmed = len({example.key for example in training if example.correct})
    print(
        f"Training data: {rows:,} rows of {len(classes):,} classes, read from "
        f"{', '.join(data.inputs.names)}. The correct class is known for "
        f"{format_count(confirmed, 'row')}."
    )
    if rows < _ADVISED_ROWS_PER_CLASS * len(classes):
        print("Warning: there are few rows for each class. 20 to 30 give a better classifier.")
