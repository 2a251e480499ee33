"""Cluster-wide circuit breakers: the breaker actor and its caching clients."""
