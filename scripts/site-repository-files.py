#!/usr/bin/env python3
"""An mdBook preprocessor that makes links to files outside docs/ work in the site.

Each linked file becomes a page under repository/, and the links lead there. A file that is not Markdown is shown as a code block.
A link to a directory leads to its README.md. A link to a missing file stays as it is, for the link checker to report.
"""

import json
import os
import re
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

REPOSITORY = Path(__file__).resolve().parent.parent
DOCS = REPOSITORY / "docs"
# The path in a relative Markdown link, without its anchor.
LINK_PATH = re.compile(r"(?<=\]\()[^\s:#)]+(?=[#)])")

JsonObject = dict[str, Any]


def is_in_book(file: Path) -> bool:
    return file.is_relative_to(DOCS) and file != DOCS / "SUMMARY.md"


def path_in_book(file: Path) -> Path:
    if is_in_book(file):
        return file.relative_to(DOCS)
    page = file if file.suffix == ".md" else file.with_name(file.name + ".md")
    return "repository" / page.relative_to(REPOSITORY)


def rewrite_links(text: str, file: Path, linked_files: list[Path]) -> str:
    """Returns the text of `file` with links for the site, and adds their targets outside the book to `linked_files`."""

    def rewrite(link: re.Match[str]) -> str:
        target = (file.parent / link[0]).resolve()
        if target.is_dir():
            target /= "README.md"
        if not target.is_file() or not target.is_relative_to(REPOSITORY):
            return link[0]
        if not is_in_book(target) and target not in linked_files:
            linked_files.append(target)
        return os.path.relpath(path_in_book(target), path_in_book(file).parent)

    return LINK_PATH.sub(rewrite, text)


def walk_chapters(items: Sequence[object]) -> Iterator[JsonObject]:
    for item in items:
        if isinstance(item, dict) and "Chapter" in item:
            yield item["Chapter"]
            yield from walk_chapters(item["Chapter"]["sub_items"])


def make_chapter(name: str, path: Path, content: str, sub_items: Sequence[JsonObject] = ()) -> JsonObject:
    chapter = {"name": name, "path": str(path), "content": content, "sub_items": list(sub_items), "parent_names": []}
    return {"Chapter": chapter}


def add_repository_files(book: JsonObject) -> None:
    linked_files: list[Path] = []
    for chapter in walk_chapters(book["items"]):
        chapter["content"] = rewrite_links(chapter["content"], DOCS / chapter["path"], linked_files)

    chapters = {}
    # The list grows during the loop, because linked Markdown files have links too.
    for file in linked_files:
        name = str(file.relative_to(REPOSITORY))
        text = file.read_text(encoding="utf-8")
        if file.suffix == ".md":
            content = rewrite_links(text, file, linked_files)
        else:
            content = f"# {name}\n\n`````{file.suffix[1:]}\n{text.rstrip()}\n`````\n"
        chapters[name] = make_chapter(name, path_in_book(file), content)

    index = "# Repository files\n\nThe manual links to these files of the source repository.\n\n"
    for name in sorted(chapters):
        index += f"- [{name}]({chapters[name]['Chapter']['path']})\n"
    sub_items = [chapters[name] for name in sorted(chapters)]
    book["items"].append(make_chapter("Repository files", Path("repository-files.md"), index, sub_items))


# mdBook first calls `supports RENDERER`, which only has to succeed.
if len(sys.argv) == 1:
    _context, book = json.load(sys.stdin.buffer)
    add_repository_files(book)
    json.dump(book, sys.stdout)
