"""Writes a generator's samples: draw, check for copies, save; for a dataset also measure, and write the card."""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path

import torch

from degan.data import generated
from degan.data.base import Batch
from degan.data.data_set import reading_once
from degan.data.names import few
from degan.errors import UsageError
from degan.features.privacy import cards, run_units
from degan.metrics.copies import CopyCount
from degan.metrics.nearest import small
from degan.settings.schema.data import Data
from degan.storage.artifacts import bars, samples
from degan.storage.artifacts.animation import write_animation
from degan.storage.artifacts.samples import SampleStream
from degan.trained.synthetic import membership, usefulness, withholding
from degan.trained.synthetic.card import DatasetCard, describe_copies
from degan.trained.synthetic.drawing import StoredGenerator
from degan.trained.synthetic.inputs import read
from degan.trained.synthetic.options import COMMAND, DrawOptions
from degan.trained.synthetic.reals import RealImages
from degan.trained.synthetic.replacer import Replacer
from degan.trained.synthetic.withholding import Note
from degan.utils.option_checks import no_effect

_WRITERS = {
    "png": samples.write_grid,
    "npz": samples.write_array,
    "folder": samples.write_folder,
    "animation": write_animation,
}
# The outputs that are for display, and so have 8 bits and no labels.
_FOR_DISPLAY = {"png": "a grid", "animation": "an animation"}
# The utility classifier draws about this many samples in its whole training.
_MAX_UTILITY_SAMPLES = 20_000
_SAMPLES_FOR_BARS = 64
_UNCHECKED = "--keep-copies without --dataset or --drop-copies"


@dataclass(frozen=True)
class SampleRequest:
    """A request for generated samples.

    Attributes:
        run: the run folder or export that has the generator.
        kind: png, npz, animation, folder or dataset.
        labels: the classes to draw, round-robin.
        drop_copies: whether near-copies must be replaced; a dataset replaces them whenever it can.
        data: where the training data is; None for the run's own location.
    """

    run: Path
    path: Path
    kind: str
    seed: int
    labels: tuple[int, ...]
    drop_copies: bool = False
    data: Data | None = None


@dataclass(frozen=True)
class _Repeatable:
    """Batches that are drawn again for each iteration."""

    draw: Callable[[], Iterator[Batch]]

    def __iter__(self) -> Iterator[Batch]:
        return self.draw()


def draw(sampler: StoredGenerator, options: DrawOptions, label: int | None, balanced: bool = False) -> SampleStream:
    """Return the samples that the options ask for; with a label, of this class only. They can be read twice.

    Raises:
        UsageError: the latents do not fit the generator, or are too few for an interpolation.
    """
    steps = options.interpolate
    stream = SampleStream(
        options.draws, sampler.written_shape, (), sampler.classes, sampler.units, steps, fps=options.fps
    )
    if not options.is_chosen:
        labels = sampler.drawn if label is None else (label,)
        if steps is None:
            batches = _Repeatable(lambda: sampler.batches(options.draws, int(options.seed), labels, balanced))
            return replace(stream, batches=batches)
        paths = _Repeatable(lambda: sampler.paths(options.draws, steps, int(options.seed), labels))
        return replace(stream, count=options.draws * steps, batches=paths)

    where = options.name("seeds" if options.seeds else "latents")
    if options.latents_file:
        where = options.spelling.format("latents", options.latents_file)
    sources: tuple[str, ...] = ()
    if options.seeds:
        inputs = sampler.inputs_of_seeds(options.seeds, label)
    else:
        label_option = "--class" if options.spelling == COMMAND else "label="
        stored = read(options.latents, sampler.renderer.latent, where)
        inputs, sources = sampler.inputs_of_latents(stored, label, where, label_option), stored.files

    count = len(inputs["latents"])
    if steps is None:
        batches = _Repeatable(lambda: sampler.renderer.render(inputs))
        return replace(stream, count=count, batches=batches, seeds=options.seeds, sources=sources)
    if count < 2:
        raise UsageError(f"{where} gives one sample; {options.name('interpolate')} needs at least two")
    return replace(stream, count=count * steps, batches=_Repeatable(lambda: sampler.loop(inputs, steps)), is_loop=True)


