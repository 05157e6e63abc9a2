"""The tables of what leaves a site, as docs/outgoing.md has them."""

from collections.abc import Iterable

from degan.outgoing.policy import Audience, MessageKind, in_order


def heading_of(kind: MessageKind) -> str:
    """Who can read a kind, unless only the other sites can, and what noise does to it."""
    with_noise = "as without" if kind.reader is Audience.LAUNCHER else kind.with_noise.value
    if kind.reader is Audience.WORKERS:
        return f"With noise: {with_noise}"
    return f"Read by {kind.reader.value}. With noise: {with_noise}"


def as_table(kinds: Iterable[MessageKind]) -> str:
    """One table in Markdown for each heading."""
    tables: dict[str, str] = {}
    for kind in in_order(kinds):
        heading = heading_of(kind)
        names = ", ".join(f"`{name}`" for name in kind.names)
        tables.setdefault(heading, f"## {heading}\n\n| in the record | content | when |\n| --- | --- | --- |\n")
        tables[heading] += f"| {names} | {kind.what} | {kind.when} |\n"
    return "\n".join(tables.values())
