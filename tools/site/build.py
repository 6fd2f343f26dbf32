"""Builds the documentation site into site/html.

The pages in docs/ are written to be read in the repository. This script converts a copy of them,
and runs Zensical on that. A broken link, or a page that no index lists, fails the build.
"""

import json
import posixpath
import re
import shutil
import subprocess
import sys
import textwrap
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
DOCS, SITE = ROOT / "docs", ROOT / "site"
SOURCE_URL = "https://github.com/tkcoord/tkcoord/blob/main/"

# The search lists the sections of these pages after those of all other pages.
BACKGROUND_PAGES = (
    "decisions/",
    "proofs/",
    "spec/",
    "reference/cli/",
    "reference/grpc/",
    "reference/http/",
    "reference/metrics/",
)

LISTED_PAGE = re.compile(r"(?:-|\d+\.|\|) \[([^\]]+)\]\(([\w/-]+\.md)\)")
TAB_GROUP = re.compile(r"^<!-- tabs -->$(.*?)^<!-- end tabs -->$", re.MULTILINE | re.DOTALL)
TAB_LABEL = re.compile(r"^\*\*(\w+)\*\*$", re.MULTILINE)
DIRECTIVE = re.compile(r"^<!-- (test:|begin|end) .*-->$", re.MULTILINE)
RELATIVE_LINK = re.compile(r"\]\(([\w./-]+)(?=[#)])")
RESULT_SORT = re.compile(r"\.items\.sort\(\w+\(\.\.\.\w+\)\)")


def read_index(index: str) -> list[dict]:
    """Returns the navigation for the pages that an index lists, grouped by its headings.

    A listed README.md is the index of its directory.
    """
    levels = [[]]  # The entries of the index, of the current section, and of its subsection.
    for line in (DOCS / index).read_text(encoding="utf-8").splitlines():
        if heading := re.match(r"(##+) (.+)", line):
            del levels[len(heading[1]) - 1 :]
            entries = []
            levels[-1].append({heading[2]: entries})
            levels.append(entries)
        elif listed := LISTED_PAGE.match(line):
            title, page = listed[1], posixpath.join(posixpath.dirname(index), listed[2])
            children = read_index(page) if page.endswith("README.md") else []
            levels[-1].append({title: [{"Overview": page}, *children] if children else page})
    return [entry for entry in levels[0] if all(entry.values())]


def convert_page(path: Path) -> str:
    """Returns a page with the generator's tabs, and with URLs for the links that leave docs/."""

    def convert_link(link: re.Match) -> str:
        target = (path.parent / link[1]).resolve()
        if not target.exists():
            sys.exit(f"{path} links to {link[1]}, which does not exist")
        if target.is_relative_to(DOCS):
            return link[0]
        return f"]({SOURCE_URL}{target.relative_to(ROOT).as_posix()}"

    text = TAB_GROUP.sub(convert_tabs, path.read_text(encoding="utf-8"))
    return RELATIVE_LINK.sub(convert_link, DIRECTIVE.sub("", text))


def convert_tabs(group: re.Match) -> str:
    introduction, *parts = TAB_LABEL.split(DIRECTIVE.sub("", group[1]))
    return introduction + "".join(
        f'=== "{label}"\n{textwrap.indent(content, "    ")}\n'
        for label, content in zip(parts[::2], parts[1::2], strict=True)
    )


def rank_guides_first(html: Path) -> None:
    """Makes the search of a built site list the sections of BACKGROUND_PAGES last.

    Zensical can exclude a page from its search, but has no weights for pages. The ID of a result
    is its position in the index. So this function moves those sections to the end of the index,
    and adds a second, stable sort by that boundary to the script of the search.
    """
    index = json.loads((html / "search.json").read_text(encoding="utf-8"))
    guides, background = [], []
    for section in index["items"]:
        (background if section["location"].startswith(BACKGROUND_PAGES) else guides).append(section)
    index["items"] = guides + background
    (html / "search.json").write_text(json.dumps(index, separators=(",", ":")), encoding="utf-8")

    [worker] = html.glob("assets/javascripts/workers/search.*.js")
    second_sort = f".sort((a,b)=>(a.id>={len(guides)})-(b.id>={len(guides)}))"
    script, count = RESULT_SORT.subn(rf"\g<0>{second_sort}", worker.read_text(encoding="utf-8"))
    if count != 1:
        sys.exit(f"{worker} sorts its results in {count} places, and not in one: adapt RESULT_SORT")
    worker.write_text(script, encoding="utf-8")


def main() -> int:
    navigation = json.dumps([{"Home": "README.md"}, *read_index("README.md")])
    shutil.rmtree(SITE, ignore_errors=True)
    shutil.copytree(DOCS, SITE / "docs")
    shutil.copy(HERE / "site.css", SITE / "docs")
    for path in DOCS.rglob("*.md"):
        page = path.relative_to(DOCS).as_posix()
        if json.dumps(page) not in navigation:
            sys.exit(f"docs/README.md does not list {page}")
        (SITE / "docs" / page).write_text(convert_page(path), encoding="utf-8")
    (SITE / "mkdocs.yml").write_text(f"{(HERE / 'mkdocs.yml').read_text()}\nnav: {navigation}\n")
    status = subprocess.call([sys.executable, "-m", "zensical", "build", "--strict"], cwd=SITE)
    if status == 0:
        rank_guides_first(SITE / "html")
    return status


if __name__ == "__main__":
    sys.exit(main())