def without_bars(sampler: StoredGenerator, stream: SampleStream, options: DrawOptions, kind: str) -> SampleStream:
    """Each file of a folder loses its own bars. Any other output has one shape. Raises UsageError."""
    where = options.name("no_bars")
    if sampler.settings.data.fit != "pad" or not stream.are_images:
        raise no_effect(where, "the run has not padded its images (data.fit)")
    if kind == "folder" and not options.is_sequence:
        return replace(stream, has_own_bars=True)

    typical = torch.cat([one.samples for one in sampler.batches(_SAMPLES_FOR_BARS, 0, sampler.drawn)])
    common = bars.in_common(typical)
    if not any(common):
        raise UsageError(f"{where}: the samples have no bars in common; write a folder, where each keeps its own shape")
    return replace(stream, common_bars=common, shape=tuple(common.removed_from(typical).shape[1:]))


@reading_once()
def write(sampler: StoredGenerator, stream: SampleStream, request: SampleRequest, note: Note) -> list[str]:
    """Write the samples of `draw`, and return the results of the checks, one line each.

    Args:
        note: called with each warning about the output.

    Raises:
        UsageError: the output or a check that was asked for is not possible; nothing is written.
        OSError: the output cannot be written.
    """
    if request.drop_copies and sampler.settings.has_epsilon:
        raise UsageError("--drop-copies chooses samples by the real images, which voids privacy.epsilon; leave it out")
    is_dataset = request.kind == "dataset"
    batches = stream.batches
    if is_dataset:
        samples.check_images(stream)
        samples.check_empty(request.path)
    if request.drop_copies and not stream.are_images:
        raise UsageError("--drop-copies compares images, and the samples are points; leave it out")

    card = DatasetCard(sampler, request.seed, stream.folders, stream.suffix)
    replacer = None
    card.guarantee = _guarantee(sampler, request, note) if is_dataset else None
    # Synthetic training data needs no protection, and is no measure of utility.
    is_inherited = card.guarantee is not None and not sampler.settings.has_epsilon
    if ((is_dataset and not is_inherited) or request.drop_copies) and (
        reals := _load_real_images(sampler, request, note)
    ):
        card.reals = reals
        card.copies = CopyCount(withholding.copy_check(reals, sampler))
        if sampler.settings.has_epsilon:
            stream = replace(stream, batches=_counting(card.copies, batches))
        else:
            replacer = Replacer(card.copies, sampler, request.labels, request.seed)
            replaced = replacer.replace_copies(batches)
            stream = replace(stream, batches=_unless_others_are_copied(replaced, sampler, card.copies, reals))

    if is_dataset:
        _write_dataset(request.path, stream, card)
    else:
        _WRITERS[request.kind](request.path, stream)
    try:
        generated.record(request.data or sampler.settings.data, _written(request, stream))
    except OSError as error:
        note(f"a run may train on the samples, as data.root cannot record them ({error.strerror}); move them out of it")

    for text in _notes(request, stream, card, replacer):
        note(text)
    values = [f"values: {stream.units}"] if stream.units and request.kind not in _FOR_DISPLAY else []
    if is_dataset:
        return [*values, *card.summary()]
    return values + ([] if card.copies is None else [f"copy check: {describe_copies(card.copies, is_filtered=True)}"])


def _counting(count: CopyCount, batches: Iterable[Batch]) -> Iterator[Batch]:
    for batch in batches:
        count.flag(batch)
        yield batch


def _unless_others_are_copied(
    batches: Iterable[Batch], sampler: StoredGenerator, count: CopyCount, reals: RealImages
) -> Iterator[Batch]:
    for batch in batches:
        if sampler.has_copies or count.is_conclusive:
            withholding.require_all_sites(reals, _UNCHECKED)
        yield batch


