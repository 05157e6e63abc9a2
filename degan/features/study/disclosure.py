"""What a site is told before it sends anything: on the terminal, and as a page for its approver."""

from degan.features.privacy.protection import rows, statement
from degan.features.privacy.run_units import RunUnits
from degan.outgoing import generators
from degan.outgoing.policy import Audience, Outgoing
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.models import Pretrained
from degan.storage.runs import absence


def disclosure(outgoing: Outgoing) -> list[str]:
    """The lines that a site sees before it sends anything."""
    lines = ["To the other sites alone go:", *(f"  - {line}" for line in outgoing.describe())]
    if _is_site(outgoing.settings):
        lines.append("The organiser can read all of this too.")
    lines += [f"The relay sees {line}." for line in outgoing.describe(Audience.SERVER)]
    return [*lines, *closing_lines(outgoing)]


def closing_lines(outgoing: Outgoing) -> list[str]:
    """The end of the disclosure: how long the relay keeps messages, and what is never sent."""
    settings = outgoing.settings
    lines = [_retention(outgoing)] if _is_site(settings) else []
    lines += generators.describe(settings)
    if settings.mode.is_own:
        return [*lines, f"degan sends no sample and no label; the code of {settings.mode.algorithm} fills its vectors."]
    if isinstance(settings.classifier, Pretrained) and outgoing.sends("sums"):
        return [*lines, "degan sends no image, but the sums of a class with few images show their features."]
    return [*lines, "degan sends no sample and no label, but the messages above can reveal something about them."]


def _is_site(settings: Experiment) -> bool:
    return settings.security.study is not None and not settings.mode.traits.trains_alone


def _retention(outgoing: Outgoing) -> str:
    """Describe how long the relay of a study keeps a site's messages."""
    hours = outgoing.settings.bus.keep_result_h
    kept = " and ".join(kind.kept for kind in outgoing.kinds if kind.kept and hours > 1)
    longer = [f"{kept} for {hours:g} hours (bus.keep_result_h)"] if kept else []
    longer += ["the report for as long as the study exists"] if outgoing.sends("report") else []
    exception = f", but {', and '.join(longer)}" if longer else ""
    return f"The relay keeps the encrypted messages for an hour after this site exits{exception}."


def approver_page(outgoing: Outgoing, units: RunUnits | None = None, is_group_by_own: bool | None = None) -> str:
    """The page for whoever approves a site's participation in this experiment, in Markdown; see `statement`."""
    settings = outgoing.settings
    table = [("in the record", "content", "who can read it"), ("---",) * 3, *rows(outgoing)]
    blocks = [
        f"# Data protection: {settings.name}",
        "## What is hidden, and what is not",
        *statement(outgoing, units, is_group_by_own),
        "## What leaves the site",
        "The list is complete: every message passes one gate, which refuses any other kind.",
        "\n".join("| " + " | ".join(cell.replace("|", "\\|") for cell in row) + " |" for row in table),
        *closing_lines(outgoing),
        "## If the site stops",
        f"A site can stop at any time. If it trains, {absence.others_without(settings)}.",
    ]
    return "\n\n".join(blocks) + "\n"
