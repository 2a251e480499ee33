"""The splitting of a stream of bytes into lines."""


class LineBuffer:
    """The unfinished line of a stream. A long line costs no more per byte than a short one.

    Attributes:
        rest: The bytes after the last line feed.
    """

    def __init__(self) -> None:
        self.rest = bytearray()

    def feed(self, chunk: bytes) -> list[bytes]:
        """Return the lines that a chunk completes, without their line feeds."""
        *lines, last = chunk.split(b"\n")
        if lines and self.rest:
            lines[0] = b"".join((self.rest, lines[0]))
            self.rest.clear()
        self.rest += last
        return lines
