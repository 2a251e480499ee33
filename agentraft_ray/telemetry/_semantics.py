"""The names of AgentRaft's spans and span attributes.

OpenTelemetry's GenAI conventions are still changing. In 2026 they moved to a separate repository,
and their Python constants were deprecated. The names are therefore defined only here, following
semantic-conventions-genai 0.1.0.

No span contains user or model text, such as a goal, input, output, hint, reasoning or evidence.

If a provider has reported its input, tokens that a step reports only as a total count as output in
the span's usage.
"""

import re
from typing import Final

INSTRUMENTATION: Final = "agentraft_ray"
"""The name of the tracer."""

# Span names. They contain only pipeline and step names, to keep their cardinality low.

SUBMIT: Final = "submit {pipeline}"
"""The submission of a run. It is the run's root span, and a child of the caller's span."""
FORK: Final = "fork {pipeline}"
"""The creation of a fork. It is linked to the trace of the original run."""
RUN: Final = "invoke_workflow {pipeline}"
"""One period of a run's execution, until the run finishes, waits or is released.

It is linked to the span of the previous period.
"""
STEP: Final = "step {step}"
"""All attempts at a step within one period of execution.

After a rollback or a wait, it is linked to the step's previous span.
"""
ATTEMPT: Final = "invoke_agent {step}"
"""One attempt at a step, from its dispatch until its outcome is in the log."""
EXECUTE: Final = "execute {step}"
"""The execution of the step function in a worker process."""
CALL: Final = "call {step}"
"""A call made through the step's context. It is derived from the log, so replays add no spans."""
VERDICT: Final = "evaluate {step}"
"""One verification of an output."""
JUDGE: Final = "judge {step}"
"""The execution of the verifier in a verifier actor."""

# Attributes from the GenAI conventions.

OPERATION: Final = "gen_ai.operation.name"
INVOKE_WORKFLOW: Final = "invoke_workflow"
INVOKE_AGENT: Final = "invoke_agent"
AGENT: Final = "gen_ai.agent.name"  # Also used for the name of a workflow.
PROVIDER: Final = "gen_ai.provider.name"
MODEL: Final = "gen_ai.request.model"
EVALUATION: Final = "gen_ai.evaluation.name"
EVALUATION_LABEL: Final = "gen_ai.evaluation.score.label"
EVALUATION_SCORE: Final = "gen_ai.evaluation.score.value"
"""The result of `score_of`: 0 for an output beyond suspicion, and 1 for a certain rejection."""
EVALUATION_RESULT: Final = "gen_ai.evaluation.result"
"""The event for a verdict, on the span of the attempt that it is about."""
INPUT_TOKENS: Final = "gen_ai.usage.input_tokens"
OUTPUT_TOKENS: Final = "gen_ai.usage.output_tokens"
CACHED_TOKENS: Final = "gen_ai.usage.cache_read.input_tokens"
ERROR_TYPE: Final = "error.type"  # From the general semantic conventions.

_MODEL = re.compile(r"(?:.*:)?llm-([\w-]+):(.+)")
# Any other provider has the same name in the conventions.
_PROVIDERS = {"bedrock": "aws.bedrock", "gemini": "gcp.gemini"}

# AgentRaft's own attributes.

RUN_ID: Final = "agentraft.run.id"
EPOCH: Final = "agentraft.run.epoch"
OUTCOME: Final = "agentraft.run.outcome"
WAITING_FOR: Final = "agentraft.run.waiting_for"
STEP_NAME: Final = "agentraft.step.name"
STEP_INDEX: Final = "agentraft.step.index"
CRITICALITY: Final = "agentraft.step.criticality"
LINEAGE: Final = "agentraft.step.lineage"
ATTEMPT_NUMBER: Final = "agentraft.attempt.number"
CALL_KIND: Final = "agentraft.call.kind"
CALL_NAME: Final = "agentraft.call.name"
"""Set only for calls, because the name of an effect may contain user data."""
HINTED: Final = "agentraft.attempt.hinted"
RESULT: Final = "agentraft.result"
"""The result of a step or attempt: committed, rejected, failed, waiting, abandoned or removed."""
WAITING = "waiting"
ABANDONED = "abandoned"
REMOVED = "removed"
VERDICT_KIND: Final = "agentraft.verdict.kind"
COST_TOKENS: Final = "agentraft.cost.tokens"
COST_USD: Final = "agentraft.cost.usd"
COST_USD_AT_LEAST: Final = "agentraft.cost.usd_at_least"
COST_SECONDS: Final = "agentraft.cost.seconds"
LINK: Final = "agentraft.link"
"""The reason for a link: "continues" for an earlier span of the run or step, or "forked"."""
CONTINUES = "continues"
FORKED = "forked"

# Span events and their attributes.

ROLLED_BACK: Final = "rolled_back"
WORKER_LOST: Final = "worker_lost"
STEPS_REMOVED: Final = "agentraft.steps.removed"
ACCUSER: Final = "agentraft.accuser"


def provider_and_model(verifier: str) -> tuple[str, str] | None:
    """Return the GenAI provider and model names in a verifier's name, or None.

    Examples:
        >>> provider_and_model("llm-bedrock:vendor.small-v1:0")
        ('aws.bedrock', 'vendor.small-v1:0')
        >>> provider_and_model("review:llm-openai:mini")  # The deciding verifier is named last.
        ('openai', 'mini')
    """
    found = _MODEL.fullmatch(verifier)
    return None if found is None else (_PROVIDERS.get(found[1], found[1]), found[2])
