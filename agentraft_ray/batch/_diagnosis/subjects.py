"""The steps that a diagnosis can probe, and the votes that can protect them."""

import contextlib
import os
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import fmean
from typing import Any, Literal, NamedTuple, cast

from agentraft_ray import keys
from agentraft_ray._core.compiler.compiled_pipeline import CompiledPipeline, StepFunction
from agentraft_ray._providers import base_url_in
from agentraft_ray._providers.prices import usd_of
from agentraft_ray._providers.prompt_request import RequestMaker
from agentraft_ray._providers.registry import split_model
from agentraft_ray._providers.responses import ModelUsage
from agentraft_ray._values.codec import decode_output
from agentraft_ray._values.content import fields_of, leaves
from agentraft_ray.batch._diagnosis.stored_rows import MIN_ROWS, StoredRow, read_visit
from agentraft_ray.batch._quality.answers import is_free_text
from agentraft_ray.client import Client
from agentraft_ray.errors import InvalidConfig, RunExpired, RunNotFound
from agentraft_ray.pipeline import Pipeline, Step, Vote
from agentraft_ray.pipeline._prompt import Prompt, may_abstain
from agentraft_ray.pipeline._step import ray_options_of

type Protection = Literal["escalate", "strong", "review"]


class Models(NamedTuple):
    """The model that probes each step, and the model that decides the disputes."""

    second: str
    strong: str


class Prices(NamedTuple):
    """The mean cost of one execution of a step with each model, in US dollars."""

    own: float
    second: float
    strong: float


@dataclass(frozen=True, eq=False)
class Subject:
    """A step or a checked node whose model can be replaced.

    Attributes:
        position: The position of the step, or of the step that runs the node's graph.
        name: The name of the step, or "step/node".
        step: The step, or the node's own step.
        function: Its compiled form.
        visits: The mean number of a node's visits in a row. It is 1 for a step.
        own: The name of the step's model.
        rows: The rows in which the step has called that model.
        texts: The fields of the output that hold free text, and are not compared.
        prices: The forecast from the tokens of the stored rows.
    """

    position: int
    name: str
    step: Step
    function: StepFunction
    visits: float
    own: str
    models: Models
    rows: list[StoredRow]
    texts: tuple[str, ...]
    prices: Prices

    @property
    def key(self) -> keys.Key | None:
        """The `Vote.key` by which the step's outputs are compared."""
        fields = dict.fromkeys(self.texts) or _message_keys(self.step)
        return keys.fields(**fields) if fields else None

    def stages(self, protection: Protection) -> list[list[str]]:
        """Return the voters of a protection."""
        second, strong = self.models
        match protection:
            case "escalate":
                return [[self.own, second], [strong]]
            case "strong":  # Stages replace retries, so a check needs a second stage.
                return [[strong], [strong]] if self.step.verifier else [[strong]]
            case "review":
                return [[self.own, strong]]

    def protected(self, protection: Protection) -> Step:
        """Return the step with the vote of a protection."""
        vote = Vote(self.stages(protection), key=self.key)
        return replace(self.step, vote=vote, max_retries=None)

    def line(self, protection: Protection) -> str:
        """Return the source code of `protected`, as arguments of `Step` or as a `Node`."""
        ignored = ", ".join(f"{name}=None" for name in self.texts)
        if not all(map(str.isidentifier, self.texts)):
            ignored = f"**{dict.fromkeys(self.texts)}"
        key = f", key=keys.fields({ignored})" if self.texts else ""
        retries = ", max_retries=None" if self.step.max_retries else ""
        arguments = f"vote=Vote({self.stages(protection)}{key}){retries}"
        return f"Node(..., {arguments})" if self.step._is_node else arguments


def protect(pipeline: Pipeline, changed: Iterable[Step]) -> Pipeline:
    """Return the pipeline with these steps and nodes in place of those that have their names."""
    changed = list(changed)
    steps = {step.name: step for step in (*pipeline.block, *changed) if not step._is_node}
    nodes = [Pipeline([node], node.name) for node in changed if node._is_node]
    for name, step in steps.items():
        if step._nodes:  # A step keeps only the nodes of its own graph.
            steps[name] = replace(step, children=[*step.children, *nodes])
    return Pipeline([*steps.values()], pipeline.name, on_undecided=pipeline.on_undecided)


