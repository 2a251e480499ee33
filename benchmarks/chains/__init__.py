"""Pipelines of several steps on a real model."""
