"""The learner: named networks in training, with one vector of all their parameters and an optimiser for each.

The vector is the concatenation of the networks' parameters, each flattened in module order. All parameters are in one
tensor and all gradients in another, so an exchange on the CPU copies them only to leave out padding. The EMA of a
network is one more network, without an optimiser. `degan.training.optim.names` has the names of the state's vectors.

Invariant: `size`, `sizes`, `parameters`, `statistics`, `gradients`, `state` and their inverses are all that a runner
exchanges, and they leave out the tensors that `keep_local` names. Local tensors have separate optimisers, which step
with the rest of their network.
"""

import contextlib
import functools
import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn

from degan.data.base import Batch
from degan.data.shard import Shard
from degan.errors import UsageError
from degan.models import spectral
from degan.models.evaluating import evaluating
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.models import Optimiser
from degan.training.device.host_inputs import on_host
from degan.training.device.layout import DenseView, Layout
from degan.training.device.passes import Passes
from degan.training.device.random_generators import generators_of, seeded, swap_states
from degan.training.learner.buffers import places_of
from degan.training.learner.flat import Flat, Group, count_parameters, layout_of, to_numpy
from degan.training.learner.keep_local import local_tensors
from degan.training.learner.protocol import Counters, Place, Section, State, Step, SteppedLearner, Vectors
from degan.training.optim.names import AVERAGE, BUFFERS, LOCAL, MOMENTS, network_of
from degan.training.optim.optimisers import Descent, optimiser_of
from degan.training.optim.preconditioner import state_size
from degan.user_code import Custom
from degan.utils import memory
from degan.utils.seeds import libraries_seeded, save_global_generators

# The name of the EMA's step counter.
EMA_STEPS = "applied"
LOCAL_EMA_STEPS = f"{EMA_STEPS}.{LOCAL}"
MIN_RAMPED_EMA_STEPS = 100
# Workers compare the first `FINGERPRINT_VALUES` values of each untrained tensor, and the first tensors by name.
FINGERPRINT_VALUES, MAX_NAMED_TENSORS = 1000, 20
UNTRAINED_PREFIX = "model (values of"
# The names of torch's global generators in a checkpoint: the CPU's, and the worker's GPU's.
RNG_NAMES = "global", "device"
_EMPTY = np.zeros(0, np.float32)


class NetworkSection(tuple[int, int]):
    """The section of one network. The indices alone are ambiguous where a network is entirely local."""

    network: str

    def __new__(cls, network: str, start: int, stop: int) -> NetworkSection:
        section = super().__new__(cls, (start, stop))
        section.network = network
        return section


class _SectionGradient(NamedTuple):
    """The gradient of a section.

    Attributes:
        memory: where backward passes write it, and the optimisers read it.
        dense: what a caller gets and may change. It is that memory, unless the memory has gaps.
        result: `dense`, on the CPU as an array.
    """

    memory: DenseView
    dense: torch.Tensor
    result: np.ndarray | torch.Tensor


