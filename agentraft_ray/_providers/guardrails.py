"""The contextual grounding check of Amazon Bedrock Guardrails, through the ApplyGuardrail API."""

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

from agentraft_ray._providers import call
from agentraft_ray._providers.base import ProviderConfig, fault_of, read
from agentraft_ray._providers.bedrock import BedrockClient
from agentraft_ray.taxonomy import FaultKind, VerifierFault

# From "Use contextual grounding check to filter hallucinations in responses" in the Bedrock user
# guide.
MAX_SOURCE_CHARS = 100_000
MAX_QUERY_CHARS = 1_000
MAX_CONTENT_CHARS = 5_000
UNIT_CHARS = 1_000  # the size of a text unit, by which requests are billed
GROUNDING_UNITS = "contextualGroundingPolicyUnits"

_GROUNDING_POLICY = "contextualGroundingPolicy"
_INTERVENTIONS = ("BLOCKED", "ANONYMIZED")
# Size quotas vary by region. They are reported as validation, quota or throttling errors, but
# waiting does not help.
_TOO_LARGE = re.compile(
    r"\b(?:size|length)\b.*\bexceed|\bexceed.*\b(?:size|length)\b|too (?:long|large)", re.IGNORECASE
)
_RATE = re.compile(r"per[ -](?:second|minute)|too many requests", re.IGNORECASE)


class GroundingRequest(NamedTuple):
    """The three texts of a contextual grounding check."""

    source: str
    query: str
    content: str

    @property
    def chars(self) -> int:
        """The combined length, by which the check is billed."""
        return sum(map(len, self))


class FilterScore(NamedTuple):
    """A filter's score and its configured threshold, both from 0 to 1. Higher is better."""

    score: float
    threshold: float


@dataclass(frozen=True, slots=True)
class Assessment:
    """A response from ApplyGuardrail.

    There are several scores of one kind if the account enforces additional guardrails.

    Attributes:
        grounding: The scores of the GROUNDING filters.
        relevance: The scores of the RELEVANCE filters.
        interventions: The names of other policies that blocked or masked the content.
        guarded_chars: The number of characters that were checked, or None if it was not reported.
            It may exclude the source and query.
        units: The billed text units, by their name in the response's ``usage``.
    """

    grounding: tuple[FilterScore, ...]
    relevance: tuple[FilterScore, ...]
    interventions: tuple[str, ...]
    guarded_chars: int | None
    units: Mapping[str, int]


async def apply_guardrail(
    config: ProviderConfig,
    guardrail_id: str,
    version: str,
    request: GroundingRequest,
    timeout_s: float,
) -> Assessment | VerifierFault:
    """Send one request through the rate limits and breaker of `config.endpoint`."""
    texts = {
        "grounding_source": request.source,
        "query": request.query,
        "guard_content": request.content,
    }
    parameters = {
        "guardrailIdentifier": guardrail_id,
        "guardrailVersion": version,
        "source": "OUTPUT",
        "outputScope": "FULL",  # by default, scores that pass may be omitted
        "content": [
            {"text": {"text": text, "qualifiers": [qualifier]}} for qualifier, text in texts.items()
        ],
    }

    async def send(client: BedrockClient, _timeout_s: float) -> Assessment | VerifierFault:
        try:
            response = await client.invoke("apply_guardrail", parameters, "action", config.endpoint)
        except Exception as error:
            fault = fault_of(error, config.endpoint)
            is_too_large = _TOO_LARGE.search(fault.message) and not _RATE.search(fault.message)
            if fault.status not in (400, 429) or not is_too_large:
                raise
            return VerifierFault(
                FaultKind.TOO_LONG, fault.message, fault.source, None, fault.status
            )
        if isinstance(response, VerifierFault):
            return response
        return read(_assessment, response, config.endpoint)

    return await call(config, send, timeout_s)


def _assessment(response: Mapping[str, Any]) -> Assessment:
    assessments = response["assessments"]
    filters = [
        entry
        for assessment in assessments
        for entry in assessment.get(_GROUNDING_POLICY, {}).get("filters", ())
    ]
    interventions = tuple(dict.fromkeys(_intervening_policies(assessments)))
    if (
        response["action"] != "NONE"
        and not interventions
        and all(entry["action"] == "NONE" for entry in filters)
    ):
        interventions = ("an unknown policy",)
    return Assessment(
        grounding=tuple(_score(entry) for entry in filters if entry["type"] == "GROUNDING"),
        relevance=tuple(_score(entry) for entry in filters if entry["type"] == "RELEVANCE"),
        interventions=interventions,
        guarded_chars=response.get("guardrailCoverage", {})
        .get("textCharacters", {})
        .get("guarded"),
        units={
            name: int(count)
            for name, count in response["usage"].items()
            if name.endswith("Units") and count
        },
    )


def _intervening_policies(assessments: list[Mapping[str, Any]]) -> Iterator[str]:
    for assessment in assessments:
        for name, policy in assessment.items():
            if name.endswith("Policy") and name != _GROUNDING_POLICY:
                findings = (finding for group in policy.values() for finding in group)
                if any(finding.get("action") in _INTERVENTIONS for finding in findings):
                    yield name


def _score(found: Mapping[str, Any]) -> FilterScore:
    score = FilterScore(float(found["score"]), float(found["threshold"]))
    if not all(0.0 <= value <= 1.0 for value in score):
        raise ValueError(f"score and threshold must be from 0 to 1, got {score}")
    return score
