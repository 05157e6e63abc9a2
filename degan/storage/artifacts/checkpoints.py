"""Checkpoints: one folder for each step, written atomically and read without executing anything.

    checkpoints/000500/model.safetensors      generator.*, discriminator.*, ema.*; the class names as metadata
                       optimiser.safetensors  optimiser state, RNG states, the mode's arrays
                       manifest.json          step, counters, data position, cursors, sha256 of the files
    frozen-DIGEST.safetensors                 frozen parameters, which checkpoints omit; saved once, if at all

A checkpoint is synced to disk before it is renamed. A folder whose files do not match the checksums of its manifest is
skipped and logged.

    the training thread:  write the tensors
    behind it:            hash -> manifest -> sync -> rename -> prune       (the commit; one at a time)
"""

import contextlib
import functools
import hashlib
import json
import math
import os
import re
import shutil
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent import futures
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError
from safetensors.torch import load_file

from degan.data.dataset_summary import DatasetSummary
from degan.data.history import History
from degan.errors import DamagedError, UsageError
from degan.migrations import random_states, studies
from degan.migrations.checkpoints import FORMATS, current_tensors, upgraded
from degan.migrations.settings import FORMAT_KEY, SETTINGS_FORMAT
from degan.settings.extending import FLIP
from degan.settings.forks import may_fork_change
from degan.settings.loading import ONLY_WHEN_SET
from degan.storage.artifacts.tensor_file import file_size, write_tensors
from degan.storage.runs import choice, class_gain, ranking
from degan.storage.runs.disk import Disk, in_blocks
from degan.storage.runs.folder import INTERIM_KEY, REGROUPED
from degan.storage.runs.lines import read_object
from degan.storage.runs.named_classes import CLASS_NAMES, as_metadata
from degan.storage.runs.provenance import MODEL_ONLY_KEY, undigested
from degan.storage.runs.ranking import Rank
from degan.training.learner.frozen import digest_of, frozen_parameters
from degan.training.optim.names import CLASSIFIER
from degan.utils.advancing import advance, reported_to
from degan.utils.atomic import atomic_folder, restore_backups, write_atomically
from degan.utils.console import format_os_error
from degan.utils.content_digests import is_quick_to_hash, sha256_of_file

FORMAT = 2
MODEL, OPTIMISER, MANIFEST = "model.safetensors", "optimiser.safetensors", "manifest.json"
FROZEN_DIGEST_KEY, FROZEN_FILE = "frozen_digest", "frozen-{}.safetensors"
# Marks a checkpoint that is kept only as the best one.
ONLY_BEST_MARKER = "only-best"
# The key of the number of workers in the agreed settings.
WORKER_COUNT_KEY = "peers (how many)"
STUDY = "security.study"
# A smaller checkpoint takes milliseconds, and is committed at once.
BACKGROUND_BYTES = 2**23
# A sync shows no progress, so it counts as advancing for as long as it would take at this speed.
SLOWEST_SYNC_BYTES_PER_S = 2**20
# What the checksums and the other fields add to a manifest.
CHECKSUM_BYTES = 400
# The topic of `Disk.report`.
TOPIC = "checkpoint"