class GradientLearner(SteppedLearner):
    """A learner whose steps the runtime takes. A subclass builds the networks, and adds `gradients`.

    Args:
        networks: the trained networks by name, in the order of the vector.
        rates: each network's learning rate.
        average: a copy of the first network that becomes its EMA; None for no EMA. It is in evaluation mode only while
            it is observed, because layers may cache values from their weights when they enter that mode.
        optimiser: algorithm, betas and decay.
        keep_local: patterns of the tensors that stay at this worker.

    Attributes:
        passes: runs the forward and backward passes.
        local_size: the number of trainable parameters that are local.

    Raises:
        UsageError: a tensor of a network cannot be trained or saved, or the host has too little memory.
        SettingsError: a pattern matches no tensor.
    """

    settings: Experiment
    custom = Custom(loss=None, metrics=None, optimiser=None)

    def __init__(
        self,
        networks: Mapping[str, nn.Module],
        rates: Mapping[str, float],
        average: nn.Module | None,
        optimiser: Optimiser,
        sample_shape: tuple[int, ...],
        device: torch.device,
        keep_local: Sequence[str] = (),
    ):
        self.sample_shape = tuple(sample_shape)
        self.device = device
        # Whether numpy arrays can share memory with the tensors.
        self._is_on_cpu = device.type == "cpu"
        self._optimiser = optimiser
        self._lr_factor = 1.0
        self._rates = {name: optimiser.lr_scale * rate for name, rate in rates.items()}
        _check_no_shared_parameters(networks)
        local = local_tensors(keep_local, networks)
        layouts = [layout_of(network, but=local[name]) for name, network in networks.items()]
        self._layout = Layout(shape for layout in layouts for shape in layout.shapes)
        self.size = self._layout.size
        self.local_size = sum(map(count_parameters, networks.values())) - self.size
        if self._is_on_cpu:
            _check_memory(networks, optimiser)
        self._values, self._gradient = (torch.zeros(self._layout.padded_size, device=device) for _ in range(2))
        self.passes = Passes([module.to(device) for module in networks.values()], optimiser, device)
        blocks = Layout((layout.padded_size,) for layout in layouts)
        views = zip(networks.items(), blocks.views(self._values), blocks.views(self._gradient), strict=True)
        self._trained = {
            name: Flat(module, values, gradient, name, local[name]) for (name, module), values, gradient in views
        }
        for flat in self._trained.values():
            flat.call_fn = self.passes.forward(flat.call_fn)
        self.local_networks = [name for name, flat in self._trained.items() if flat.is_empty]
        self._flats = dict(self._trained)
        if average is not None:
            self._flats[AVERAGE] = Flat(average.to(device), name=AVERAGE, local=self._first.local_names)
        self._optimisers = self._make_optimisers()
        self._ema_steps = self._local_ema_steps = self._open_steps = 0
        self._gradients: dict[Section, _SectionGradient] = {}
        self._wrappers: list[Callable[[Any], None]] = []

    def adapt_to(self, shard: Shard) -> None:
        """Before the first step: compute what training needs from the worker's data; by default nothing."""

    def wrap(self, wrapper: Callable[[Any], None]) -> None:
        """Let a function wrap the methods of this learner, and later of each object that `extend` builds."""
        self._wrappers.append(wrapper)
        wrapper(self)

    def extend[Part](self, build: Callable[[Any], Part]) -> Part:
        part = build(self)
        for wrapper in self._wrappers:
            wrapper(part)
        return part

    def _make_optimisers(self) -> dict[str, Descent]:
        groups: dict[str, Group] = dict(self._trained)
        groups |= {f"{name}.{LOCAL}": flat.local for name, flat in self._trained.items() if flat.local.size}
        optimisers = {}
        for name, group in groups.items():
            rate = self._lr_factor * self._rates[network_of(name)]
            optimisers[name] = optimiser_of(self._optimiser, group.values, group.layout, rate)
            optimisers[name].decay_after = self._optimiser.decay_after
        return optimisers

    def scale_rates(self, share: float) -> None:
        """Scale the configured learning rates by this factor from now on."""
        self._lr_factor = share
        for name, optimiser in self._optimisers.items():
            optimiser.rate = share * self._rates[network_of(name)]

    def set_rate(self, network: str, rate: float) -> None:
        """Set the learning rate of a network's next steps."""
        self._optimisers[network].rate = rate
        if local := self._optimisers.get(f"{network}.{LOCAL}"):
            local.rate = rate

    def clip(self, flat: Flat) -> None:
        """Clip a network's gradient to the norm `optimiser.clip`; 0 disables clipping."""
        if self._optimiser.clip:
            norm = torch.linalg.vector_norm(flat.gradient).hypot(torch.linalg.vector_norm(flat.local.gradient))
            # Zeros stay zero, also the padding. A non-finite gradient stays non-finite, for the guard to find.
            factor = (self._optimiser.clip / norm).clamp(max=1.0).nan_to_num(1.0)
            flat.gradient.mul_(factor)
            flat.local.gradient.mul_(factor)

    # --- sizes and metadata -----------------------------------------------------------------------

    @property
    def modules(self) -> dict[str, nn.Module]:
        if AVERAGE in self._flats:
            # Tensors without an EMA, such as a step count, take the first network's current values.
            self._flats[AVERAGE].copy_others(self._first)
        return {name: flat.module for name, flat in self._flats.items()}

    @property
    def trained_modules(self) -> dict[str, nn.Module]:
        """The networks by name, without the EMA."""
        return {name: flat.module for name, flat in self._trained.items()}

    @property
    def saved_modules(self) -> dict[str, nn.Module]:
        """The networks of a checkpoint: `modules`, and any that the end of the run has made."""
        return self.modules

    @functools.cached_property
    def _first(self) -> Flat:
        return next(iter(self._trained.values()))

    @property
    def is_personal(self) -> bool:
        """Whether the run's main network has local tensors, so that it differs between workers."""
        return not self._first.local.is_empty

    @contextlib.contextmanager
    def lent(self, seed: int) -> Iterator[dict[str, nn.Module]]:
        """Lend the networks, by name, to user code.

        Afterwards the layers' modes, the frozen flags and the random generators are restored. Changed weights persist.

        Args:
            seed: the seed of the random numbers that the code draws.

        Raises:
            UsageError: a tensor was removed or reshaped.
        """
        modules = self.modules
        with seeded(seed, self.device), libraries_seeded(seed), contextlib.ExitStack() as stack:
            for name, module in modules.items():
                stack.enter_context(self._flats[name].lent())
                if name == AVERAGE:
                    module.eval()
            yield modules

    @contextlib.contextmanager
    def preserving_rng(self, is_thread: bool = False) -> Iterator[None]:
        """A context for evaluation and sampling; it restores the random generators afterwards.

        Args:
            is_thread: whether other workers use numpy's and Python's generators meanwhile; if so, these are not reset.
        """
        generators = self.random_state()
        restore = save_global_generators()
        try:
            yield
        finally:
            self.load_random_state(generators)
            if not is_thread:
                restore()

    @property
    def facts(self) -> dict[str, Any]:
        """Values other than settings on which all workers must agree."""
        return {"model (number of values)": self.size, "model (sample shape)": list(self.sample_shape)}

    def untrained_metadata(self) -> dict[str, Any]:
        """Fingerprints of the frozen parameters and buffers, which workers compare.

        A fingerprint is a position-weighted sum of a tensor's first values, rounded so that other CPUs agree. Tensors
        of only zeros or only ones, as in a new BatchNorm, are left out.
        """
        fingerprints = {}
        for network, flat in self._trained.items():
            for name, tensor in self._untrained(flat).items():
                if name in flat.local_names:
                    continue
                values = tensor.detach().reshape(-1)[:FINGERPRINT_VALUES].cpu()
                if values.is_complex():
                    values = torch.view_as_real(values).reshape(-1)
                values = values.double()
                if not (values == 0).all() and not (values == 1).all():
                    total = values.nan_to_num(0.0, 1.0, -1.0) @ torch.linspace(1, 2, len(values), dtype=torch.float64)
                    fingerprints[f"{network}.{name}"] = float(f"{total:.3g}")
        named = {
            f"{UNTRAINED_PREFIX} {name})": fingerprint
            for name, fingerprint in list(fingerprints.items())[:MAX_NAMED_TENSORS]
        }
        rest = list(fingerprints.values())[MAX_NAMED_TENSORS:]
        # This metadata is sent to every worker, and must stay small.
        if rest:
            named[f"{UNTRAINED_PREFIX} {len(rest)} more tensors)"] = round(math.fsum(rest), 6)
        return named

    def _untrained(self, flat: Flat) -> dict[str, torch.Tensor]:
        return flat.untrained()

    @property
    def shapes(self) -> list[tuple[int, ...]]:
        """The shapes of the tensors of the vector, in its order."""
        return [shape for flat in self._trained.values() for shape in flat.layout.shapes]

    @property
    def layers(self) -> dict[str, tuple[int, ...]]:
        """As `shapes`, by the names in a checkpoint; a tied tensor has its first name."""
        names: dict[nn.Parameter, str] = {}
        for network, flat in self._trained.items():
            for slot in flat.places:
                names.setdefault(slot.parameter, f"{network}.{slot.name}")
        return dict(zip(names.values(), self.shapes, strict=True))

    @property
    def rate(self) -> float:
        """The current learning rate of the first network."""
        return next(iter(self._optimisers.values())).lr

    @functools.cached_property
    def sizes(self) -> dict[str, int]:  # type: ignore[override]
        """Number of values by vector: parameters, running statistics, optimiser state, then the EMA.

        An entirely local network has no vectors.
        """
        shared = {name: flat for name, flat in self._trained.items() if name not in self.local_networks}
        sizes = {name: flat.size for name, flat in shared.items()}
        sizes |= {f"{name}.{BUFFERS}": flat.statistics_size for name, flat in shared.items()}
        for name in shared:
            sizes |= {f"{name}.{moment}": size for moment, size in self._optimisers[name].sizes.items()}
        average = self._flats.get(AVERAGE)
        if average is not None and not average.is_empty:
            sizes |= {AVERAGE: average.size, f"{AVERAGE}.{BUFFERS}": average.statistics_size}
        return sizes

    # --- one step ---------------------------------------------------------------------------------

    def _networks_in(self, section: Section) -> list[str]:
        if isinstance(section, NetworkSection):
            return [section.network]
        names = []
        begin = 0
        for name, flat in self._trained.items():
            if section[0] <= begin and begin + flat.size <= section[1]:
                names.append(name)
            begin += flat.size
        return names

    def gradients(self, section: Section, batch: Batch | None) -> Step:
        """The gradient of a section at the current parameters, and the losses by name.

        Args:
            section: one of `sections`.
            batch: samples float32 (batch, *sample_shape) in [-1, 1] and labels int64 (batch,), on any device. None for
                a section that uses the previous section's fakes.

        Returns:
            The gradient in the learner's own memory; the caller may change it until the next call.
        """
        raise NotImplementedError

    @torch.no_grad()
    def measure[Metrics](self, evaluate: Callable[[Any], Metrics]) -> Metrics:
        """Call an evaluator on the first network in evaluation mode."""

        def in_format(network: nn.Module) -> Metrics:
            with self.passes.channels_last.in_use():
                return evaluate(network)

        with evaluating(self._first.module):
            return self._first.run(in_format)

    def _gradient_and_losses(self, section: Section, losses: Mapping[str, torch.Tensor]) -> Step:
        """The result of `gradients`: an array and floats on a CPU; tensors on a GPU, without synchronising."""
        if not self._is_on_cpu:
            return self._gathered_gradient(section), dict(losses)
        return self._gathered_gradient(section), {name: loss.item() for name, loss in losses.items()}

    def _gathered_gradient(self, section: Section) -> np.ndarray | torch.Tensor:
        own = self._gradient_of(section)
        own.memory.read(out=own.dense)
        return own.result

    def _gradient_of(self, section: Section) -> _SectionGradient:
        if section not in self._gradients:
            memory = self._layout.dense(self._gradient, section)
            dense = self._dense_gradient[section[0] : section[1]] if memory.has_gaps else memory.read()
            self._gradients[section] = _SectionGradient(memory, dense, to_numpy(dense) if self._is_on_cpu else dense)
        return self._gradients[section]

    @functools.cached_property
    def _dense_gradient(self) -> torch.Tensor:
        return self._gradient.new_zeros(self.size)

    @property
    def is_on_accelerator(self) -> bool:
        return not self._is_on_cpu

    def weights(self, section: Section) -> torch.Tensor:
        return self._layout.dense(self._values, section).read()

    def weight_norm(self) -> float | None:
        return None if self._is_on_cpu else float(self._values.norm())

    def apply(self, section: Section, gradient: np.ndarray | torch.Tensor) -> None:
        """One step of the optimisers with a gradient of a section, float32 (section's size,)."""
        own = self._gradient_of(section)
        if gradient is not own.result:
            own.memory.write(torch.as_tensor(gradient))
        elif own.memory.has_gaps:
            own.memory.write(own.dense)
        # After an error the step stays open.
        self._open_steps += 1
        for name in self._networks_in(section):
            self._step_optimiser(name)
            self._step_local(name)
        self._open_steps -= 1

    def _step_optimiser(self, name: str) -> None:
        self._optimisers[name].step()

    @property
    def is_midway(self) -> bool:
        return self._open_steps > 0

    def load_gradient(self, gradient: np.ndarray, scale: float) -> None:
        self._gradient_of((0, self.size)).memory.write(torch.from_numpy(gradient))
        self._gradient.mul_(scale)

    def looking_ahead(self) -> contextlib.AbstractContextManager[None]:
        return self._after_trial_step(self._trained, is_sum=True)

    @contextlib.contextmanager
    def _after_trial_step(self, groups: Mapping[str, Group], is_sum: bool = False) -> Iterator[None]:
        """A context in which these groups, by the names of their optimisers, have stepped with their gradients."""
        before = [(group.values.data, group.values.data.clone()) for group in groups.values()]
        self._open_steps += 1
        for name in groups:
            self._optimisers[name].trial_step(is_sum)
        try:
            yield
        finally:
            for values, saved in before:
                values.copy_(saved)
            self._open_steps -= 1

    def _step_local(self, name: str) -> None:
        """Apply the newest gradient of a network's local parameters, once, and update their EMA."""
        flat = self._trained[name]
        if flat.local.is_empty or not flat.has_gradient:
            return
        on_host(functools.partial(flat.note_gradient, False))
        # The user's optimiser has stepped them with the others.
        if f"{name}.{LOCAL}" in self._optimisers:
            self._step_optimiser(f"{name}.{LOCAL}")
        # Not done in `average`, because in modes with rounds only potential leaders call that.
        if flat is self._first and AVERAGE in self._flats:
            self._local_ema_steps += 1
            self._flats[AVERAGE].local.ema_update(flat.local, 1 - self._decay(self._local_ema_steps))

    def local_gradients(self) -> list[torch.Tensor]:
        """The gradients of the local parameters that the next `apply` would use."""
        return [flat.local.gradient for flat in self._trained.values() if flat.local.size and flat.has_gradient]

    def parameters(self, section: Section) -> np.ndarray:
        """The weights of a section, float32 (section's size,); on the CPU they may be the weights themselves."""
        return to_numpy(self.weights(section))

    def load_parameters(self, section: Section, values: np.ndarray | torch.Tensor) -> None:
        """Set the weights of a section, float32 (section's size,)."""
        self._layout.dense(self._values, section).write(torch.as_tensor(values))

    def average(self, section: Section, steps: int = 1) -> None:
        """Update the first network's EMA if the section covers that network; call it after the optimiser step.

        The EMA covers weights and running statistics; its decay is warmed up over the first steps.

        Args:
            steps: optimiser steps since the last call; the EMA decays as much as with one call per step.
        """
        if AVERAGE not in self._flats or next(iter(self._trained)) not in self._networks_in(section):
            return
        self._update_average(functools.partial(self._average_weight, steps))

    def _update_average(self, weight: Callable[[], float]) -> None:
        self._flats[AVERAGE].ema_update(self._first, weight())

    def _average_weight(self, steps: int) -> float:
        """Count these steps; returns the weight of the network in the EMA's update for them."""
        decay = 1.0
        for _ in range(steps):
            self._ema_steps += 1
            decay *= self._decay(self._ema_steps)
        return 1 - decay

    def _decay(self, step: int) -> float:
        decay = min(self._optimiser.ema_decay, (1 + step) / (10 + step))
        if self._optimiser.ema_ramp:
            span = max(MIN_RAMPED_EMA_STEPS, self._optimiser.ema_ramp * step)
            decay = min(decay, 1 - 1 / span)
        return decay

    def reset_optimisers(self) -> None:
        """Reset the optimisers to their state before the first step."""
        self._optimisers = self._make_optimisers()

    # --- running statistics -----------------------------------------------------------------------

    def statistics(self) -> np.ndarray:
        """BatchNorm's running statistics of all networks, the EMA last, float32 (buffers,); a copy."""
        return to_numpy(self._statistics_of(self._flats.values()))

    @property
    def buffers(self) -> dict[str, Place]:
        return places_of(
            (f"{network}.{path}", tuple(getattr(owner, key).shape))
            for network, flat in self._flats.items()
            for path, (owner, key) in flat.buffers.items()
        )

    def load_statistics(self, values: np.ndarray | torch.Tensor) -> None:
        """The inverse of `statistics`."""
        _load_statistics(list(self._flats.values()), values)
        self._refit_singular_vectors()

    def _refit_singular_vectors(self) -> None:
        """Repair the evaluated network after an average; the others run in training mode, which repairs them."""
        spectral.refit(self._flats.get(AVERAGE, self._first).spectral_layers)

    def snapshot(self) -> np.ndarray | torch.Tensor:
        """All running statistics, including local ones; on a GPU, as a tensor on that device."""
        if self._is_on_cpu and not self._has_statistics:
            return _EMPTY
        statistics = self._statistics_of(self._groups)
        return to_numpy(statistics) if self._is_on_cpu else statistics

    def restore(self, snapshot: np.ndarray | torch.Tensor) -> None:
        """Undo a pass whose gradient cannot be used: load a `snapshot`, and discard the local gradients."""
        self._load_snapshot(snapshot)
        self.discard_local_gradients()

    def discard_local_gradients(self) -> None:
        for flat in self._trained.values():
            flat.has_gradient = False

    def _load_snapshot(self, snapshot: np.ndarray | torch.Tensor) -> None:
        _load_statistics(self._groups, snapshot)

    @functools.cached_property
    def _groups(self) -> list[Group]:
        flats = self._flats.values()
        return [*flats, *(flat.local for flat in flats if not flat.local.is_empty)]

    @functools.cached_property
    def _has_statistics(self) -> bool:
        return any(group.statistics_size for group in self._groups)

    def _statistics_of(self, groups: Iterable[Group]) -> torch.Tensor:
        # Skip empty groups: this runs several times per step, and most networks have no statistics.
        parts = [group.statistics() for group in groups if group.statistics_size]
        return torch.cat(parts) if parts else self._values.new_zeros(0)

    # --- the state --------------------------------------------------------------------------------

    def state(self, names: Iterable[str] | None = None) -> tuple[Vectors, Counters]:
        """Copies of the named vectors (without names: all), and the counters of their networks."""
        if names is None:
            names = self.sizes
        names = list(names)
        vectors = {name: self._read(name) for name in names}
        networks = {network_of(name) for name in names}
        counters = {name: n for name, n in self._counters().items() if self._network_of_counter(name) in networks}
        return vectors, counters

    def load(self, vectors: Mapping[str, np.ndarray], counters: Counters) -> None:
        """Load the given vectors and counters only. A step count is loaded only with its optimiser state.

        Raises:
            ValueError: a vector or a counter is unknown, or a vector has the wrong size.
        """
        for name, values in vectors.items():
            if values.size != self.sizes.get(name):
                raise ValueError(f"expected {name} of {self.sizes.get(name, 0)} values, got {values.size}")
        if unknown := counters.keys() - self._counters().keys():
            raise ValueError(f"there is no counter {min(unknown)}")
        for name, values in vectors.items():
            self._write(name, torch.from_numpy(values))
        if any(name.endswith(f".{BUFFERS}") for name in vectors):
            self._refit_singular_vectors()
        self._ema_steps = int(counters.get(EMA_STEPS, self._ema_steps))
        for name, buffer in self._counter_buffers():
            if name in counters:
                buffer.fill_(int(counters[name]))
        for name in self._trained:
            if name in counters and f"{name}.{MOMENTS[0]}" in vectors:
                self._optimisers[name].steps = int(counters[name])

    def _read(self, name: str) -> np.ndarray:
        """A copy of a vector."""
        return self.view(name) if name.endswith(f".{BUFFERS}") else self.view(name).copy()

    def view(self, name: str) -> np.ndarray:
        """A vector of `sizes`, read-only; on the CPU usually not a copy."""
        network, _, part = name.partition(".")
        if part == BUFFERS:
            return to_numpy(self._flats[network].statistics())
        if part:
            return to_numpy(self._optimisers[network].read(part))
        return to_numpy(self._flats[network].dense_values.read())

    def _write(self, name: str, values: torch.Tensor) -> None:
        """The inverse of `_read`."""
        network, _, part = name.partition(".")
        if part == BUFFERS:
            self._flats[network].load_statistics(values)
        elif part:
            self._optimisers[network].write(part, values)
        else:
            self._flats[network].dense_values.write(values)

    def _counters(self) -> Counters:
        """The step counts of the EMA, the optimisers and BatchNorm."""
        counts = {EMA_STEPS: self._ema_steps} if AVERAGE in self._flats else {}
        counts |= {name: self._optimisers[name].steps for name in self._trained}
        return counts | {name: int(buffer) for name, buffer in self._counter_buffers()}

    @staticmethod
    def _network_of_counter(name: str) -> str:
        return AVERAGE if name == EMA_STEPS else network_of(name)

    def _counter_buffers(self) -> Iterator[tuple[str, torch.Tensor]]:
        for network, flat in self._flats.items():
            for name, buffer in flat.module.named_buffers():
                is_count = buffer.numel() == 1 and not buffer.is_floating_point() and not buffer.is_complex()
                if is_count and name not in flat.local_names:
                    yield f"{network}.{name}", buffer

    def all_counters(self) -> Counters:
        networks = set(map(network_of, self.sizes))
        return {name: n for name, n in self._counters().items() if self._network_of_counter(name) in networks}

    def live_tensors(self, but: Iterable[str] = ()) -> State:
        excluded = set(but)
        return {
            f"{network}.{name}": tensor.detach()
            for network, module in self.saved_modules.items()
            for name, tensor in module.state_dict().items()
            if f"{network}.{name}" not in excluded
        }

    def local_state(self) -> tuple[State, Counters]:
        """For a checkpoint: the local tensors' optimiser state and the loss scales, on the CPU; and the counters."""
        moments = {
            f"{name}.{moment}": optimiser.read(moment).cpu().clone()
            for name, optimiser in self._local_optimisers.items()
            for moment in optimiser.moments
        }
        moments |= {name: scale.cpu() for name, scale in self.passes.state().items()}
        counters = {name: optimiser.steps for name, optimiser in self._local_optimisers.items()}
        if AVERAGE in self._flats and self.is_personal:
            counters[LOCAL_EMA_STEPS] = self._local_ema_steps
        return moments, counters

    def load_local_state(self, moments: State, counters: Counters) -> None:
        """The inverse of `local_state`. Raises KeyError: a tensor or a counter is missing."""
        for name, optimiser in self._local_optimisers.items():
            optimiser.steps = int(counters[name])
            for moment in optimiser.moments:
                optimiser.write(moment, moments[f"{name}.{moment}"])
        self._local_ema_steps = int(counters.get(LOCAL_EMA_STEPS, 0))
        self.passes.load(moments)

    @property
    def _local_optimisers(self) -> dict[str, Descent]:
        return {name: optimiser for name, optimiser in self._optimisers.items() if name not in self._trained}

    def stash_state(self) -> Callable[[], None]:
        """Snapshot everything that training changes; returns a function that restores it.

        For workers that share a learner. The optimisers are not copied: each worker creates its own with
        `reset_optimisers`.
        """
        values = [group.values.data.clone() for group in self._groups]
        # In an exchange of gradients other workers take their turn between `gradients` and `apply`.
        pending = [(flat, flat.has_gradient, flat.local.gradient.clone()) for flat in self._trained.values()]
        # By name, because a custom module may replace a buffer.
        buffers = [
            (module, key, buffer.detach().clone())
            for module in self._modules_with_buffers
            for key, buffer in module._buffers.items()
            if buffer is not None
        ]
        optimisers = self._optimisers
        share = self._lr_factor
        ema_steps = (self._ema_steps, self._local_ema_steps)
        generators = self.random_state()
        scales = self.passes.state()

        def restore_state() -> None:
            for group, saved in zip(self._groups, values, strict=True):
                group.values.data.copy_(saved)
            for flat, has_gradient, gradient in pending:
                flat.has_gradient = has_gradient
                flat.local.gradient.copy_(gradient)
            for module, key, saved in buffers:
                module._buffers[key] = saved.clone()
            self._optimisers, self._lr_factor = optimisers, share
            self._ema_steps, self._local_ema_steps = ema_steps
            self.passes.load(scales)
            self.load_random_state(generators)

        return restore_state

    @functools.cached_property
    def _modules_with_buffers(self) -> list[nn.Module]:
        return [module for flat in self._flats.values() for module in flat.module.modules() if len(module._buffers)]

    def seed_worker(self, worker: int) -> None:
        """Seed the learner's own random generators for a worker; by default there are none."""

    # --- random generators ------------------------------------------------------------------------

    def random_state(self) -> State:
        """Every random generator, as uint8 tensors by name: torch's global ones, which feed dropout."""
        return dict(zip(RNG_NAMES, swap_states(generators_of(self.device)), strict=False))

    def load_random_state(self, state: State) -> None:
        """The inverse of `random_state`; a generator that the state does not have stays as it is."""
        for name, generator in zip(RNG_NAMES, generators_of(self.device), strict=False):
            if name in state:
                generator.set_state(state[name])


