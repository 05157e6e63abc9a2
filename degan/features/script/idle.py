"""Notices a script whose training does not reach the shared weights.

A tensor is *idle* in a pass if it gets no gradient, no operation writes to it, and its values stay the same. So a rate
of 0, accumulated gradients and a converged model are not idle.

| evidence | then |
| --- | --- |
| no pass at the start has changed any tensor | refuse |
| a network stays idle, while one that has replaced it trains | see `Replacements` |
| all trained tensors stay idle | warn |
| only local tensors have trained, for the second half of the run | warn |

Gradients and writes are known on the host. Values are read in every long pass, but between short passes only at the
start, and after a pass that seemed idle.
"""

import weakref
from collections.abc import Callable
from typing import NamedTuple

import torch

from degan.errors import UsageError
from degan.features.script.place import RoundsCall
from degan.features.script.replacements import Replacements
from degan.features.script.tensors import ScriptTensors, Tensors, bit_checksums, is_copy

# So often single steps are checked.
PASSES_PER_CHECK = 32
# How many initial passes may leave the model unchanged, as with a learning rate that starts at 0.
MAX_IDLE_PASSES = 2
# More short passes may be idle: those of one step, or by the clock.
MAX_IDLE_SHORT_PASSES = 32
# A warning needs so many idle passes in a row: long ones, short ones, and short ones that end the run.
WARN_LONG, WARN_SHORT, WARN_FINAL = 2, 64, 8
# So many of the first updates identify a worker's training.
FIRST_UPDATES = 3
FIX = "train the model that degan.rounds was given, and no copy of it"


class _Mark(NamedTuple):
    """What the host knows about a tensor: the counts of writes to it and to its gradient."""

    versions: tuple[int, int]
    gradient: weakref.ref[torch.Tensor] | None

    @classmethod
    def of(cls, tensor: torch.Tensor) -> _Mark:
        gradient = tensor.grad if tensor.is_leaf else None
        if gradient is None:
            return cls((_version(tensor), -1), None)
        return cls((_version(tensor), _version(gradient)), weakref.ref(gradient))

    def fits(self, tensor: torch.Tensor) -> bool:
        if self.versions != _Mark.of(tensor).versions:
            return False
        return self.gradient is None or self.gradient() is tensor.grad


def _version(tensor: torch.Tensor) -> int:
    return 0 if tensor.is_inference() else tensor._version


