"""The selection of a framework's model by `StepContext.voter`."""

from agentraft_ray._providers.registry import split_model
from agentraft_ray.errors import NonRetryableError

# The classes whose requests select the model by its name. Others may ignore a new name, for example
# in favor of a deployment.
_PROVIDER_OF_CLASS = {
    "AnthropicModel": "anthropic",
    "BedrockConverseModel": "bedrock",
    "BedrockModel": "bedrock",
    "OpenAIChatCompletionsModel": "openai",
    "OpenAIChatModel": "openai",
    "OpenAIModel": "openai",
    "OpenAIResponsesModel": "openai",
}


def can_call(model: object, voter: str) -> bool:
    """Return True if a copy of a framework's model with the voter's name calls that voter."""
    provider = _PROVIDER_OF_CLASS.get(type(model).__name__)
    return provider is not None and split_model(voter)[0] in ("", provider)


def new_name(model: object, name: str, voter: str, advice: str) -> str | None:
    """Return the name that a copy of `model` needs, or None if `model` is already the voter.

    Raises:
        NonRetryableError: The model's client cannot call the voter.
    """
    if voter == name or voter.endswith(f":{name}"):
        return None
    if not can_call(model, voter):
        raise NonRetryableError(
            f"the agent's model must be the voter {voter!r}, got {type(model).__name__} "
            f"{name!r}. {advice}"
        )
    return split_model(voter)[1]
