"""Fault injection into a pipeline, and its reports."""