def _load_statistics(groups: Sequence[Group], values: np.ndarray | torch.Tensor) -> None:
    parts = torch.as_tensor(values).split([group.statistics_size for group in groups])
    for group, part in zip(groups, parts, strict=True):
        group.load_statistics(part)


def _check_memory(networks: Mapping[str, nn.Module], optimiser: Optimiser) -> None:
    """Refuse networks whose gradient and optimiser state do not fit into host memory. Raises UsageError."""
    moments = len(MOMENTS)
    if optimiser.algorithm == "sgd":
        moments = 1 if optimiser.momentum > 0 else 0
    size = sum(map(count_parameters, networks.values()))
    # The gradient has a second copy without its padding.
    has_gaps = Layout(shape for one in networks.values() for shape in layout_of(one).shapes).padded_size > size
    values = (1 + has_gaps + moments) * size
    if optimiser.algorithm == "soap":
        trained = [one for network in networks.values() for one in network.parameters() if one.requires_grad]
        # A refresh copies the covariances, which are half of the state.
        values += sum(state_size(one.shape) for one in trained) * 3 // 2
    memory.check(4 * values, f"the gradient and optimiser of {size:,} weights", "use smaller networks")


def _check_no_shared_parameters(networks: Mapping[str, nn.Module]) -> None:
    """Refuse a parameter that two networks train: each optimiser would update its own copy. Raises UsageError."""
    owners: dict[nn.Parameter, str] = {}
    for network, module in networks.items():
        for name, parameter in module.named_parameters():
            first = owners.setdefault(parameter, f"{network}.{name}")
            if parameter.requires_grad and not first.startswith(f"{network}."):
                raise UsageError(f"{first} and {network}.{name} are the same parameter; give each network its own")
