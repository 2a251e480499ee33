"""The vLLM process and its clients. AgentRaft never imports vLLM."""
