"""A program that sends one message through Apprise, or only checks the URL of an empty one."""

import json
import sys


def main() -> int:
    """Handle the request on standard input, and return the exit code."""
    import apprise  # noqa: PLC0415 - optional dependency

    url, body = json.loads(input())
    sender = apprise.Apprise()
    if not sender.add(url) or len(sender) != 1:
        return 1
    return 0 if not body or sender.notify(body, "AgentRaft", body_format="text") else 1


if __name__ == "__main__":
    sys.exit(main())
