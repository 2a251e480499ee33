"""A verifier that uses the contextual grounding check of Amazon Bedrock Guardrails."""

import inspect
import math
import os
import re
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import islice
from typing import Any

import msgspec

from agentraft_ray import _patches
from agentraft_ray._providers import PROVIDERS, ProviderConfig, without_secrets
from agentraft_ray._providers.base import MAY_BE_BILLED
from agentraft_ray._providers.guardrails import (
    GROUNDING_UNITS,
    MAX_CONTENT_CHARS,
    MAX_QUERY_CHARS,
    MAX_SOURCE_CHARS,
    UNIT_CHARS,
    Assessment,
    GroundingRequest,
    apply_guardrail,
)
from agentraft_ray._util.blocking import in_thread
from agentraft_ray._values.content import windows
from agentraft_ray._values.quoting import quote_value
from agentraft_ray.errors import BudgetExhausted, InvalidConfig
from agentraft_ray.limits import ProviderLimits
from agentraft_ray.taxonomy import (
    FREE,
    Cost,
    ErrorType,
    FaultKind,
    VerificationResult,
    VerifierFault,
)
from agentraft_ray.verifier._base import (
    Verifier,
    VerifyInput,
    abstain_or_fault,
    empty_rejection,
    is_empty,
    nonblocking,
    settable,
    time_limit_s,
    with_history_list,
)
from agentraft_ray.verifier._files import binary_files, unless_unread
from agentraft_ray.verifier._prompt import compact
from agentraft_ray.verifier._spending import Spending
from agentraft_ray.verifier.grounding._verifier import given_to

# US dollars per 1,000 text units in us-east-1, December 2026. Automated reasoning is also billed
# per policy, so it has no default.
_LIST_PRICES = {
    GROUNDING_UNITS: 0.10,
    "contentPolicyUnits": 0.15,
    "sensitiveInformationPolicyFreeUnits": 0.0,
    "sensitiveInformationPolicyUnits": 0.10,
    "topicPolicyUnits": 0.15,
    "wordPolicyUnits": 0.0,
}
_GUARDRAIL_ID = re.compile(
    r"[a-z0-9]+|arn:aws(?:-[^:]+)?:bedrock:(?P<region>[a-z0-9-]{1,20}):\d{12}:guardrail/[a-z0-9]+"
)
_VERSION = re.compile(r"[1-9]\d{0,7}|DRAFT")
_WINDOW_OVERLAP_CHARS = 300
_MAX_WINDOWS = 16
# Time out just before the verdict's deadline, so that the fault can name its cause.
_TIME_SHARE = 0.98


