#!/usr/bin/env python3
"""Turns the Markdown files of this repository into the sources of a book, for `.ci/site`.

    pages.py write BOOK [REPOSITORY]    copies the files, adds a table of contents, and points links outside the book to REPOSITORY
    pages.py check SITE                 fails if the built site has a broken link
"""

import html.parser
import os
import pathlib
import re
import subprocess
import sys
import urllib.parse
from collections.abc import Callable

ROOT = pathlib.Path(__file__).resolve().parent.parent
INDEX = "docs/README.md"
SETTINGS = """[book]
title = "Mintmark"
language = "en"
[output.html]
no-section-label = true
git-repository-url = "{}"
[output.html.fold]
enable = true
[output.html.search]
limit-results = 20
"""
CODE = re.compile(r"(^(?:```.*?^```|    [^\n]*)$|`[^`\n]+`)", flags=re.M | re.S)
LINK = re.compile(r"(!?)\[((?:[^\[\]]|\[[^\[\]]*\])*)\]\(([^()\s]+)\)")


def pages() -> dict[str, list[tuple[str, str]]]:
    """All pages with their titles, in the parts and the order of the index."""
    part_of = {"README.md": "", INDEX: ""}
    for section in (ROOT / INDEX).read_text().split("\n## ")[1:]:
        for _, _, target in LINK.findall(section):
            part_of.setdefault(os.path.normpath(f"docs/{target.partition('#')[0]}"), section.splitlines()[0])
    tracked = subprocess.run(["git", "ls-files", "docs/*.md"], cwd=ROOT, capture_output=True, text=True, check=True).stdout.split()
    for path in tracked:
        # A page that the index omits joins the overview of its directory.
        folder = os.path.dirname(path)
        part_of.setdefault(path, part_of.get(f"{folder}/README.md") or "Reference")
    parts: dict[str, list[tuple[str, str]]] = {}
    for path, part in part_of.items():
        title = re.findall(r"^# (.*)", (ROOT / path).read_text(), flags=re.M)[0]
        parts.setdefault(part, []).append((title, path))
    return parts


def rewritten(text: str, page: pathlib.PurePath, inside: set[str], repository: str) -> str:
    """Rewrites links that leave the book to point to the repository, and inserts the repository's URL into commands."""

    def change(found: re.Match[str]) -> str:
        image, label, target = found.groups()
        label = LINK.sub(change, label)
        address, _, anchor = target.partition("#")
        if urllib.parse.urlsplit(target).scheme or not address:
            return f"{image}[{label}]({target})"
        path = os.path.normpath(page.parent / address)
        if path in inside:
            # The book renders a directory's README as its index page.
            address = re.sub(r"README\.md$", "index.md", address)
            return f"{image}[{label}]({address}{'#' * bool(anchor)}{anchor})"
        if not repository:
            return label if not image else ""
        if path.startswith("../../"):
            # As on the forge, these paths lead to the repository's own pages rather than to source files.
            return f"{image}[{label}]({repository}/{path[6:]})"
        kind = "tree" if (ROOT / path).is_dir() else "blob"
        return f"{image}[{label}]({repository}/{kind}/HEAD/{path}{'#' * bool(anchor)}{anchor})"

    parts = CODE.split(text.replace("REPOSITORY", repository or "REPOSITORY"))
    return "".join(part if index % 2 else LINK.sub(change, part) for index, part in enumerate(parts))


def write(book: str, repository: str = "") -> None:
    parts = pages()
    inside = {path for found in parts.values() for _, path in found}
    lines = ["# Summary\n"]
    for part, found in parts.items():
        lines += [f"\n# {part}\n"] if part else []
        lines += [f"- [{title}]({path})" if part else f"[{title}]({path})" for title, path in found]
    source = pathlib.Path(book, "src")
    for path in inside:
        (source / path).parent.mkdir(parents=True, exist_ok=True)
        (source / path).write_text(rewritten((ROOT / path).read_text(), pathlib.PurePath(path), inside, repository))
    (source / "SUMMARY.md").write_text("\n".join(lines) + "\n")
    pathlib.Path(book, "book.toml").write_text(SETTINGS.format(repository))


class Page(html.parser.HTMLParser):
    """The links and anchors of a page."""

    def __init__(self, text: str) -> None:
        super().__init__()
        self.links: list[str] = []
        self.places: set[str | None] = {""}
        self.feed(text)

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        values = dict(attrs)
        self.places.add(values.get("id"))
        self.links += [link for name in ("href", "src") if (link := values.get(name))]


def check(directory: str) -> None:
    site = pathlib.Path(directory).resolve()
    found = {path: Page(path.read_text()) for path in site.rglob("*.html")}
    broken = []
    for path, page in found.items():
        for link in page.links:
            parsed = urllib.parse.urlsplit(link)
            if parsed.scheme or parsed.netloc or path.name in ("404.html", "print.html", "toc.html"):
                continue
            target = pathlib.Path(os.path.normpath(path.parent / urllib.parse.unquote(parsed.path))) if parsed.path else path
            place = urllib.parse.unquote(parsed.fragment)
            if not target.exists() or (target in found and place not in found[target].places):
                broken.append(f"{path.relative_to(site)}: {link}")
    if broken:
        sys.exit("these links lead nowhere:\n" + "\n".join(sorted(set(broken))))


if __name__ == "__main__":
    commands: dict[str, Callable[..., None]] = {"write": write, "check": check}
    commands[sys.argv[1]](*sys.argv[2:])
