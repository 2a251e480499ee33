"""The ``agentraft`` command line. Each module holds a group of commands and loads on first use."""
