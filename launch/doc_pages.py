"""`degan --docs [PAGE]`: print a page of the documentation, for users without a source checkout."""

from degan import HOME
from degan.errors import UsageError

# In a source checkout, its files are symlinks into `docs`.
PAGES_DIR = HOME / "degan" / "doc_files"


def show(page: str | None) -> int:
    """Print a page as Markdown, or without one list them all; returns 0. Raises UsageError."""
    files = {file.relative_to(PAGES_DIR).with_suffix("").as_posix(): file for file in sorted(PAGES_DIR.rglob("*.md"))}
    if not files:
        raise UsageError(f"{PAGES_DIR} has no pages; install degan from its wheel, or read them in its repository")
    if page is None:
        for name, file in files.items():
            title = file.read_text(encoding="utf-8").partition("\n")[0]
            print(f"{name}: {title.removeprefix('# ')}")
        return 0

    name = page.removeprefix("docs/").removesuffix(".md")
    if name not in files:
        raise UsageError(f"there is no page {page}; choose one of {', '.join(files)}")
    print(files[name].read_text(encoding="utf-8"), end="")
    return 0