def _written(request: SampleRequest, stream: SampleStream) -> Iterator[Path]:
    """The new files. A folder of samples may also hold the user's own files."""
    if request.kind == "dataset":
        yield from filter(Path.is_file, request.path.rglob("*"))
        return
    if request.kind != "folder":
        yield request.path
        return
    yield from (request.path / stream.file_name(number) for number in range(stream.count))
    if stream.classes and not samples.has_user_labels(request.path):
        yield request.path / samples.LABELS_FILE


def _guarantee(sampler: StoredGenerator, request: SampleRequest, note: Note) -> cards.Guarantee | None:
    """Return the generator's privacy guarantee, or the guarantee that it inherits from its training data."""
    settings = sampler.settings
    if settings.has_epsilon:
        return cards.Guarantee.of(settings, run_units.read(request.run, settings).unit)
    return cards.inherited_guarantee(request.run, settings, request.data or settings.data, sampler.data_digest, note)


def _load_real_images(sampler: StoredGenerator, request: SampleRequest, note: Note) -> RealImages | None:
    """Load the real images; None if they are missing and not required. Raises UsageError."""
    data = request.data
    if request.drop_copies:
        data = data or sampler.settings.data
    return withholding.load_reals(sampler, data, _UNCHECKED, note)


def _notes(request: SampleRequest, stream: SampleStream, card: DatasetCard, replacer: Replacer | None) -> Iterator[str]:
    """Yield warnings about the written samples."""
    names = stream.classes or stream.folders
    if request.kind in _FOR_DISPLAY and stream.units:
        yield f"{_FOR_DISPLAY[request.kind]} has 8 bits; FILE.npz and a folder have {stream.units}"
    elif request.kind not in _FOR_DISPLAY and card.sampler.units_caveat:
        yield card.sampler.units_caveat
    if request.labels == card.sampler.drawn and len(request.labels) < len(stream.classes):
        absent = [name for label, name in enumerate(names) if label not in request.labels]
        yield f"there are no samples of {few(absent)}, on which no site has trained; add images, or train longer"
    if replacer is not None and replacer.given_up:
        yield replacer.given_up_note(names)
    if replacer is not None and card.sampler.has_copies:
        yield "the run has found copies of training images, and the check misses some; do not publish the samples"
    if card.sampler.settings.has_epsilon:
        # Chance alone brings a sample close to a real image, and no sample may be dropped for that.
        card = replace(card, copies=None, reals=None)
    if card.copies is not None and (memorised := [names[label] for label in sorted(card.copies.memorised)]):
        yield f"the generator has memorised {few(memorised)}; samples that pass the check may be poor copies"
    if card.reals is not None and card.reals.other_sites:
        yield "only this site's images were checked; the samples may contain copies of other sites' images"

    if not stream.classes or request.kind not in ("folder", "dataset"):
        return
    if request.kind == "folder" and samples.has_user_labels(request.path):
        yield (
            f"{request.path / samples.LABELS_FILE} holds other labels and is kept; "
            "choose another --out to get the labels"
        )
        return
    pairs = zip(stream.classes, stream.folders, strict=True)
    changed = [
        f"{name} as {folder}"
        for label, (name, folder) in enumerate(pairs)
        if name != folder and label in request.labels
    ]
    if changed:
        yield f"some readers would misread class names, so the labels have {few(changed)}"


def _write_dataset(path: Path, stream: SampleStream, card: DatasetCard) -> None:
    """Write the dataset, and complete `card` with its counts and measurements."""
    kept: list[Batch] = []

    def noting() -> Iterator[Batch]:
        for batch in stream.batches:
            if card.reals is not None and card.counts.total() < _MAX_UTILITY_SAMPLES:
                kept.append(Batch(small(batch.samples), batch.labels))
            card.counts.update(batch.labels.tolist())
            yield batch

    def text(dataset: Path) -> str:
        if card.reals is not None:
            written = Batch(*(torch.cat(parts) for parts in zip(*kept, strict=True)))
            card.utility = usefulness.measure(written, card.reals, len(stream.classes), card.sampler.device)
            card.membership = membership.measure(card.sampler, card.reals, card.seed)
        return card.text(dataset)

    samples.write_dataset(path, replace(stream, batches=noting()), text)