@dataclass
class Checkpoint:
    """The content of one checkpoint.

    Attributes:
        step: the last step before the checkpoint.
        model, optimiser: tensors by name. Before `save` they may be the learner's own, on any device.
        values: small state, as plain JSON values.
        agreed: the settings of its experiment (`degan.settings.agreed`).
        frozen: the parameters that `model` omits, if they are to be saved separately; `values` has their digest.
        home: the worker's folder; set only if the checkpoint was read from disk.
        unrecorded: the settings that `agreed` does not cover, so that a resume accepts any value.
        is_regrouped: whether workers have left the run or changed their numbers since.
    """

    step: int
    model: dict[str, torch.Tensor]
    optimiser: dict[str, torch.Tensor]
    values: dict[str, Any]
    agreed: dict[str, Any]
    frozen: dict[str, torch.Tensor] = field(default_factory=dict)
    home: Path | None = None
    unrecorded: Sequence[str] = ()
    is_regrouped: bool = False

    @property
    def size_bytes(self) -> int:
        return sum(one.numel() * one.element_size() for one in (*self.model.values(), *self.optimiser.values()))

    def with_frozen(self, network: torch.nn.Module) -> dict[str, torch.Tensor]:
        """Return `model` plus the frozen parameters that it omits, taken from `network` or else from disk.

        Raises:
            ValueError: neither source matches the frozen parameters used in training.
        """
        digest = self.values.get(FROZEN_DIGEST_KEY)
        if not digest:
            return self.model
        tensors = {
            name: one for name, one in frozen_parameters(network).items() if f"{CLASSIFIER}.{name}" not in self.model
        }
        actual_digest = digest_of(tensors)
        if actual_digest != digest and self.home is not None:
            with contextlib.suppress(OSError, SafetensorError):
                tensors = load_file(self.home / FROZEN_FILE.format(digest))
                actual_digest = digest_of(tensors)
        if actual_digest != digest:
            raise ValueError(
                f"it was trained on other frozen parameters (digest {digest}) than your model has now; give the model "
                "the same pretrained weights, and freeze the same layers"
            )
        return self.model | {f"{CLASSIFIER}.{name}": one for name, one in tensors.items()}


