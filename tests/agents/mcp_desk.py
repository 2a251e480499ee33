"""A standalone MCP server with a few tools for tests."""

from mcp import types
from mcp.server.mcpserver import MCPServer
from mcp.server.mcpserver.exceptions import ToolError

READ_ONLY = types.ToolAnnotations(read_only_hint=True)
server = MCPServer("desk")


@server.tool(annotations=READ_ONLY)
def add(a: int, b: int) -> dict[str, int]:
    """Add two numbers."""
    return {"sum": a + b}


@server.tool(annotations=READ_ONLY)
def fail() -> str:
    """Fail."""
    raise ToolError("the desk is closed")


@server.tool(annotations=READ_ONLY)
def names() -> list[str]:
    """List names."""
    return ["Ada", "1"]


@server.tool(annotations=READ_ONLY)
def search() -> types.CallToolResult:
    """Return text that is not in the structured content."""
    return types.CallToolResult(
        content=[types.TextContent(text="The contract.")], structured_content={"hits": 1}
    )


@server.tool(annotations=READ_ONLY)
def download() -> types.CallToolResult:
    """Return every type of content."""
    return types.CallToolResult(
        content=[
            types.TextContent(text="Done."),
            types.ImageContent(data="AAE=", mime_type="image/png"),
            types.AudioContent(data="AAI=", mime_type="audio/wav"),
            types.EmbeddedResource(
                resource=types.TextResourceContents(uri="files://a", text="Three months.")
            ),
            types.EmbeddedResource(
                resource=types.BlobResourceContents(
                    uri="files://b", blob="AAM=", mime_type="application/pdf"
                )
            ),
            types.ResourceLink(uri="files://c", name="c"),
        ]
    )


if __name__ == "__main__":
    server.run()
