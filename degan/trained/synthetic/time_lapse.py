"""Draws the same latents with each stored model of a run, oldest first."""

import math
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import torch

from degan.errors import UsageError
from degan.storage.artifacts.samples import MAX_GRID_PIXELS, Generated, SampleStream
from degan.storage.runs.model_steps import steps_in
from degan.trained.synthetic.drawing import StoredGenerator
from degan.trained.synthetic.options import DrawOptions


def over_steps(
    last: StoredGenerator, stream: SampleStream, run: Path, worker: int | None, options: DrawOptions
) -> SampleStream:
    """Return a path for each sample of `stream`, through the steps up to that of its generator `last`.

    Raises:
        UsageError: the run has no earlier model, or the samples would be too many.
    """
    where = options.name("time_lapse")
    if last.is_export:
        raise UsageError(f"{where} needs a run's snapshots, and an export holds one model; name the run's folder")
    steps = [step for step in steps_in(run, worker) if step <= last.step]
    if len(steps) < 2:
        raise UsageError(f"{where}: {run} has no model before step {last.step}; lower run.snapshot_every in a new run")
    if (most := MAX_GRID_PIXELS // (len(steps) * math.prod(last.sample_shape[1:]))) < stream.count:
        raise UsageError(f"{where}: {len(steps)} steps allow at most {most:,} samples; draw fewer")

    # Each step's mixture has its own members.
    batches = [
        {name: values for name, values in batch.inputs.items() if name in ("latents", "labels", "batch_ids")}
        for batch in stream.batches
        if isinstance(batch, Generated)
    ]
    frames = []
    for step in steps:
        renderer = StoredGenerator.load(run, worker, None, str(last.device), step).renderer
        frames.append(torch.cat([one.samples.cpu() for inputs in batches for one in renderer.render(inputs)]))
    paths = torch.stack(frames, dim=1)  # (samples, steps, *sample_shape)
    latents, labels = (torch.cat([inputs[name] for inputs in batches]) for name in ("latents", "labels"))

    def of_each_latent() -> Iterator[Generated]:
        for path, latent, label in zip(paths, latents, labels, strict=True):
            inputs = {"latents": latent.repeat(len(steps), 1), "labels": label.repeat(len(steps))}
            yield Generated(path, inputs | {"steps": torch.tensor(steps)})

    count = stream.count * len(steps)
    return replace(
        stream, count=count, batches=list(of_each_latent()), columns=len(steps), steps=steps, seeds=(), sources=()
    )