class Checkpoints:
    """One worker's checkpoints. Not thread-safe. A method that reads them first waits for the commit in progress.

    Args:
        folder: usually RUN/wN/checkpoints.
        keep: how many of the newest checkpoints to keep.
        keeps_best: whether to keep the best checkpoint as well, and `degan.storage.runs.choice.candidates`.
        written: called with each file's path after it is written; may raise OSError, as a full disk does.
        hides_best: whether `intact_steps` omits a checkpoint that is kept only because it is the best. The other
            workers see these steps, and which one is the best depends on this worker's data.
        unit: `Experiment.unit`, for messages.
        least_kept_behind: how many a commit behind the training keeps, because a peer's may not be done yet.
        disk: makes room for a checkpoint; by default one for the parent of `folder`.
    """

    def __init__(
        self,
        folder: Path,
        keep: int,
        log: Callable[[str], None] = lambda line: None,
        keeps_best: bool = True,
        written: Callable[[Path], None] = lambda path: None,
        hides_best: bool = False,
        unit: str = "step",
        least_kept_behind: int = 0,
        disk: Disk | None = None,
    ):
        self.folder = folder
        self.disk = disk or Disk(folder.parent, log)
        self._keep = keep
        self._log = log
        self._keeps_best = keeps_best
        self._on_written = written
        self._hides_best = hides_best
        self._unit = unit
        self._least_kept_behind = least_kept_behind
        self._commit: futures.Future[None] | None = None
        self._advances_until_s = 0.0
        # The step of the latest checkpoint that this object has made durable; 0 for none.
        self.committed = 0

    def path(self, step: int) -> Path:
        return self.folder / f"{step:06d}"

    def save(self, checkpoint: Checkpoint, may_prune: bool = True, waits: bool = True, is_result: bool = False) -> Path:
        """Write a checkpoint; returns its folder. An old checkpoint of the same step is replaced.

        Args:
            may_prune: whether to delete checkpoints beyond the newest `keep`, and older ones on a full disk.
            waits: whether it must be on disk at the return. If not, a commit that fails is only reported.
            is_result: whether it is the best one, or ends the training. It then displaces any other on a full disk.

        Raises:
            UsageError: the checkpoint cannot be written (a full disk).
        """
        self.wait()
        # A process that was killed during a save leaves a temporary folder behind.
        for leftover in self.folder.glob(".[0-9]*.[0-9]*"):
            shutil.rmtree(leftover, ignore_errors=True)

        displaces = Rank.OLDER if may_prune else Rank.GRID
        if is_result:
            displaces = Rank.KEPT
        size_bytes = self.disk.checkpoint_bytes = _bytes_on_disk(checkpoint)
        if checkpoint.frozen and not self._frozen_path(checkpoint).exists():
            size_bytes += file_size(checkpoint.frozen)
        is_newest = self.folder.name == ranking.CHECKPOINTS and checkpoint.step >= max(
            ranking.checkpoints_in(self.folder), default=0
        )
        write = functools.partial(self._save, checkpoint, may_prune, waits)
        with self._explaining(checkpoint.step):
            self.disk.write(displaces, size_bytes, write, True, checkpoint.values if is_newest else None)
        return self.path(checkpoint.step)

    def _save(self, checkpoint: Checkpoint, may_prune: bool, waits: bool) -> None:
        step, size_bytes = checkpoint.step, checkpoint.size_bytes
        is_large = size_bytes >= BACKGROUND_BYTES
        keep = max(self._keep, self._least_kept_behind) if is_large and not waits else self._keep
        with contextlib.ExitStack() as stack:
            self._save_frozen(checkpoint)
            folder = stack.enter_context(atomic_folder(self.path(step), may_replace=True, is_durable=True))
            manifest = self._write(checkpoint, folder)
            renaming = stack.pop_all()

        def note_progress() -> None:
            self._advances_until_s = time.monotonic() + size_bytes / SLOWEST_SYNC_BYTES_PER_S

        def commit() -> None:
            with renaming, reported_to(note_progress):
                digests = {name: sha256_of_file(folder / name) for name in (MODEL, OPTIMISER)}
                write_manifest(folder, manifest | {"files": digests})
                self._on_written(folder / MANIFEST)
            self.committed = step
            self.disk.note_success(TOPIC)
            if may_prune:
                self._prune(keep)

        def commit_or_report() -> None:
            with self.reporting(), self._explaining(step):
                commit()

        if not is_large:
            commit()
            return
        # The interpreter waits for this thread before it exits.
        pool = futures.ThreadPoolExecutor(1, "degan-checkpoint")
        self._commit = pool.submit(commit if waits else commit_or_report)
        pool.shutdown(wait=False)
        if waits:
            self.wait()
            self._commit.result()

    @contextlib.contextmanager
    def reporting(self) -> Iterator[None]:
        """A context for a save that the training can do without: a failure shows in the launcher."""
        try:
            yield
        except UsageError as error:
            self.disk.report(TOPIC, f"{error}; continuing without it")

    @property
    def is_committing(self) -> bool:
        """Any thread may ask."""
        return self._commit is not None and not self._commit.done()

    def wait(self) -> None:
        """Wait for the commit in progress. Its progress counts as this thread's."""
        while self._commit is not None and not self._commit.done():
            futures.wait([self._commit], 0.5)
            if time.monotonic() < self._advances_until_s:
                advance()

    @contextlib.contextmanager
    def _explaining(self, step: int) -> Iterator[None]:
        try:
            yield
        except (OSError, SafetensorError) as error:
            reason = getattr(error, "strerror", None) or " ".join(str(error).split())
            where = f"of {self._unit} {step} in {self.folder}"
            raise UsageError(
                f"cannot save the checkpoint {where}: {reason}; free space or repair the folder, and resume"
            ) from None

    def _frozen_path(self, checkpoint: Checkpoint) -> Path:
        return self.folder.parent / FROZEN_FILE.format(checkpoint.values.get(FROZEN_DIGEST_KEY))

    def _save_frozen(self, checkpoint: Checkpoint) -> None:
        path = self._frozen_path(checkpoint)
        if checkpoint.frozen and not path.exists():
            path.parent.mkdir(parents=True, exist_ok=True)
            write_atomically(path, lambda file: write_tensors(file, checkpoint.frozen))

    def _write(self, checkpoint: Checkpoint, folder: Path) -> dict[str, Any]:
        """Write the tensors; returns the manifest without its digests, as a copy that the training cannot change."""
        for name, tensors, metadata in (
            (MODEL, checkpoint.model, _metadata(checkpoint)),
            (OPTIMISER, checkpoint.optimiser, None),
        ):
            write_tensors(folder / name, tensors, metadata)
            self._on_written(folder / name)
        return {
            "format": FORMAT,
            "step": checkpoint.step,
            "files": {},
            "agreed": checkpoint.agreed,
            "has_rates": True,
            FORMAT_KEY: SETTINGS_FORMAT,
            "values": json.loads(json.dumps(checkpoint.values)),
        }

    def _prune(self, keep: int) -> None:
        """An interim checkpoint displaces no other, and goes with the next one."""
        steps = self._listed()
        best = ranking.best_saved(self.folder.parent, self._all_values()) if self._keeps_best else []
        interim = [step for step in steps if self.is_interim(step)]
        older = [step for step in steps if step not in interim][:-keep]
        kept = [*best, steps[-1], *(choice.candidates(self._unverified_values(steps[-1])) if self._keeps_best else ())]
        self._remove([step for step in (*older, *interim) if step not in kept])
        for step in older:
            if self._hides_best and step in kept:
                with contextlib.suppress(OSError):
                    (self.path(step) / ONLY_BEST_MARKER).touch()

    def is_interim(self, step: int) -> bool:
        return INTERIM_KEY in self._unverified_values(step)

    def _unverified_values(self, step: int) -> dict[str, Any]:
        values = read_object(self.path(step) / MANIFEST).get("values")
        return values if isinstance(values, dict) else {}

    def _remove(self, steps: list[int]) -> None:
        for step in steps:
            shutil.rmtree(self.path(step), ignore_errors=True)

    def forget_after(self, step: int) -> None:
        """Remove the checkpoints after `step`: the worker trains these steps again, perhaps with another result."""
        self._remove([later for later in self.steps() if later > step])

    def steps(self) -> list[int]:
        """Steps of all checkpoints, damaged ones included; oldest first.

        Raises:
            UsageError: the folder may not be read.
        """
        self.wait()
        return self._listed()

    def _listed(self) -> list[int]:
        try:
            names = os.listdir(self.folder)
        except FileNotFoundError, NotADirectoryError:
            return []
        except OSError as error:
            raise _unreadable_error(error) from None
        return sorted(int(name) for name in names if re.fullmatch(r"\d{6,}", name))

    def intact_steps(self) -> list[int]:
        """Steps of the intact checkpoints, whose checksums match their manifest. Raises as `steps`.

        Large files are read only in the newest intact one; `load` verifies the others. Only the worker that writes
        them may call this.
        """
        restore_backups(self.folder)
        intact: list[int] = []
        for step in reversed(self.steps()):
            if self._is_intact(step, skips_large=bool(intact)):
                intact.insert(0, step)
        return [step for step in intact if not (self.path(step) / ONLY_BEST_MARKER).exists()] or intact

    def _is_intact(self, step: int, skips_large: bool) -> bool:
        try:
            read_manifest(self.path(step), skips_large)
            return True
        except DamagedError as error:
            self._log(f"skipping a damaged checkpoint: {error}")
            return False

    def best_step(self) -> int | None:
        """The step of the best checkpoint; None if there is none.

        This is the round chosen on validation data or, without validation data, the one with the lowest `score`.

        Raises:
            UsageError: a file may not be read.
        """
        steps = self.steps()
        best = ranking.best_round(self._all_values())
        return best if best in steps else None

    def stand_in_step(self) -> int | None:
        """The best checkpoint of a worker that has evaluated the best round, but could not save it; else None."""
        saved, record = self._all_values(), choice.read(self.folder.parent)
        if record is None or record.choice.best in saved or record.choice.best not in record.curve:
            return None
        return next(iter(ranking.best_saved(self.folder.parent, saved)), None)

    def best_loss(self) -> float:
        """The result by which `best_step` was chosen; lower is better, and infinite without one. Raises as it does."""
        if (step := self.best_step()) is None:
            return math.inf
        values = self._unverified_values(step)
        chosen = choice.from_checkpoint(values)
        return float(values.get("score", math.inf)) if chosen.best is None else chosen.loss

    def _all_values(self) -> ranking.Values:
        try:
            return ranking.values_in(self.folder)
        except PermissionError as error:
            raise _unreadable_error(error) from None

    def values(self, step: int) -> dict[str, Any]:
        """The values of the checkpoint of a step, without its tensors. Raises as `read_manifest`."""
        self.wait()
        return dict(read_manifest(self.path(step))["values"])

    def load(self, step: int) -> Checkpoint:
        """Read the checkpoint of a step. Raises as `read`."""
        self.wait()
        return read(self.path(step))


