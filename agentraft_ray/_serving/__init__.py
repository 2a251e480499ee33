"""The models that AgentRaft runs: their addresses, settings, servers and clients."""
