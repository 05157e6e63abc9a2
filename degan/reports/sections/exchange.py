"""A partial exchange at a glance: one sentence, and a diagram of its parts, its staleness and the bytes saved."""

from collections.abc import Iterator

from markupsafe import Markup

from degan.reports.blocks import Block, Figure
from degan.reports.text import byte_size, many, short
from degan.settings.schema.modes.partial_exchange import PartialExchange
from degan.storage.runs import facts
from degan.storage.runs.folder import Run

# The diagram's size, and the columns in which its bars begin and end.
WIDTH, HEIGHT, LEFT, RIGHT = 340, 216, 84, 280
# The grid shows the first steps and at most this many parts.
GRID_STEPS, GRID_PARTS, GRID_HEIGHT = 12, 12, 48
ROW_HEIGHT = 17


def _mode_of(run: Run) -> PartialExchange | None:
    """The run's settings, if its workers have exchanged parts."""
    mode = run.experiment.mode if run.experiment else None
    has_exchanged = run.size > 1 and facts.total(run, "sent_bytes") and facts.total(run, "full_exchange_bytes")
    return mode if isinstance(mode, PartialExchange) and has_exchanged else None


def _subject(run: Run, mode: PartialExchange) -> str:
    vector = "gradient" if mode.exchange == "gradients" else "weights"
    settings = run.experiment
    is_generator = settings is not None and settings.model is not None and "discriminator" in settings.keep_local
    return f"generator's {vector}" if is_generator else vector


def _staleness(run: Run, key: str) -> list[float]:
    points = (point for worker in run.workers.values() for point in worker.series(key))
    return [point.value for point in points if point.value is not None] or [0.0]


def sentence(run: Run) -> str | None:
    if (mode := _mode_of(run)) is None:
        return None
    share = {1: "all", "auto": "one part"}.get(mode.parts, f"one of {mode.parts} parts")
    wait = f"and uses the others' at most {many(mode.slack or 0, 'step')} late"
    if not mode.slack:
        wait = "and waits for nobody" if mode.slack is None else "and waits for the others'"
    return (
        f"{run.size} workers train one model without a server: "
        f"in every step each publishes {share} of its {_subject(run, mode)}, {wait}."
    )


def diagram(run: Run) -> list[Block]:
    if (mode := _mode_of(run)) is None:
        return []
    means = _staleness(run, "staleness_mean")
    staleness = {"mean": sum(means) / len(means), "largest": max(_staleness(run, "staleness_max"))}
    bound = {} if mode.slack is None else {"SSP bound": float(mode.slack)}
    sent, full = (facts.total(run, key) or 0.0 for key in ("sent_bytes", "full_exchange_bytes"))
    saving = f"{1 - sent / full:.1%} saved" if sent < full else "none saved"

    shapes = [
        *_parts(run, mode),
        _text(0, 98, "Staleness in steps" + ("" if bound else ", without a bound"), "title"),
        *_bars(105, [(name, value, short(value)) for name, value in (staleness | bound).items()], bool(bound)),
        _text(0, 174, f"Bytes of {'the workers in this folder' if run.absent else 'all workers'}: {saving}", "title"),
        *_bars(181, [("sent", sent, byte_size(sent)), ("full exchange", full, byte_size(full))], True),
    ]
    frame = Markup('<svg class="exchange" viewBox="0 0 {} {}" role="img" aria-label="{}">{}</svg>')
    return [Figure("The exchange", frame.format(WIDTH, HEIGHT, "parts, staleness and bytes", Markup().join(shapes)))]


def _parts(run: Run, mode: PartialExchange) -> Iterator[Markup]:
    """A column for each step, in which the part that it sends is filled."""
    parts = mode.parts
    if parts == "auto":
        parts = max(1, *(int(worker.last("parts") or 1) for worker in run.workers.values()))
    yield _text(0, 11, f"The {_subject(run, mode)} in {many(parts, 'part')}, as {mode.codec}", "title")

    rows = min(parts, GRID_PARTS)
    width, height = (RIGHT - LEFT) / GRID_STEPS, GRID_HEIGHT / rows
    for step in range(GRID_STEPS):
        for row in range(rows):
            yield _box(LEFT + step * width, 19 + row * height, width - 3, height - 1, step % parts == row)
    yield _text(0, 46, "the part sent")
    yield _text(LEFT, 79, "step by step →")


def _bars(top: float, rows: list[tuple[str, float, str]], has_reference: bool) -> Iterator[Markup]:
    """A bar for each (name, value, text); a reference comes last, and is grey."""
    longest = max(value for _, value, _ in rows) or 1.0
    for index, (name, value, text) in enumerate(rows):
        y = top + index * ROW_HEIGHT
        yield _text(0, y + 10, name)
        is_reference = has_reference and index == len(rows) - 1
        yield _box(LEFT, y, max(1.0, (RIGHT - LEFT - 3) * (value / longest)), 12, not is_reference)
        yield _text(RIGHT + 3, y + 10, text)


def _text(x: float, y: float, text: str, css: str = "soft") -> Markup:
    return Markup('<text class="{}" x="{:g}" y="{:g}">{}</text>').format(css, x, y, text)


def _box(x: float, y: float, width: float, height: float, is_filled: bool) -> Markup:
    box = Markup('<rect class="{}" x="{:.1f}" y="{:.1f}" width="{:.1f}" height="{:.1f}"/>')
    return box.format("filled" if is_filled else "empty", x, y, width, height)
