"""The CPU time and log size that AgentRaft adds to an agent with many turns."""