def _metadata(checkpoint: Checkpoint) -> dict[str, str]:
    """The weights file may be shared without the manifest, so it has what a warm start needs."""
    return as_metadata(checkpoint.values.get(CLASS_NAMES, ())) | class_gain.as_metadata(checkpoint.agreed)


def _bytes_on_disk(checkpoint: Checkpoint) -> int:
    manifest = json.dumps({"agreed": checkpoint.agreed, "values": checkpoint.values}, indent=1)
    tensors = file_size(checkpoint.model, _metadata(checkpoint)), file_size(checkpoint.optimiser)
    return sum(map(in_blocks, (*tensors, len(manifest) + CHECKSUM_BYTES)))


def write_manifest(folder: Path, manifest: dict[str, Any]) -> None:
    """Write a manifest with its checksum. Raises OSError."""
    text = json.dumps(manifest | {"sum": _manifest_checksum(manifest)}, indent=1)
    (folder / MANIFEST).write_text(text, encoding="utf-8")


def read_manifest(folder: Path, skips_large: bool = False) -> dict[str, Any]:
    """Read a checkpoint's manifest, and verify the checksums of the manifest and of the files.

    Args:
        skips_large: whether to trust a large file that this process has not read yet.

    Raises:
        DamagedError: no checkpoint, or a damaged one.
        UsageError: a file may not be read.
    """
    try:
        manifest = json.loads((folder / MANIFEST).read_text(encoding="utf-8"))
        if manifest["format"] not in FORMATS:
            raise DamagedError(f"{folder}: checkpoint format {manifest['format']}, this degan reads up to {FORMAT}")
        if manifest["sum"] != _manifest_checksum(manifest):
            raise DamagedError(f"{folder / MANIFEST} is damaged: its checksum does not match")
        for name in (MODEL, OPTIMISER):
            is_checked = not skips_large or is_quick_to_hash(folder / name)
            if is_checked and sha256_of_file(folder / name) != manifest["files"][name]:
                raise DamagedError(f"{folder / name} is damaged: its sha256 does not match the manifest")
        return upgraded(manifest, folder)
    except PermissionError as error:
        raise _unreadable_error(error) from None
    except (OSError, ValueError, KeyError, TypeError, RecursionError) as error:
        raise DamagedError(f"{folder} is not a complete checkpoint ({type(error).__name__}: {error})") from None


