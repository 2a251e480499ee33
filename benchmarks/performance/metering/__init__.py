"""The CPU time that metering adds to a direct SDK call."""
