"""The steps of scripts/manual before and after mdBook: `stage DIR` writes its input, and `check DIR` checks its output.

The pages' links are written for the repository, and some lead out of docs/. The site includes those files as pages, so
it works without a network and shows them as they were in its own version.
"""

import os
import re
import shutil
import sys
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urlsplit

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"
SUMMARY = DOCS / "SUMMARY.md"
RENAMED = {DOCS / "README.md": Path("index.md"), SUMMARY: Path("contents.md")}
# Code is matched too, so that what looks like a link inside it is left alone.
CODE_OR_LINK = re.compile(r"```.*?```|`[^`]*`|\]\((?P<path>[^)#:\s]+)(?=[)#])", re.DOTALL)


def place_in_book(file: Path) -> Path:
    """Returns the path that a file of the repository has in mdBook's input."""
    if file.is_relative_to(DOCS):
        return RENAMED.get(file, file.relative_to(DOCS))
    if file.suffix == ".md":
        return "project" / file.relative_to(ROOT)
    # Web servers often refuse hidden directories such as .github.
    return Path("source", f"{file.relative_to(ROOT)}.md".lstrip("."))


def convert(file: Path) -> tuple[str, set[Path]]:
    """Returns a file, or a directory's listing, as a page of the book, and the files that it links to."""
    linked: set[Path] = set()
    text = "\n".join(sorted(os.listdir(file))) if file.is_dir() else file.read_text(encoding="utf-8")
    if file.suffix != ".md":
        return f"# {file.relative_to(ROOT)}\n\n`````{file.suffix[1:]}\n{text}\n`````\n", linked

    def relink(match: re.Match[str]) -> str:
        if not match["path"]:
            return match[0]
        target = (file.parent / match["path"]).resolve()
        if not target.exists() or not target.is_relative_to(ROOT):
            sys.exit(f"{file.relative_to(ROOT)}: {match['path']} is not in the repository")
        linked.add(target)
        return "](" + os.path.relpath(place_in_book(target), place_in_book(file).parent)

    return CODE_OR_LINK.sub(relink, text), linked


def stage(out: Path) -> list[str]:
    """Writes the pages and all that they link to. Returns a complaint for each page that the contents lack."""
    shutil.copytree(DOCS / "images", out / "images")
    summary, listed = convert(SUMMARY)
    pending = {SUMMARY}
    staged: set[Path] = set()
    while pending:
        file = pending.pop()
        staged.add(file)
        text, linked = convert(file)
        page = out / place_in_book(file)
        page.parent.mkdir(parents=True, exist_ok=True)
        page.write_text(text, encoding="utf-8")
        pending |= {target for target in linked - staged if not target.is_relative_to(DOCS / "images")}

    # mdBook renders only the pages that its summary lists.
    listed.add(SUMMARY)
    summary += f"\n# Appendix\n\n- [Contents]({RENAMED[SUMMARY]})\n- [Files that the manual links to]()\n"
    for file in sorted(staged - listed):
        summary += f"  - [{file.relative_to(ROOT)}]({place_in_book(file)})\n"
    (out / SUMMARY.name).write_text(summary, encoding="utf-8")
    return [f"{file.relative_to(ROOT)}: add it to docs/SUMMARY.md" for file in sorted(set(DOCS.rglob("*.md")) - listed)]


class Page(HTMLParser):
    """The anchors and the links of a built page."""

    def __init__(self, file: Path) -> None:
        super().__init__()
        self.anchors: set[str] = set()
        self.links: set[str] = set()
        self.feed(file.read_text(encoding="utf-8"))

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        for name, value in attrs:
            if value and name == "id":
                self.anchors.add(value)
            elif value and name in ("href", "src") and tag != "base":
                self.links.add(value)


def check(site: Path) -> list[str]:
    """Returns a complaint for each broken link within the site. Links to other sites are not followed."""
    pages = {file: Page(file) for file in sorted(site.rglob("*.html"))}
    if not pages:
        return [f"{site} has no pages"]
    broken = []
    for file, page in pages.items():
        for link in sorted(page.links):
            url = urlsplit(link)
            if url.scheme or url.netloc:
                continue
            target = (file.parent / unquote(url.path)).resolve() if url.path else file
            if not target.is_file() or not target.is_relative_to(site):
                broken.append(f"{file.relative_to(site)}: {link} is not in the site")
            elif url.fragment and target in pages and unquote(url.fragment) not in pages[target].anchors:
                broken.append(f"{file.relative_to(site)}: {link} names no heading")
    return broken


if __name__ == "__main__":
    step, directory = sys.argv[1:]
    if complaints := {"stage": stage, "check": check}[step](Path(directory).resolve()):
        sys.exit("\n".join(complaints))
