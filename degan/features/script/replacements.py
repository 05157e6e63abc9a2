"""Notices a script that has built a network or an EMA again, and goes on with the new one.

The new object may also be a copy, such as that of the best model. It is one for certain as soon as the shared network
changes again. Until then:

| the new object | then |
| --- | --- |
| is in a holder of the shared network, and in later passes gets gradients and changes | refuse |
| is in such a holder at the end, with gradients or an optimiser; it may be older than the loop | warn |
| is in no known holder, has the same layers, and gets gradients and changes in the last passes | warn |
| is in a holder of an EMA, and changes, or the EMA has no holder left | warn |
"""

import gc
import weakref
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import torch
from torch import nn

from degan.errors import UsageError
from degan.features.script.holders import Holder, find_holders
from degan.features.script.tensors import Networks, ScriptTensors, Shadow, bit_checksums

FIX = "keep the one that degan.rounds was given, and restore it in place, as by load_state_dict"


def _weights(value: Any) -> list[torch.Tensor]:
    """The parameters of a network, or the tensors of an EMA that is not one."""
    values = value.parameters() if isinstance(value, nn.Module) else Shadow.tensors_in(value)
    return [one for one in values if torch.is_tensor(one) and one.layout == torch.strided and _has_values(one)]


def _has_values(tensor: torch.Tensor) -> bool:
    return not (tensor.is_meta or nn.parameter.is_lazy(tensor))


def _shapes(value: Any) -> list[torch.Size]:
    return [one.shape for one in _weights(value)]


def _instances(kinds: set[type[nn.Module]]) -> list[nn.Module]:
    """All initialised networks of exactly these classes."""
    ids = set(map(id, kinds))
    return [one for one in gc.get_referrers(*kinds) if id(type(one)) in ids and "_modules" in vars(one)]


class _Candidate:
    """An object that may have taken the place of the shared weights with these names, in this pass."""

    def __init__(self, value: Any, names: set[str], step: int):
        self.value, self.names, self.step = value, names, step
        self._checksums = bit_checksums(_weights(value))
        self._has_gradients = False
        self._hooks = []
        for weight in _weights(value):
            if isinstance(weight, nn.Parameter) and weight.is_floating_point() and not weight.is_inference():
                # A GAN may turn it on only within its steps.
                requires_grad = weight.requires_grad
                self._hooks.append(weight.requires_grad_().register_hook(self._note_gradient))
                weight.requires_grad_(requires_grad)

    def _note_gradient(self, gradient: torch.Tensor) -> None:
        self._has_gradients = True

    def close(self) -> None:
        for hook in self._hooks:
            hook.remove()

    def has_changed(self) -> bool:
        return self._checksums != bit_checksums(_weights(self.value))

    def has_trained(self) -> bool:
        return self._has_gradients and self.has_changed()

    def is_set_up_to_train(self) -> bool:
        """Whether it has gradients or an optimiser. A copy of a network has neither."""
        weights = _weights(self.value)
        if any(one.is_leaf and one.grad is not None for one in weights):
            return True
        ids = set(map(id, weights))
        optimisers = [one for one in gc.get_objects() if issubclass(type(one), torch.optim.Optimizer)]
        groups = [group for one in optimisers for group in vars(one).get("param_groups", ())]
        return any(id(one) in ids for group in groups for one in group["params"])

    def equals(self, other: Any) -> bool:
        pairs = zip(_weights(self.value), _weights(other), strict=False)
        return all(Networks.are_equal(*pair) for pair in pairs)