def is_same_model(first: str, second: str) -> bool:
    """Return True if two names mean one model. An agent's recorded calls omit the provider."""
    (provider, name), (other_provider, other_name) = split_model(first), split_model(second)
    return name == other_name and (provider == other_provider or not (provider and other_provider))


def can_run_alone(step: Step) -> bool:
    """Return True if a probe can call a step's function in an ordinary worker."""
    return not (step.isolate or ray_options_of(step) or step._nodes or step._first_stages)


async def find_subjects(
    client: Client,
    compiled: CompiledPipeline,
    rows: Sequence[StoredRow],
    models: Models,
    *,
    has_judge: bool,
) -> tuple[list[Subject], list[int], dict[str, str]]:
    """Return the steps to probe, the positions of the steps to judge, and the reasons for the rest.

    Raises:
        InvalidConfig: No step can be measured, or a model is invalid or has no price.
    """
    if is_same_model(*models) or any(map(may_abstain, models)):
        raise InvalidConfig(
            f"second and strong must be two different models that generate text, got "
            f"{models.second!r} and {models.strong!r}. A model repeats its own mistakes."
        )
    if compiled.pipeline.repeats > 1:
        raise InvalidConfig(
            "A diagnosed pipeline must list its steps, got Pipeline.repeat, whose copies cannot "
            "have different votes."
        )
    subjects = []
    judged = []
    unmeasured = {}
    for position, name, step, function, stored, visits in await _list_candidates(
        client, compiled, rows
    ):
        called = [row for row in stored if row.models.get(position)]
        texts, has_other_values = _find_texts(step, function, position, called)
        reason = _find_obstacle(compiled, position, step, stored)
        if not reason and called and not has_other_values:
            # The judge of any other step would lack the results of its tools.
            if has_judge and isinstance(step.fn, Prompt):
                judged.append(position)
                continue
            reason = "it returns free text, which is measured only for a prompt with judge="
        if reason := reason or _check_calls(position, called, models):
            unmeasured[name] = reason
            continue
        [own] = called[0].models[position]
        prices = _forecast_prices(compiled, position, called, (own, *models))
        subject = Subject(
            position, name, step, function, visits, own, models, called, texts, prices
        )
        subject.protected("escalate")  # A prompt rejects models that its servers cannot call.
        subjects.append(subject)
        unmeasured |= {f"{name}.{field}": "it is free text" for field in texts}
    if not subjects and not judged:
        reasons = "; ".join(f"{name}: {reason}" for name, reason in unmeasured.items())
        raise InvalidConfig(
            f"A diagnosis needs a step whose model can be replaced, got none ({reasons:.1000})."
        )
    return subjects, judged, unmeasured


class _Candidate(NamedTuple):
    """A step or a checked node, with the rows in which it has run. See `Subject`."""

    position: int
    name: str
    step: Step
    function: StepFunction
    rows: Sequence[StoredRow]
    visits: float = 1.0


async def _list_candidates(
    client: Client, compiled: CompiledPipeline, rows: Sequence[StoredRow]
) -> list[_Candidate]:
    candidates = []
    for position, step in enumerate(compiled.pipeline.block):
        candidates.append(_Candidate(position, step.name, step, compiled.functions[position], rows))
        for key, node in step._nodes.items():
            visited = []
            for row in rows:
                if row.visits[position].get(key):
                    with contextlib.suppress(RunExpired, RunNotFound):
                        visited.append(await read_visit(client, row, position, key))
            [function] = compiled.compile_child(node).functions
            visits = fmean(len(row.visits[position].get(key, ())) for row in rows)
            name = f"{step.name}/{key}"
            candidates.append(_Candidate(position, name, node.block[0], function, visited, visits))
    return candidates


def _message_keys(step: Step) -> dict[str, Any]:
    """Return the keys by which a vote without a key compares the messages of a checked node."""
    return vars(step.fn)["message_keys"] if step._is_node else {}


