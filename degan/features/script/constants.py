"""Notices constant buffers that are never sent, such as a random permutation, and differ between workers.

A site may have its own on purpose, such as its class counts. So degan does not share them, but asks for `keep_local`.
"""

from collections.abc import Mapping
from typing import Any

from degan.features.script.tensors import ScriptTensors
from degan.training.learner.frozen import digest_of
from peers.wording import names

# The digests, and the answers to all sites' blinded ones, must fit a message. So several buffers may have one together.
MAX_GROUPS = 24


class ConstantBuffers:
    """The saved buffers that are neither shared nor named in `keep_local`.

    Attributes:
        digests: after the first pass, one for each group of buffers; "" if that pass has changed the group.
    """

    def __init__(self, tensors: ScriptTensors):
        self._tensors = tensors
        layout = tensors.layout
        shared = {name for one in (*layout.trained, *layout.statistics) for name in one.names}
        others = {*shared, *layout.counters, *tensors.frozen, *tensors.local}
        buffers = [name for name, one in tensors.now().items() if name not in others and not one.is_quantized]
        self._groups = [buffers[index::MAX_GROUPS] for index in range(min(len(buffers), MAX_GROUPS))]
        self._before: list[str] = []
        self.digests: list[str] = []

    def __bool__(self) -> bool:
        return bool(self._groups)

    def _compute_digests(self) -> list[str]:
        tensors = self._tensors.now()
        return [digest_of({name: tensors[name] for name in group}) for group in self._groups]

    def begin_first_pass(self) -> None:
        self._before = self._compute_digests()

    def end_first_pass(self) -> None:
        if not self._before:
            return
        pairs = zip(self._before, self._compute_digests(), strict=True)
        self.digests = [before if before == after else "" for before, after in pairs]

    def difference(self, peers: Mapping[int, Any]) -> str | None:
        """Compare the `digests` that the peers have sent."""
        valid = {peer: one for peer, one in peers.items() if isinstance(one, list) and len(one) == len(self.digests)}
        for index, own in enumerate(self.digests):
            different = sorted(peer for peer, one in valid.items() if own and one[index] not in ("", own))
            if different:
                return (
                    f"the buffer {' or '.join(self._groups[index])} is not shared, and differs from that of "
                    f"worker {names(different)}, so the workers have different models; build it from the same seed "
                    "at all workers, or name it in keep_local if each site needs its own"
                )
        return None
