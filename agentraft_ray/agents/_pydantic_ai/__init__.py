"""The adapter for PydanticAI."""
