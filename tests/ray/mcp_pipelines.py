"""Importable pipelines that wrap the tools of an MCP server."""

from agentraft_ray import Pipeline, Step
from agentraft_ray.agents import mcp_tool
from tests.agents.mcp_desk import server

ADDING = Pipeline([Step("add", mcp_tool(server, "add"))], "adding")
FAILING = Pipeline([Step("fail", mcp_tool(server, "fail"), max_errors=0)], "failing")