def _find_obstacle(
    compiled: CompiledPipeline, position: int, step: Step, rows: Sequence[StoredRow]
) -> str:
    """Return why the step at a position, or one of its nodes, cannot receive a vote, or ""."""
    steps = compiled.pipeline.block
    outer = steps[position]
    if step._is_node:
        if vars(step.fn)["acts"]:
            return "it may act"
        if "editor" in vars(step.fn):
            return "it edits files"
    elif step._nodes:
        return "only the nodes in its checks= are measured, and not the rest of its graph"
    elif any(effect.step == step.name for row in rows for effect in row.entry.effects):
        return "it has effects"
    elif any(position in row.parents for row in rows):
        return "it starts child runs"
    if step.vote is not None:
        return "it already has a vote or a list of models"
    if outer.isolate or ray_options_of(outer) or step._first_stages:
        return "it needs a worker of its own"
    if step._prompt and "candidates" in step._prompt.settings:
        return "it draws candidates, which exclude a vote"
    if any(steps[later]._bound for later in (position, *compiled.plan.descendants(position))):
        return "a vote would void an error bound"
    return ""


def _check_calls(position: int, rows: Sequence[StoredRow], models: Models) -> str:
    """Return why a step's recorded calls allow no comparison with other models, or ""."""
    names = {name for row in rows for name in row.models[position]}
    if not names:
        return "it has no recorded call of a model"
    if len(names) > 1:
        return "it calls several models"
    if len(rows) < MIN_ROWS:
        return f"it has called its model in fewer than {MIN_ROWS} of the drawn rows"
    [own] = names
    for role, model in models._asdict().items():
        if is_same_model(own, model):
            return f"the {role} model must differ from its own model, {own}"
    return ""


def _find_texts(
    step: Step, function: StepFunction, position: int, rows: Sequence[StoredRow]
) -> tuple[tuple[str, ...], bool]:
    """Return the fields that hold free text in most rows, and whether any other value remains."""
    classes = function.output_type.shape.class_fields()
    present = Counter[str]()
    with_text = Counter[str]()
    for row in rows:
        output = decode_output(row.outputs[position])
        fields = output if isinstance(output, Mapping) else fields_of(output)
        for name, value in (fields or {"": output}).items():
            present[str(name)] += 1
            has_text = any(is_free_text(leaf) for _, leaf in leaves(value))
            with_text[str(name)] += has_text and name not in classes
    texts = tuple(name for name, count in present.items() if 2 * with_text[name] > count)
    if texts:  # A pasted key replaces the comparison of messages, whose ids always differ.
        texts += tuple(name for name in _message_keys(step) if name in present.keys() - texts)
    return texts, "" not in texts and len(texts) < len(present)


def _forecast_prices(
    compiled: CompiledPipeline, position: int, rows: Sequence[StoredRow], names: Sequence[str]
) -> Prices:
    """Return the cost of each model for the step's usual tokens, or raise InvalidConfig."""
    costs = [row.costs[position] for row in rows]
    tokens = round(fmean(cost.tokens for cost in costs))
    tokens_in = round(fmean(cost.input_tokens for cost in costs)) or tokens
    prompt = compiled.pipeline.block[position]._prompt

    def price(model: str) -> float | None:
        provider, name = split_model(model)
        url = None
        if prompt is not None:
            config = cast("RequestMaker", prompt.request_maker).config_of(model)
            url = config.base_url or base_url_in(provider, os.environ)
        usage = ModelUsage(provider, name, tokens_in or 1, tokens - tokens_in, base_url=url)
        return usd_of(usage, compiled.prices)

    own, *others = names
    is_priced = all(cost.usd is not None for cost in costs)
    found = [fmean(cost.usd_at_least for cost in costs) if is_priced else price(own)]
    found += map(price, others)
    if unpriced := [name for name, usd in zip(names, found, strict=True) if usd is None]:
        model = unpriced[0]
        raise InvalidConfig(
            "A diagnosis needs the price of each model, got none for "
            f"{' and '.join(map(repr, dict.fromkeys(unpriced)))}. Pass "
            f"wrap(prices={{{model!r}: Price(input=..., output=...)}}), or --price "
            f"{model}.input=USD --price {model}.output=USD. For models that you host, only the "
            "ratio of the prices matters."
        )
    return Prices(*(usd or 0.0 for usd in found))
