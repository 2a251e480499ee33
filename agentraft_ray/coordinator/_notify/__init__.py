"""Notifications about waiting runs and ended batches. See decision 0096."""