class BedrockGuardrailsVerifier(Verifier):
    """A verifier that checks grounding with Amazon Bedrock Guardrails.

    A low grounding score is a HALLUCINATION. If the guardrail has a relevance filter, a low
    relevance score is a GOAL_DRIFT. The confidence of a pass is the grounding score, and that of a
    HALLUCINATION is one minus the score, so the verifier can be calibrated. An output over 5,000
    characters is scored in up to 16 overlapping parts, and the lowest score counts.

    The verifier abstains if the sources exceed 100,000 characters or the query 1,000, if Bedrock
    checked only part of the text, or if another policy of the guardrail intervened. A guardrail
    without a grounding filter causes a fault.

    `BedrockGuardrailsVerifier` needs a guardrail with a grounding filter, and the permission
    `bedrock:ApplyGuardrail`. Use a numbered version, because a change of `"DRAFT"` would silently
    invalidate an error bound.

    Args:
        guardrail_id: The guardrail's ID or ARN.
        version: The guardrail's version number, or "DRAFT".
        region: The AWS region. Defaults to the ARN's region, and then to boto3's configuration.
        pass_threshold: The lowest grounding score that passes. Defaults to the threshold configured
            in the guardrail.
        sources: A function that returns the sources of a request. Defaults to the goals, inputs,
            earlier outputs and tool results, as in `GroundingVerifier`.
        query: A function that returns the question that the output answers. Defaults to the goals
            of the task and the step.
        api_key: A Bedrock API key. Defaults to boto3's credentials.
        base_url: The URL of a private endpoint.
        limits: Concurrency, timeouts and breaker settings.
        prices: US dollars per 1,000 text units, by the field name in the response's ``usage``.
            These override the list prices.

    Raises:
        InvalidConfig: An argument is invalid.
    """

    def __init__(
        self,
        guardrail_id: str,
        version: str | int,
        *,
        region: str | None = None,
        pass_threshold: float | None = None,
        sources: Callable[[VerifyInput], Any] | None = None,
        query: Callable[[VerifyInput], str] | None = None,
        api_key: str | None = None,
        base_url: str | None = None,
        limits: ProviderLimits | None = None,
        prices: Mapping[str, float] | None = None,
    ) -> None:
        parsed = _GUARDRAIL_ID.fullmatch(guardrail_id) if isinstance(guardrail_id, str) else None
        if parsed is None:
            raise InvalidConfig(
                f"guardrail_id must be the ID or ARN of a guardrail, got {guardrail_id!r}. A "
                "guardrail's name cannot be used instead."
            )
        if not _VERSION.fullmatch(str(version)):
            raise InvalidConfig(f"version must be a positive integer or 'DRAFT', got {version!r}.")
        if pass_threshold is not None and not 0.0 <= pass_threshold <= 1.0:
            raise InvalidConfig(f"pass_threshold must be from 0 to 1, got {pass_threshold!r}.")
        for name, function in (("sources", sources), ("query", query)):
            if function is not None and (
                not callable(function) or inspect.iscoroutinefunction(function)
            ):
                raise InvalidConfig(
                    f"{name} must be a synchronous function of the request, got "
                    f"{type(function).__name__}."
                )
        self._guardrail = guardrail_id, str(version)
        self._threshold = pass_threshold
        self._sources = sources
        self._query = query
        self._prices = _LIST_PRICES | _checked_prices(prices or {})
        endpoint = f"guardrail/{guardrail_id.rpartition('/')[2]}"
        self._config = ProviderConfig(
            "bedrock",
            endpoint,
            api_key,
            region or parsed["region"],
            base_url,
            limits=limits or ProviderLimits(),
        )

    @settable
    def is_judge(self) -> bool:
        """Whether a model gives the verdicts."""
        return True

    @settable
    def name(self) -> str:
        """The verifier's name in verdicts, which includes the guardrail's ID."""
        return f"bedrock-{self._config.model}"

    @property
    def identity(self) -> str:
        """A string that identifies this verifier by its name and settings."""
        sources, query = (
            getattr(option, "__qualname__", type(option).__name__) if option else None
            for option in (self._sources, self._query)
        )
        return (
            f"{self.name}(version={self._guardrail[1]}, pass_threshold={self._threshold}, "
            f"sources={sources}, query={query})"
        )

    def missing(self) -> tuple[str, ...]:
        problem = PROVIDERS["bedrock"].missing(os.environ)
        return (f"the verifier {self.name} {problem}",) if problem else ()

    @nonblocking
    async def verify(self, request: VerifyInput) -> VerificationResult:
        if request.is_unexpectedly_empty:
            return empty_rejection(self.name, request.output)
        if is_empty(request.output):
            return VerificationResult.ok(
                reasoning="the output is empty, which the step allows", verifier=self.name
            )
        started = time.monotonic()
        spending = request.spending.part()
        deadline = started + _TIME_SHARE * time_limit_s(request)
        values = await in_thread(self._source_values, request)
        checks = await in_thread(self._checks, request, values)
        try:
            verdict = _check_sizes(checks) or await self._verify_all(checks, deadline, spending)
        except BudgetExhausted as short:
            verdict = VerificationResult.fault(str(short), short_of=short.fields["resource"])
        return replace(
            unless_unread(verdict, binary_files(values)),
            verifier=self.name,
            cost=spending.so_far() + Cost(0, 0.0, time.monotonic() - started),
        )

    def _source_values(self, request: VerifyInput) -> list[Any]:
        """Return the sources. This may read earlier outputs from the store."""
        found = (
            given_to(request)
            if self._sources is None
            else self._sources(with_history_list(request))
        )
        return list(found) if isinstance(found, (list, tuple, Iterator)) else [found]

    def _checks(self, request: VerifyInput, values: list[Any]) -> list[GroundingRequest]:
        """Split the output into overlapping parts, and return a Bedrock request for each."""
        source = "\n\n".join(
            dict.fromkeys(compact(value) for value in values if not is_empty(value))
        )
        goals = "\n".join(dict.fromkeys(filter(None, (request.task.goal, request.step.goal))))
        query = goals if self._query is None else self._query(with_history_list(request))
        parts = filter(
            None,
            map(
                str.strip,
                windows(compact(request.output), MAX_CONTENT_CHARS, _WINDOW_OVERLAP_CHARS),
            ),
        )
        return [
            GroundingRequest(source, query.strip(), part)
            for part in islice(parts, _MAX_WINDOWS + 1)
        ]

    async def _verify_all(
        self, checks: Sequence[GroundingRequest], deadline: float, spending: Spending
    ) -> VerificationResult:
        assessments: list[Assessment] = []
        for check in checks:
            result = await self._assess(check, deadline, spending)
            if isinstance(result, VerifierFault):
                return _abstain_or_fault(
                    result.kind, without_secrets(result.message, self._config), result
                )
            if unusable := _unusable(result, check):
                return unusable
            assessments.append(result)
        return self._verdict(checks, assessments)

    async def _assess(
        self, check: GroundingRequest, deadline: float, spending: Spending
    ) -> Assessment | VerifierFault:
        # The guardrail's other policies are unknown before the call, so the reservation assumes all
        # of them.
        max_units = dict.fromkeys(self._prices, math.ceil(len(check.content) / UNIT_CHARS))
        max_units[GROUNDING_UNITS] = sum(math.ceil(len(text) / UNIT_CHARS) for text in check)
        await spending.permit(max_cost := self._cost(max_units))
        _patches.install()  # boto3 has no public limit on a response's size.
        with spending.call(max_cost) as call:
            result = await apply_guardrail(
                self._config, *self._guardrail, check, max(0.001, deadline - time.monotonic())
            )
            if isinstance(result, Assessment):
                call.cost = self._cost(result.units)
            elif result.kind not in MAY_BE_BILLED:
                call.cost = FREE
        return result

    def _cost(self, units: Mapping[str, int]) -> Cost:
        usd = sum(count * self._prices.get(name, 0.0) for name, count in units.items()) / 1_000
        return Cost(0, usd) if units.keys() <= self._prices.keys() else Cost(0, None, 0.0, usd)

    def _verdict(
        self, checks: Sequence[GroundingRequest], assessments: Sequence[Assessment]
    ) -> VerificationResult:
        scores = [min(score.score for score in assessment.grounding) for assessment in assessments]
        lowest = min(scores)
        threshold = self._threshold
        if threshold is None:
            threshold = max(
                score.threshold for assessment in assessments for score in assessment.grounding
            )
        part = scores.index(lowest)
        where = f" in part {part + 1} of {len(scores)}" if len(scores) > 1 else ""
        evidence = (f"grounding score {lowest:.2f}{where}",)
        # As in Bedrock's own check, one relevant part makes the output relevant.
        if not any(
            all(score.score >= score.threshold for score in assessment.relevance)
            for assessment in assessments
        ):
            relevance = max(
                score.score for assessment in assessments for score in assessment.relevance
            )
            reasoning = f"The relevance score {relevance:.2f} is below the guardrail's threshold."
            return VerificationResult.fail(
                ErrorType.GOAL_DRIFT, reasoning=reasoning, evidence=evidence
            )
        reasoning = f"The grounding score is {lowest:.2f}, and the threshold is {threshold:.2f}."
        if lowest >= threshold:
            return VerificationResult.ok(confidence=lowest, reasoning=reasoning, evidence=evidence)
        hint = (
            "State only what the sources support. Check the part that starts with "
            f"{quote_value(checks[part].content)}."
        )
        return VerificationResult.fail(
            ErrorType.HALLUCINATION,
            confidence=1.0 - lowest,
            hint=hint if len(checks) > 1 else None,
            reasoning=reasoning,
            evidence=evidence,
        )