def read(folder: Path) -> Checkpoint:
    """Read a checkpoint folder. Raises as `read_manifest`."""
    manifest = read_manifest(folder)
    try:
        model, optimiser = load_file(folder / MODEL), load_file(folder / OPTIMISER)
    except (OSError, SafetensorError) as error:
        raise DamagedError(f"{folder} is not a complete checkpoint ({error})") from None
    return Checkpoint(
        int(manifest["step"]),
        model,
        random_states.upgraded(current_tensors(manifest, optimiser), manifest["agreed"]),
        manifest["values"],
        manifest["agreed"],
        home=folder.parent.parent,
        unrecorded=manifest.get("unrecorded", ()),
        is_regrouped=(folder / REGROUPED).exists(),
    )


def check_same_experiment(checkpoint: Checkpoint, agreed: dict[str, Any], where: str) -> None:
    """Refuse a checkpoint of another experiment. Only the worker count, flips and settings of no effect may differ.

    A setting that did not exist when the checkpoint was written must be disabled.

    Raises:
        UsageError: names the key that differs.
    """
    if MODEL_ONLY_KEY in checkpoint.values:
        raise UsageError(
            f"{where} has only the joint model, because the rest stays on its host; resume the run on its hosts, or "
            "first fetch all of it with degan collect --real-images"
        )
    study = agreed.get(STUDY)
    if studies.study_of_run(checkpoint.agreed.get(STUDY), study) != study:
        raise UsageError(
            f"{where} belongs to another experiment: {STUDY} is {checkpoint.agreed.get(STUDY)!r} there and "
            f"{study!r} here; it belongs to another study, so choose another --out"
        )

    ignored: tuple[str, ...] = ("run.", "bus.", "mode.standby", WORKER_COUNT_KEY, STUDY, FLIP)
    # Starting a private run again under its new name would spend the budget twice.
    ignored += ("name",) if agreed.get("privacy.epsilon") else ()
    current = {key: value for key, value in json.loads(json.dumps(agreed)).items() if not key.startswith(ignored)}
    stored = {key: value for key, value in checkpoint.agreed.items() if not key.startswith(ignored)}
    stored |= {key: current[key] for key in checkpoint.unrecorded if key in current}
    only_when_set = ONLY_WHEN_SET.keys() | undigested(current).keys()
    for key in sorted(current.keys() | stored.keys()):
        if current.get(key) != stored.get(key) and (key in stored or current[key] or key in only_when_set):
            other = "change it with degan fork" if may_fork_change(key) else "choose another --out"
            raise UsageError(
                f"{where} belongs to another experiment: {key} is {stored.get(key)!r} there and "
                f"{current.get(key)!r} here; restore that setting, or {other}"
            )


