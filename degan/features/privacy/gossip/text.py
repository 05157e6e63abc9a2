"""An account as text: the line of a run's log, and the tables of the command."""

import math
from collections.abc import Iterator

from degan.features.privacy.gossip.account import Account, WorstCase

# Wider tables are only in the JSON.
COLUMNS = 16


def format_epsilon(epsilon: float) -> str:
    """Format an epsilon; `no bound` if it is infinite."""
    if not math.isfinite(epsilon):
        return "no bound"
    return f"{epsilon:,.0f}" if 1000 <= epsilon < 1e6 else f"{epsilon:.3g}"


def line(found: Account) -> str:
    """The guarantee and the worst pair as one line."""
    if found.gaps:
        return f"the noise guarantees nothing: {'; '.join(found.gaps)}"
    text = (
        f"epsilon of the noise at delta {found.delta:g}: "
        f"against all other workers together {format_epsilon(found.epsilon)}"
    )
    if found.worst is None:
        return f"{text}; against single workers unknown: {found.why}"
    return f"{text}; against the worst single worker {_format_worst(found.worst)}"


def tables(found: Account) -> Iterator[str]:
    """All results, line by line."""
    every = "every step" if found.every == 1 else f"every {found.every} steps"
    header = f"{found.noise}: std {found.std:g}, clip {found.clip:g}, {found.steps:,} steps"
    exchanges, vectors = found.releases
    if exchanges * vectors > 1:
        header += f" of {exchanges} exchange{'s' if exchanges > 1 else ''}"
        header += f" with {vectors} vector{'s' if vectors > 1 else ''}"
    if found.repeated:
        header += f", and up to {found.repeated:,} sent again"
    yield f"{header}; epsilon at delta {found.delta:g}"
    if found.gaps:
        yield from ("", "Nothing is guaranteed:", *(f"  {gap}" for gap in found.gaps))
        return
    yield f"for the data of one worker that enter in {every}"
    yield ""
    yield f"all others together  {format_epsilon(found.epsilon)}"
    if found.std_for:
        targets = ", ".join(f"{epsilon:g} with std {std:.3g}" for epsilon, std in found.std_for.items())
        yield f"  it would be        {targets}"
    if found.epsilons is None:
        yield f"single workers       unknown: {found.why}"
        return
    if found.worst:
        yield f"worst single worker  {_format_worst(found.worst)}"
    if found.coalition:
        yield f"worst {len(found.coalition.attackers)} neighbours   {_format_worst(found.coalition)}"
    yield from ("", "distance   mean  largest")
    for distance, (mean, largest) in found.by_distance.items():
        yield f"{distance:8} {format_epsilon(mean):>6} {format_epsilon(largest):>8}"
    workers = range(len(found.epsilons))
    if len(workers) > COLUMNS:
        return
    yield from ("", "What the column's worker can learn about the row's worker:")
    yield "   " + "".join(f"{worker:>9}" for worker in workers)
    for worker in workers:
        cells = ("-" if other == worker else format_epsilon(found.epsilons[worker, other]) for other in workers)
        yield f"{worker:3}" + "".join(f"{cell:>9}" for cell in cells)


def _format_worst(worst: WorstCase) -> str:
    attackers = " and ".join(f"worker {attacker}" for attacker in worst.attackers)
    return f"{format_epsilon(worst.epsilon)} ({attackers} about worker {worst.worker})"
