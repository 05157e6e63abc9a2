"""Keeps training images out of a draw, if the run or the draw shows that the generator copies.

The check flags one new image in a hundred. So the draw is first checked as a whole, and stays as it is unless its
flagged samples are a finding. It is then drawn again, without them:

| draw | a flagged sample |
| --- | --- |
| random samples | is replaced |
| chosen seeds or latents | is left out |
| an interpolation or a time-lapse | refuses the draw |
"""

import itertools
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace

import torch

from degan.data.base import Batch
from degan.data.names import few
from degan.errors import UsageError
from degan.metrics.copies import CopyCheck, CopyCount
from degan.settings.schema.data import SITE_DATASETS, Data
from degan.storage.artifacts.samples import Generated, SampleStream
from degan.trained.synthetic.drawing import StoredGenerator
from degan.trained.synthetic.options import COMMAND, DrawOptions
from degan.trained.synthetic.reals import RealImages
from degan.trained.synthetic.replacer import Replacer

Note = Callable[[str], None]

_FOUND = "the generator copies training images"
_BATCH_SIZE = 256


def without_copies(
    sampler: StoredGenerator,
    stream: SampleStream,
    options: DrawOptions,
    label: int | None,
    data: Data | None,
    note: Note,
) -> SampleStream:
    """Return the samples that may be written.

    Args:
        stream: the result of `degan.trained.synthetic.output.draw` for these options and this label.
        data: where the training data is; None for the run's own location.

    Raises:
        UsageError: the generator copies, and its copies cannot be removed.
    """
    settings = sampler.settings
    is_private = settings.data.name in SITE_DATASETS
    # A choice of samples by the real images would void an epsilon.
    if settings.has_epsilon or not stream.are_images or not (is_private or sampler.has_copies):
        return stream

    way_out = "--keep-copies" if options.spelling == COMMAND else "keep_copies=True"
    reals = load_reals(sampler, data, way_out, note)
    if reals is None:
        return stream

    # The weights of a warm start may have learnt images that this run holds out.
    check = copy_check(reals.as_all_trained(), sampler)
    is_replaceable = not options.is_chosen and not options.is_sequence
    is_copy: list[bool] = []
    if not (sampler.has_copies and is_replaceable):
        count = CopyCount(check)
        is_copy = [flag for batch in _large_batches(stream.batches) for flag in count.flag(batch).tolist()]
        # The frames of an interpolation repeat a false alarm.
        is_found = count.is_conclusive if options.is_sequence else count.is_finding
        if not (is_found or sampler.has_copies):
            return stream

    require_all_sites(reals, way_out)
    if is_replaceable:
        labels = sampler.drawn if label is None else (label,)
        replacer = Replacer(CopyCount(check), sampler, labels, int(options.seed))
        stream = replace(stream, batches=_replaced(stream, replacer, note))
        note(f"{_FOUND}, so near-copies are replaced; the check misses some, so do not publish the samples")
        return stream

    if not any(is_copy):
        note(f"{_FOUND}; none is among these samples, but the check misses some, so do not publish them")
        return stream
    if options.is_sequence or all(is_copy):
        raise UsageError(
            f"{sum(is_copy):,} of {len(is_copy):,} samples are near-copies of training images, so nothing is written; "
            f"draw others, use an earlier step, or pass {way_out} and protect the samples like the data"
        )

    names = [str(name) for name in itertools.compress(stream.seeds or itertools.count(), is_copy)]
    left_out = f"{'seeds' if stream.seeds else 'rows'} {few(names)}"
    note(f"{_FOUND}, so the {left_out} are left out; the check misses some, so do not publish the samples")
    is_kept = [not flag for flag in is_copy]
    seeds = tuple(itertools.compress(stream.seeds, is_kept))
    stream = replace(stream, seeds=seeds, sources=tuple(itertools.compress(stream.sources, is_kept)))
    return replace(stream, count=sum(is_kept), batches=_selected(stream.batches, is_kept))


def load_reals(sampler: StoredGenerator, data: Data | None, way_out: str, note: Note) -> RealImages | None:
    """Load the training images; None if they are not here.

    Args:
        way_out: how the user asks for unchecked samples.

    Raises:
        UsageError: they are not here, although `data` locates them or the run has found copies.
    """
    if sampler.is_export:
        problem = "an export has no training data; name the run's folder"
    else:
        try:
            return RealImages.load(sampler, data or sampler.settings.data)
        except UsageError as error:
            fix = "--code FILE" if sampler.settings.data.name == "own" else "--set data.root=DIR"
            problem = f"the checks need the training data ({fix}): {error}"

    if sampler.has_copies and not sampler.settings.has_epsilon:
        raise UsageError(f"{_FOUND}, which only {way_out} writes unchecked; {problem}")
    if data is not None:
        raise UsageError(problem)
    note(f"the samples are not checked for copies, because {problem}")
    return None


def require_all_sites(reals: RealImages, way_out: str) -> None:
    """For a generator that copies: raise UsageError if it has also learnt from images that are not here."""
    if reals.other_sites:
        raise UsageError(
            f"{_FOUND}, and those of the other sites cannot be checked here; use an earlier step, or pass {way_out} "
            "and protect the samples like the data"
        )


def copy_check(reals: RealImages, sampler: StoredGenerator) -> CopyCheck:
    patients = None if reals.patients is None else reals.patients[0]
    return CopyCheck(reals.training, patients, sampler.device)


def _large_batches(batches: Iterable[Batch]) -> Iterator[Batch]:
    """Join the single samples of seeds and loops, because a search has a high fixed cost."""
    rows = (row for batch in batches for row in zip(*batch, strict=True))
    for some in itertools.batched(rows, _BATCH_SIZE, strict=False):
        yield Batch(*map(torch.stack, zip(*some, strict=True)))


def _replaced(stream: SampleStream, replacer: Replacer, note: Note) -> Iterator[Batch]:
    yield from replacer.replace_copies(stream.batches)
    if replacer.given_up:
        note(replacer.given_up_note(stream.classes))


def _selected(batches: Iterable[Batch], is_kept: Sequence[bool]) -> Iterator[Batch]:
    flags = iter(is_kept)
    for batch in batches:
        assert isinstance(batch, Generated), "the batches are the sampler's"
        rows = [row for row in range(len(batch.labels)) if next(flags)]
        if rows:
            yield Generated(batch.samples[rows], {name: values[rows] for name, values in batch.inputs.items()})
