"""`llm`, a step that sends one prompt to a model."""
