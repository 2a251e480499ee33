"""Measures the plans of `Batch.diagnose` on scripted chains and on recorded answers."""
