"""The CPU usage of an idle cluster with default settings."""
