"""The command line ``agentraft``: one file for every family of commands, loaded on first use."""

from __future__ import annotations
