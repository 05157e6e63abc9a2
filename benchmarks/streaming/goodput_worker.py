"""One worker of `benchmarks.streaming.goodput`: the same language model under degan, torchft or hivemind.

It runs as a script in the Python of its system, so it imports only that system. It appends a line of JSON to its record
for each event, with the time `s` on the machine's monotonic clock:

    round, news    a step has ended in this round; `news` changes when other workers' steps reach this model
    lost           the system has discarded the unsent steps; a step is fully sent after this many rounds
    hangs_s        the training hangs from now on, for so long
    digest         of the final weights
"""

import hashlib
import itertools
import json
import os
import time
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import nn

from benchmarks.streaming.quality.text import TextLearner

# As tuned by `benchmarks.streaming.quality`. The outer step is the default of `streaming_diloco`.
RATE = 0.005
OUTER = {"lr": 1.0, "momentum": 0.5, "nesterov": True}
POLL_S, START_S = 0.05, 300.0
LIGHTHOUSE_PORT = 29510
# hivemind's documentation recommends 3 to 5 s for small runs.
MATCHMAKING_S = 3.0


@dataclass(frozen=True)
class Seat:
    """What a worker is told.

    Attributes:
        addresses, steps_s: of all hosts; those after the first `planned` join later.
        parts: of the model. One is sent after each pass of `pass_s`.
        passes: of a run of degan; the other systems train until they are killed.
        has_equal_steps: whether each worker takes as many steps in a pass as the slowest.
        timeout_s: after which a silent worker is left out.
        folder: one that all workers share. It has the text in `shardN.npy`, and later the first and last moment of the
            timed training in `clock`. The training hangs once if it has a file `hangN` with the seconds.
    """

    library: str
    worker: int
    addresses: list[str]
    steps_s: list[float]
    planned: int
    weights: int
    parts: int
    pass_s: float
    passes: int
    has_equal_steps: bool
    timeout_s: float
    seed: int
    folder: str

    @property
    def pass_steps(self) -> int:
        return max(1, round(self.pass_s / (max(self.steps_s) if self.has_equal_steps else self.steps_s[self.worker])))


def write_atomically(file: Path, text: str) -> None:
    """Not `degan.utils.atomic`: the other systems' workers import nothing of degan."""
    file.with_suffix(".tmp").write_text(text)
    file.with_suffix(".tmp").rename(file)


