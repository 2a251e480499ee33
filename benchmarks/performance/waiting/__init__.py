"""The memory of runs that wait for a human, and the latency of their approvals."""
