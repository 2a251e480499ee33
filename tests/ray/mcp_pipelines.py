"""Tools of an MCP server as pipelines that workers import."""

from agentraft_ray import Pipeline, Step
from agentraft_ray.agents import mcp_tool
from tests.agents.mcp_desk import server

ADDING = Pipeline([Step("add", mcp_tool(server, "add"))], "adding")
FAILING = Pipeline([Step("fail", mcp_tool(server, "fail"), max_errors=0)], "failing")
