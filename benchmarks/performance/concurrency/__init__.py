"""The number of steps that can be in progress at the same time with default settings."""
