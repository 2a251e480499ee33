"""Votes and error bounds on the recorded outputs of real models."""