class Trainee:
    """The model, its steps and the record.

    Each part holds a slice of the language model, a marker, and padding that is sent but not trained. So a step takes
    almost no CPU time, and sleeps for the rest of its length.
    """

    def __init__(self, seat: Seat):
        self._seat, self._folder = seat, Path(seat.folder)
        self._record = os.open(self._folder / f"record{seat.worker}", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        self._has_hung = False
        self._adam_began_s = self._adam_took_s = 0.0

        self._learner = TextLearner(np.load(self._folder / f"shard{seat.worker}.npy"), RATE, seat.seed, seat.worker)
        torch.manual_seed(0)
        self.model = nn.ModuleList()
        for trained in torch.from_numpy(self._learner.weights).tensor_split(seat.parts):
            padding = torch.randn(seat.weights // seat.parts - len(trained) - 1)
            self.model.append(nn.ParameterList([trained.clone(), torch.zeros(1), padding]))

    def optimiser(self, parameters: Any) -> torch.optim.Optimizer:
        """Adam, whose rate follows the clock that all workers share. Outside the timed training the rate is 0."""

        def set_rate(adam: torch.optim.Optimizer, *_: Any) -> None:
            self._adam_began_s = time.monotonic()
            progress = self._progress()
            adam.param_groups[0]["lr"] = self._learner.rate(progress) if 0 < progress < 1 else 0.0

        def note_time(*_: Any) -> None:
            self._adam_took_s = time.monotonic() - self._adam_began_s

        adam = torch.optim.Adam(parameters)
        adam.register_step_pre_hook(set_rate)
        adam.register_step_post_hook(note_time)
        return adam

    def _progress(self) -> float:
        if not (self._folder / "clock").exists():
            return 0.0
        begin_s, end_s = json.loads(self.read("clock"))
        return (time.monotonic() - begin_s) / (end_s - begin_s)

    def _weights(self) -> np.ndarray:
        return torch.cat([part[0].detach() for part in self.model]).numpy()

    def save_once(self) -> None:
        name = f"weights{self._seat.worker}"
        if not (self._folder / name).exists():
            self.publish(name, json.dumps(self._weights().tolist()))

    def note(self, **event: Any) -> None:
        os.write(self._record, (json.dumps({"s": time.monotonic(), **event}) + "\n").encode())

    def compute_gradient(self, round: int) -> None:
        """The record and Adam's last step shorten the sleep, so that they take none of the system's time."""
        ends_s = time.monotonic() + self._seat.steps_s[self._seat.worker] - self._adam_took_s
        self._adam_took_s = 0.0
        order = self._folder / f"hang{self._seat.worker}"
        if not self._has_hung and order.exists():
            self._has_hung, hangs_s = True, float(order.read_text())
            self.note(hangs_s=hangs_s)
            time.sleep(hangs_s)
            ends_s += hangs_s

        if self._progress() >= 1:
            self.save_once()
        self._learner.weights[:] = self._weights()
        gradients = torch.from_numpy(self._learner.gradient()).tensor_split(self._seat.parts)
        for (trained, marker, padding), gradient in zip(self.model, gradients, strict=True):
            trained.grad = gradient
            # Only the last planned worker moves the marker, so at the others it shows each mean.
            marker.grad = torch.tensor([float(self._seat.worker == self._seat.planned - 1)])
            padding.grad = None
        self.note(s=ends_s, round=round, news=self.model[0][1].item())
        time.sleep(max(0.0, ends_s - time.monotonic()))

    def publish(self, name: str, text: str = "") -> None:
        write_atomically(self._folder / name, text)

    def read(self, name: str) -> str:
        """Wait for what another worker publishes."""
        deadline = time.monotonic() + START_S
        while not (self._folder / name).exists() and time.monotonic() < deadline:
            time.sleep(POLL_S)
        return (self._folder / name).read_text()

    def meet(self, name: str) -> None:
        """Wait until the planned workers are here."""
        self.publish(f"{name}{self._seat.worker}")
        for worker in range(self._seat.planned):
            self.read(f"{name}{worker}")


def with_degan(seat: Seat, trainee: Trainee) -> None:
    import degan

    optimiser = trainee.optimiser(trainee.model.parameters())
    length: dict[str, Any] = {"rounds": seat.passes, "seconds": seat.pass_s}
    if seat.has_equal_steps:
        length = {"over": range(seat.passes * seat.pass_steps), "steps": seat.pass_steps}
    loop = degan.rounds(trainee.model, samples=1, keep=[optimiser], **length)

    index, progress = 0, 0.0
    for _ in loop:
        # After a rejoin it skips passes, and after a void round it repeats one.
        if loop.index > index + 1 or loop.progress < progress:
            trainee.note(lost=seat.parts)
        index, progress = loop.index, loop.progress
        trainee.compute_gradient(index)
        optimiser.step()
    trainee.save_once()
    values = nn.utils.parameters_to_vector(trainee.model.parameters())
    trainee.note(digest=hashlib.sha256(values.detach().numpy()).hexdigest())


def with_torchft(seat: Seat, trainee: Trainee) -> None:
    """Its Streaming DiLoCo over Gloo, with the longest delay that it allows. The first worker runs the lighthouse."""
    import torchft
    from torchft.checkpointing import HTTPTransport
    from torchft.coordination import LighthouseServer
    from torchft.local_sgd import DiLoCo

    own, lighthouse = seat.addresses[seat.worker], f"{seat.addresses[0]}:{LIGHTHOUSE_PORT}"

    class Transport(HTTPTransport):
        def address(self) -> str:
            """All namespaces have the same host name."""
            return f"http://{own}:{super().address().rpartition(':')[2]}"

    if seat.worker == 0:
        _server = LighthouseServer(bind=lighthouse, min_replicas=2, join_timeout_ms=round(1000 * seat.timeout_s))
    store = torch.distributed.TCPStore(own, 0, is_master=True, wait_for_workers=False)
    manager = torchft.Manager(
        pg=torchft.ProcessGroupGloo(timedelta(seconds=seat.timeout_s)),
        load_state_dict=trainee.model.load_state_dict,
        state_dict=trainee.model.state_dict,
        min_replica_size=2,
        use_async_quorum=False,
        quorum_timeout=timedelta(seconds=START_S),
        rank=0,
        world_size=1,
        store_addr=own,
        store_port=store.port,
        lighthouse_addr=f"http://{lighthouse}",
        replica_id=f"worker{seat.worker}",
        hostname=own,
        checkpoint_transport=Transport(timedelta(seconds=60), num_chunks=0),
        init_sync=False,
    )

    parts, steps = list(trainee.model), seat.pass_steps
    optimiser = trainee.optimiser(trainee.model.parameters())
    outer = [torch.optim.SGD(part.parameters(), **OUTER) for part in parts]
    trainee.meet("ready")
    with DiLoCo(manager, parts, optimiser, outer, steps * seat.parts, fragment_sync_delay=steps - 1):
        for step in itertools.count(1):
            round_before = manager.current_step()
            trainee.compute_gradient(round_before)
            optimiser.step()
            optimiser.zero_grad()
            if manager.current_step() > round_before + (step % steps == 0):
                trainee.note(lost=seat.parts)
            elif manager.current_step() == round_before and step % steps == 0:
                # A failed commit resets one part, which is as much as one pass of all parts.
                trainee.note(lost=1)


def with_hivemind(seat: Seat, trainee: Trainee) -> None:
    """Its Optimizer: local steps with means of the weights, or one delayed step on each epoch's mean gradient."""
    import hivemind
    from hivemind.compression import Float16Compression

    class Optimizer(hivemind.Optimizer):
        def load_state_from_peers(self, **options: Any) -> None:
            trainee.note(lost=1)
            super().load_state_from_peers(**options)

    # Imports on the same cores would delay the replies of the first worker.
    trainee.meet("imported")
    known = trainee.read("dht").split() if seat.worker else None
    dht = hivemind.DHT(known, host_maddrs=[f"/ip4/{seat.addresses[seat.worker]}/tcp/0"], start=True)
    if seat.worker == 0:
        trainee.publish("dht", "\n".join(map(str, dht.get_visible_maddrs())))
    trainee.meet("connected")

    options: dict[str, Any] = {"use_local_updates": True}
    if seat.library == "hivemind_delayed":
        # Means of the weights in each epoch would double its traffic.
        options = {"delay_optimizer_step": True, "delay_grad_averaging": True, "average_state_every": 10}
    optimiser = Optimizer(
        dht=dht,
        run_id="goodput",
        params=trainee.model.parameters(),
        optimizer=trainee.optimiser,
        batch_size_per_step=1,
        target_batch_size=round(sum(seat.pass_s / step_s for step_s in seat.steps_s[: seat.planned])),
        matchmaking_time=MATCHMAKING_S,
        averaging_timeout=MATCHMAKING_S + seat.timeout_s,
        grad_compression=Float16Compression(),
        state_averaging_compression=Float16Compression(),
        verbose=True,
        **options,
    )
    trainee.meet("ready")
    while True:
        trainee.compute_gradient(optimiser.local_epoch)
        optimiser.step()


LIBRARIES = {"degan": with_degan, "torchft": with_torchft, "hivemind": with_hivemind, "hivemind_delayed": with_hivemind}

if __name__ == "__main__":
    # The workers of a run of degan must have the same arguments.
    given = Seat(**json.loads(os.environ["GOODPUT_SEAT"]))
    LIBRARIES[given.library](given, Trainee(given))