def data_identity(found: DatasetSummary) -> dict[str, Any]:
    """The checkpoint values that identify the training data."""
    return {"data_digest": found.digest, "data_summary": found.summary()}


def check_same_data(
    step: int,
    values: dict[str, Any],
    found: DatasetSummary,
    log: Callable[[str], None],
    history: History | None = None,
    changes: str = "",
    unit: str = "step",
) -> None:
    """Refuse a checkpoint of other data: one curve would mix two datasets. Data that has only grown is accepted.

    Args:
        log: called if the checkpoint does not identify its data, or if the data has grown.
        history, changes: as in `degan.data.data_set.DataSet`.
        unit: `Experiment.unit`, for messages.

    Raises:
        UsageError: the data differs; the message describes both datasets.
    """
    digest = values.get("data_digest")
    if digest is None:
        log(f"the checkpoint of {unit} {step} does not name its data; assuming that the data is unchanged")
    elif digest != found.digest and history is not None and digest in history.digests:
        what = changes or "see the log of the last start"
        log(f"the data has changed since the checkpoint of {unit} {step}: {what}; earlier test images stay test images")
    elif digest != found.digest:
        raise UsageError(
            f"the checkpoint of {unit} {step} was trained on other data: "
            f"{values.get('data_summary')} (digest {digest}), and here is {found.summary()} "
            f"(digest {found.digest}){f', with {changes}' if changes else ''}; restore that data, or start a new "
            "run from these weights with init_from: RUN"
        )


def _unreadable_error(error: OSError) -> UsageError:
    return UsageError(f"cannot read the checkpoint: {format_os_error(error)}; let this user read its files")


def _manifest_checksum(manifest: dict[str, Any]) -> str:
    text = json.dumps({key: value for key, value in manifest.items() if key != "sum"})
    return hashlib.sha256(text.encode()).hexdigest()
