"""Make the Markdown pages of a built site link to Markdown, where Zensical links to HTML.

`make docs` runs this script with the site's directory. A link to a page that has no Markdown
version is left unchanged.
"""

import re
import sys
from functools import partial
from pathlib import Path

HTML_LINK = re.compile(r"(?<=\]\(<)([^:#>]+)\.html(?=[#>])")


def choose_target(page: Path, link: re.Match[str]) -> str:
    markdown = f"{link[1]}.md"
    return markdown if (page.parent / markdown).exists() else link[0]


def main(site: Path) -> None:
    for page in site.rglob("*.md"):
        text = HTML_LINK.sub(partial(choose_target, page), page.read_text(encoding="utf-8"))
        page.write_text(text, encoding="utf-8")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
