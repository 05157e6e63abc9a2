"""The gate of a worker, as its settings configure it."""

from degan.assemble_outgoing import outgoing_of
from degan.core.runtime.gate import Gate
from degan.features.study.outgoing import of_statistics


def open_gate(bus, settings, home=None, share=None) -> Gate:
    """The gate of a training, or with `share` that of `degan stats` under this policy."""
    outgoing = outgoing_of(settings)
    return Gate(bus, settings, home, outgoing=outgoing._replace(kinds=of_statistics(share)) if share else outgoing)
