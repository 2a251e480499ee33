"""`llm`, a step that sends a prompt: its templates, inputs, output formats and retries."""