def _checked_prices(prices: Mapping[str, float]) -> dict[str, float]:
    for name, price in prices.items():
        if (
            not str(name).endswith("Units")
            or not isinstance(price, (int, float))
            or not 0 <= price < math.inf
        ):
            raise InvalidConfig(
                "prices must map fields of the response's usage to US dollars per 1,000 text "
                f"units, got {name!r}: {price!r}. Write prices={{{GROUNDING_UNITS!r}: 0.10}}."
            )
    return dict(prices)


def _check_sizes(checks: Sequence[GroundingRequest]) -> VerificationResult | None:
    """Return an abstention if the texts are empty or exceed Bedrock's size limits.

    Texts are never truncated, because the score would not cover the removed part.
    """
    source, query, _ = checks[0]
    for name, text, limit in (
        ("sources", source, MAX_SOURCE_CHARS),
        ("query", query, MAX_QUERY_CHARS),
    ):
        message = (
            f"the {name} must have 1 to {limit} characters, got {len(text)}. Select the text with "
            f"{name}=."
        )
        if len(text) > limit:
            return _abstain_or_fault(FaultKind.TOO_LONG, message)
        if not text:
            return _abstain_or_fault(FaultKind.REFUSED, message)
    if len(checks) > _MAX_WINDOWS:
        return _abstain_or_fault(
            FaultKind.TOO_LONG,
            f"the output must fit {_MAX_WINDOWS} parts of {MAX_CONTENT_CHARS} characters. Split "
            "the step.",
        )
    return None


def _unusable(assessment: Assessment, check: GroundingRequest) -> VerificationResult | None:
    """Return a fault or an abstention if the assessment is not a complete grounding check."""
    if assessment.interventions:
        return _abstain_or_fault(
            FaultKind.FILTERED,
            f"the guardrail intervened because of {', '.join(assessment.interventions)}",
        )
    if not assessment.grounding:
        return _abstain_or_fault(
            FaultKind.BAD_REQUEST,
            "the response has no grounding score. Enable the guardrail's contextual grounding "
            "filter.",
        )
    if assessment.guarded_chars is None:
        return _abstain_or_fault(
            FaultKind.MALFORMED, "the response does not report how much text was checked"
        )
    if assessment.guarded_chars < len(check.content):
        return _abstain_or_fault(
            FaultKind.TOO_LONG,
            f"only {assessment.guarded_chars} of the output's {len(check.content)} characters "
            "were checked",
        )
    units = assessment.units.get(GROUNDING_UNITS, 0)
    if units < check.chars // UNIT_CHARS:
        return _abstain_or_fault(
            FaultKind.TOO_LONG,
            f"only {units} text units were processed for {check.chars} characters",
        )
    return None


def _abstain_or_fault(
    kind: FaultKind, message: str, cause: VerifierFault | None = None
) -> VerificationResult:
    failure = (
        VerifierFault(kind, message, "bedrock")
        if cause is None
        else msgspec.structs.replace(cause, message=message)
    )
    return abstain_or_fault(failure, "the guardrail gave no verdict")