class IdleWatch:
    """Watches the passes of one script. Call `begin_pass` after each exchange, and `end_pass` before the next.

    Args:
        total: the number of passes of the run.
        warn, announce: show a warning at the end of the run, and also at once.

    Attributes:
        are_short: whether a pass is one step, or goes by the clock.
        are_single_steps: whether it is one step.
        first_updates: a checksum of the shared weights after each of the first passes that have changed them.
    """

    def __init__(
        self,
        tensors: ScriptTensors,
        call: RoundsCall,
        total: int,
        warn: Callable[[str], None],
        announce: Callable[[str], None],
    ):
        self._tensors, self._call, self._total = tensors, call, total
        self._warn, self._announce = warn, announce
        self.are_short = self.are_single_steps = False
        self.first_updates: list[int] = []
        self._mutable = sorted(tensors.now().keys() - set(tensors.frozen))
        self._trained = {name for name in self._mutable if name in tensors.networks.trained or is_copy(name)}
        self._shared = self._trained - tensors.local
        self._replacements = Replacements(tensors, call.variables, total)
        # At the top of the open pass; empty if it is not checked that closely.
        self._checksums: dict[str, int] = {}
        self._marks: dict[str, _Mark] = {}
        # How many passes have changed nothing since the start; None once one has.
        self._unchanged_passes: int | None = 0
        # The first of the latest passes in which the shared tensors, or all trained ones, were idle.
        self._shared_idle_from: int | None = None
        self._idle_from: int | None = None
        self._has_warned = False

    @property
    def has_ever_changed(self) -> bool:
        return self._unchanged_passes is None

    def has_trained(self) -> bool:
        """Whether a pass has ended, or the open one has changed the model."""
        return self._unchanged_passes != 0 or (bool(self._checksums) and self.has_changed())

    def has_changed(self) -> bool:
        """Whether the model may differ from that at the top of the open pass."""
        return not self._checksums or self._compute_checksums(self._tensors.now()) != self._checksums

    def _compute_checksums(self, tensors: Tensors) -> dict[str, int]:
        return dict(zip(self._mutable, bit_checksums([tensors[name] for name in self._mutable]), strict=True))

    def begin_pass(self, step: int) -> None:
        is_due = not self.are_single_steps or step % PASSES_PER_CHECK == 0 or step > self._total - 2 * WARN_FINAL
        reads_values = not self.are_short or not self.has_ever_changed or self._replacements.are_pending
        reads_values |= len(self.first_updates) < FIRST_UPDATES and step <= PASSES_PER_CHECK
        if self._shared_idle_from is not None:
            reads_values |= is_due or step - self._shared_idle_from <= WARN_SHORT

        self._checksums, self._marks = {}, {}
        if is_due or reads_values or self._shared_idle_from is not None:
            tensors = self._tensors.now()
            self._marks = {name: _Mark.of(tensors[name]) for name in self._trained}
            self._checksums = self._compute_checksums(tensors) if reads_values else {}

    def end_pass(self, step: int) -> None:
        """Raises UsageError: the script trains a model other than the shared one."""
        is_unchanged = False
        if self._marks:
            tensors = self._tensors.now()
            checksums = self._compute_checksums(tensors) if self._checksums else {}
            changed = {name for name, one in checksums.items() if one != self._checksums[name]}
            touched = {name for name, mark in self._marks.items() if name in changed or not mark.fits(tensors[name])}
            is_unchanged = bool(checksums) and not changed
            if changed & self._shared and len(self.first_updates) < FIRST_UPDATES:
                self.first_updates.append(hash(tuple(checksums[name] for name in sorted(self._shared))))
            self._judge_idle(step, touched, is_unchanged)
            self._judge_replacements(step, touched | changed)
        else:
            self._judge_replacements(step, set())
        self._check_unchanged(step, is_unchanged)

    def _check_unchanged(self, step: int, is_unchanged: bool) -> None:
        self._call.check_not_replaced(is_unchanged and not (self.are_short and self.has_ever_changed))
        if not is_unchanged:
            self._unchanged_passes = None
            return

        if self._unchanged_passes is not None:
            self._unchanged_passes += 1
            limit = MAX_IDLE_SHORT_PASSES if self.are_short else MAX_IDLE_PASSES
            if self._unchanged_passes > limit or self._unchanged_passes == self._total:
                raise UsageError(f"no pass of the loop has changed the model; {FIX}")
        if not self.are_short:
            self._warn(f"pass {step} has not changed the model; {FIX}")

    def _judge_idle(self, step: int, touched: set[str], is_unchanged: bool) -> None:
        if touched & self._shared:
            self._shared_idle_from = self._idle_from = None
            return
        self._shared_idle_from = self._shared_idle_from or step
        self._idle_from = None if touched else self._idle_from or step
        # A long pass that changes nothing at all has its own warning.
        if not self._checksums or self._has_warned or (is_unchanged and not self.are_short):
            return

        is_last = step == self._total
        needed = WARN_LONG
        if self.are_short:
            needed = min(WARN_FINAL, 2 + self._total // 4) if is_last else WARN_SHORT
        if self._idle_from is not None and step - self._idle_from + 1 >= needed:
            since = self._idle_from
        elif is_last and step - self._shared_idle_from >= max(needed, self._total // 2):
            since = self._shared_idle_from
        else:
            return
        self._has_warned = True
        self._announce(
            f"warning: passes {since} to {step} have not changed the model that this worker shares, so it contributes "
            f"nothing; {FIX}"
        )

    def _judge_replacements(self, step: int, touched: set[str]) -> None:
        patience = MAX_IDLE_SHORT_PASSES if self.are_short else WARN_LONG
        warning = self._replacements.end_pass(step, touched, patience)
        if warning and not self._has_warned:
            self._announce(warning)
        if step == self._total - (WARN_FINAL if self.are_short else 1):
            # A long pass may have trained the network before it has replaced it.
            self._replacements.find_strays(step, touched if self.are_short else set())
