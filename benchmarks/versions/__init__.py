"""Comparisons of two versions of a pipeline."""