class Replacements:
    """Watches the holders of a script's networks and EMAs.

    Args:
        variables: returns the script's variables.
        total: the number of passes of the run.
    """

    def __init__(self, tensors: ScriptTensors, variables: Callable[[], Mapping[str, Any]], total: int):
        self._tensors, self._variables, self._total = tensors, variables, total
        networks = tensors.networks
        self._trained = networks.trained - tensors.local
        self._averaged = networks.sources.keys() - tensors.local - set(tensors.frozen)
        owners = [one.owner if isinstance(one, Shadow) else one for one in networks.values()]
        self._holders = find_holders(variables(), owners)
        self._candidates: dict[Holder, _Candidate] = {}
        # By the name of the network that they resemble, those in no holder.
        self._strays: list[tuple[str, _Candidate]] = []
        # The script may have local networks of these classes, and train them in turn with the shared ones.
        kinds = {type(one) for one in (*networks.values(), *self._holders.values()) if isinstance(one, nn.Module)}
        self._known = weakref.WeakValueDictionary({id(one): one for one in _instances(kinds)})

    @property
    def are_pending(self) -> bool:
        """Whether `end_pass` needs to know all tensors that the pass has touched."""
        return bool(self._candidates or self._strays)

    def _names_of(self, value: Any) -> set[str]:
        ids = set(map(id, _weights(value)))
        names = {name for name, one in self._tensors.now().items() if id(one) in ids}
        return names & (self._trained | self._averaged)

    def find_strays(self, step: int, touched: set[str]) -> None:
        """Before the last passes: watch the new networks that resemble an idle one."""
        for name, network in self._tensors.networks.items():
            names = self._names_of(network) & self._trained
            if not names or names & touched:
                continue
            for one in _instances({type(network)}):
                if id(one) not in self._known and _shapes(one) == _shapes(network) and not self._names_of(one):
                    self._strays.append((name, _Candidate(one, names, step)))

    def end_pass(self, step: int, touched: set[str], patience: int) -> str | None:
        """Returns a warning, if there is one.

        Args:
            touched: the tensors that the pass has written to, or given a gradient.
            patience: for how many passes a shared network may rest while its candidate trains.

        Raises:
            UsageError: the script trains a replacement.
        """
        self._forget(holder for holder, one in self._candidates.items() if one.names & touched)
        for _, stray in self._strays:
            if stray.names & touched:
                stray.close()
        self._strays = [(name, one) for name, one in self._strays if not one.names & touched]
        self._find_candidates(step)

        is_last = step == self._total
        due = {
            holder: one
            for holder, one in self._candidates.items()
            if is_last or (step > one.step and (step - one.step) % patience == 0)
        }
        for holder, candidate in due.items():
            if candidate.names & self._trained and id(candidate.value) not in self._known and candidate.has_trained():
                raise UsageError(self._describe(holder))
        warning = self._warning(due, is_last)
        if is_last:
            self._forget(self._candidates)
            for _, stray in self._strays:
                stray.close()
        return warning

    def _warning(self, due: Mapping[Holder, _Candidate], is_last: bool) -> str | None:
        for holder, candidate in sorted(due.items(), key=lambda item: not item[1].names & self._trained):
            if self._is_suspect(holder, candidate, is_last):
                warning = f"warning: {self._describe(holder)}"
                self._forget(other for other, one in self._candidates.items() if one.names & candidate.names)
                return warning
        for name, stray in self._strays if is_last else ():
            if stray.has_trained():
                return (
                    f"warning: the network {name!r} is idle at the end of the run, while the script trains a new one "
                    f"with the same layers, which is not shared; {FIX}"
                )
        return None

    def _is_suspect(self, holder: Holder, candidate: _Candidate, is_last: bool) -> bool:
        original = self._holders[holder]
        if candidate.names & self._trained:
            return is_last and not candidate.equals(original) and candidate.is_set_up_to_train()

        is_abandoned = all(other in self._candidates for other, one in self._holders.items() if one is original)
        if is_last:
            return is_abandoned or candidate.has_changed()
        return is_abandoned and candidate.has_changed()

    def _describe(self, holder: Holder) -> str:
        candidate = self._candidates[holder]
        result = "the training since then is not shared"
        if not candidate.names & self._trained:
            result = "the run's checkpoints and exports have the old EMA"
        return f"{holder.label} is replaced in pass {candidate.step}, and {result}; {FIX}"

    def _find_candidates(self, step: int) -> None:
        variables = self._variables() if self._holders else {}
        for holder, original in list(self._holders.items()):
            value = holder.find(variables)
            known = self._candidates.get(holder)
            if known is not None and known.value is value:
                continue
            if known is not None:
                self._candidates.pop(holder).close()
            if value is original or type(value) is not type(original):
                continue

            names = self._names_of(original)
            # A name that holds another shared network, or a network that is not shared, replaces nothing.
            if not names or self._names_of(value):
                del self._holders[holder]
            elif _weights(value):
                self._candidates[holder] = _Candidate(value, names, step if known is None else known.step)

    def _forget(self, holders: Iterable[Holder]) -> None:
        for holder in list(holders):
            del self._holders[holder]
            self._candidates.pop(holder).close()
