"""The ``agentraft`` command line. Each module holds a group of commands and loads on first use."""

from __future__ import annotations
