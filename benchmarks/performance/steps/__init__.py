"""The cost of a verified, durable step under realistic loads, in AgentRaft and other systems."""
