"""What entropy coding would save of int8 differences on the wire: bytes, CPU, and the bandwidth below which it pays.

    python -m benchmarks.partial_exchange.compression [--data DATA]

One worker trains a GAN, and encodes its weights' differences in parts, as `exchange: parameters` sends them. Each
payload is compressed by itself, as in a stream (`peers.codecs.packed` does so with zstd 1). The wire saves the time of
the bytes that are missing, and two workers pay with the time of compressing and decompressing. Below the bandwidth at
which both are equal it pays, if the processors have nothing else to do.
"""

import argparse
import os
import sys
import time
import zlib
from collections.abc import Callable
from compression import zstd

os.environ["OMP_NUM_THREADS"] = "1"

import lz4.block
import torch

import degan.settings
from benchmarks.support.table import show
from degan import assemble
from degan.assemble import build_setup
from degan.assemble_outgoing import outgoing_of
from degan.core.runtime.context import Context
from degan.training.learner.codecs import build_codec
from degan.training.optim import names
from peers.codecs.feedback import ErrorFeedback
from peers.vectors.partition import Schedule
from tests.support.experiments import MNIST_PARAMETERS

PARTS = 5
Way = tuple[Callable[[bytes], bytes], Callable[[bytes], bytes]]


def huffman(payload: bytes) -> bytes:
    """Deflate without its search for repetitions."""
    packer = zlib.compressobj(1, strategy=zlib.Z_HUFFMAN_ONLY)
    return packer.compress(payload) + packer.flush()


def payloads(data: str | None, steps: int) -> list[bytes]:
    """What a worker sends in the second half of so many steps."""
    words = ["model.name=dcgan", "model.width=16", "mode.name=local", f"run.steps={steps}"]
    settings = degan.settings.load(
        MNIST_PARAMETERS if data else "demo", [*words, *([f"data.root={data}"] if data else [])]
    )
    setup = build_setup(settings, 0)
    learner = setup.learner
    mode = assemble.build(
        Context(settings, 0, learner, setup.facts, setup.peer_info, lambda line: None, outgoing_of(settings))
    )
    mode.begin([], {}, None)
    sent = names.concatenate(learner.state()[0])
    schedule, codec, found = Schedule(sent.size, PARTS), build_codec("int8"), list[bytes]()
    feedback = ErrorFeedback(sent.size)
    feedback.reserve(codec.is_exact)
    for step in range(1, steps + 1):
        mode.step(step, setup.shard.next_batch, False)
        now, part = names.concatenate(learner.state()[0]), schedule.slice(step)
        here = slice(part.start, part.stop)
        difference = now[here] - sent[here]
        sent[here] = now[here]
        for piece in codec.pieces(part):
            payload = bytes(
                feedback.encode(codec, piece, difference[piece.start - part.start : piece.stop - part.start])
            )
            if step > steps // 2:
                found.append(payload)
    return found


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--data", help="a folder with MNIST; without it the demo's digits")
    parser.add_argument("--steps", type=int, default=400)
    options = parser.parse_args()
    torch.set_num_threads(1)
    said = payloads(options.data, options.steps)
    size = sum(map(len, said))
    ways: dict[str, Way] = {
        "zstd 1": (lambda payload: zstd.compress(payload, 1), zstd.decompress),
        "zstd -5": (lambda payload: zstd.compress(payload, -5), zstd.decompress),
        "lz4": (lz4.block.compress, lz4.block.decompress),
        "Huffman": (huffman, zlib.decompress),
    }
    rows: list[dict[str, object]] = []
    for name, (pack, unpack) in ways.items():
        times = [time.process_time()]
        packed = [pack(payload) for payload in said]
        times.append(time.process_time())
        assert [unpack(one) for one in packed] == said
        times.append(time.process_time())
        saved, spent_s = size - sum(map(len, packed)), times[2] - times[0]
        row = {"by": name, "bytes of int8": 1 - saved / size, "pack, MB/s": size / 1e6 / (times[1] - times[0])}
        row["unpack, MB/s"] = size / 1e6 / (times[2] - times[1])
        rows.append({**row, "pays below, Mbit/s": max(0.0, 8 * saved / 1e6 / spent_s)})
    show(f"{len(said):,} payloads of int8 differences, {size / 1e6:.1f} MB", rows)
    return 0


if __name__ == "__main__":
    sys.exit(main())
