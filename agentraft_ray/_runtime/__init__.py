"""The runtime, which connects the protocol's state machines to stores, steps and verifiers."""
