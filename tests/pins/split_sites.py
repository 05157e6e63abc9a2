"""A site whose samples can be given to any reader, changed between starts, and observed after each start.

A sample's pixels hold its number, so a split is a list of numbers. Files are uncompressed and their times are set, so
no digest depends on a library's version or on the clock.
"""

import hashlib
import io
import json
import os
import struct
from dataclasses import dataclass, replace
from pathlib import Path

import msgspec
import numpy as np
import torch
from PIL import Image

from degan import user_code
from degan.datasets import dataset, load
from degan.errors import UsageError
from degan.settings.schema.data import Own, RunData

READERS = "folders", "list", "npz", "images", "raw"
PARTS = "train", "valid", "test"
SIZE = 4


@dataclass(frozen=True)
class Sample:
    """One file, row or item.

    Attributes:
        number: its content, below 250. A volume's slices have the following numbers.
        part: the part that the data gives it; "" for none.
        padding: bytes after a file's pixels, so that a copy has another file digest.
    """

    name: str
    number: int
    label: int
    patient: str = ""
    part: str = ""
    slices: int = 1
    padding: int = 0

    @property
    def volume(self) -> np.ndarray:
        rows = [[self.number + index] * (SIZE * SIZE - 1) + [255] for index in range(self.slices)]
        return np.array(rows, np.uint8).reshape(-1, SIZE, SIZE)


class Items(torch.utils.data.Dataset):
    """A custom dataset. `change` is "", "preprocessed" (other digests), "augmented" or "opaque" (no digests)."""

    def __init__(self, samples, change):
        self.samples, self.change = samples, change
        self.patient_id = [one.patient or one.name for one in samples]

    def __len__(self):
        return len(self.samples)

    def __getitem__(self, index):
        image = self.samples[index].volume[:1]
        if self.change in ("preprocessed", "augmented"):
            image[0, 0, 0] = 254 if self.change == "preprocessed" else 250 + int(torch.randint(5, ()))
        return torch.from_numpy(image), self.samples[index].label, *[object()] * (self.change == "opaque")


class Site:
    """The data and the run folders of one site. `starts` has what each start observed."""

    def __init__(self, reader: str, folder: Path) -> None:
        self.reader, self.folder = reader, folder
        self.samples: list[Sample] = []
        self.change = ""
        self.starts: list[dict] = []
        self._files: dict[str, bytes] = {}

    def edit(self, where, **values) -> None:
        """Change the samples at these positions."""
        for index in where:
            self.samples[index] = replace(self.samples[index], **values)

    def start(self, run="first", ancestor="", worker=0, is_site=False, **settings) -> dict:
        """Read the data as a worker does, store what a worker stores, and read it again as after a restart."""
        home = self.folder / run / f"w{worker}"
        settings = self._write() | settings | ({"split": Own()} if is_site else {})
        data = RunData(history=str(home), ancestor=ancestor and str(self.folder / ancestor), **settings)
        try:
            seen = self._read_and_store(data, home)
            self._write()
            seen["restarted"] = _numbers(load(data, SIZE, "test"))
        except UsageError as error:
            seen = {"messages": [f"{type(error).__name__}: {error}"]}
        seen["messages"] = [one.replace(str(self.folder), "") for one in seen["messages"]]
        self.starts.append(seen)
        return seen

    def as_release(self, release: str, run="first") -> None:
        """Reduce a run folder to what an earlier release stored."""
        for file in sorted((self.folder / run).glob("w*/samples.json")):
            stored = json.loads(file.read_bytes())
            stored = {key: stored[key] for key in ("digests", "classes", "channels", "scales", "entries", "removed")}
            file.write_text(json.dumps(stored | {"is_first_release": release == "first rules"}))
            if release in ("no history", "no summary"):
                file.unlink()
            if release == "no summary":
                file.with_name("data.json").unlink()
                (self.folder / run / "shards.json").write_text(json.dumps({"classes": stored["classes"]}))

    def put(self, path: str, content: bytes) -> None:
        """Write a file below the site's folder, for a layout that `samples` cannot express."""
        self._save(self.folder / path, content)

    def _read_and_store(self, data: RunData, home: Path) -> dict:
        whole = dataset(data)
        summary = whole.record(data.name)
        sources = dict(zip(PARTS, (whole.read("train"), whole.valid, whole.read("test")), strict=True))

        (home / "checkpoints/000001").mkdir(parents=True, exist_ok=True)
        (home / "checkpoints/000001/model.safetensors").touch()
        self._save(home / "data.json", summary.as_json().encode())
        if whole.history is not None:
            self._save(home / "samples.json", msgspec.json.encode(whole.history))

        details = [
            (one.labels.tolist(), None if one.groups is None else one.groups.tolist(), one.patient_keys)
            for one in sources.values()
            if one is not None
        ]
        # A raw source looks its digests up among the items of both splits.
        contents = sources["test"].sample_digests().tolist() if self.reader == "raw" else None
        left_out = [f"left out: {count} {reason} ({first})" for reason, (count, first) in summary.left_out.items()]
        return {name: _numbers(source) for name, source in sources.items()} | {
            "history": _digest(whole.history),
            "details": _digest([details, summary.digest, summary.in_folds, contents, whole.is_test_given]),
            "messages": [summary.parts, *filter(None, [whole.changes]), *left_out, *summary.warnings],
        }

    # --- the samples in each reader's form --------------------------------------------------------

    def _write(self) -> dict:
        """Give the samples to the reader, and return the settings that name them."""
        has_patients = any(one.patient for one in self.samples)
        by_part = {part: [one for one in self.samples if (one.part or "train") == part] for part in PARTS}
        by_part = {part: samples for part, samples in by_part.items() if samples}
        is_divided = set(by_part) != {"train"}

        if self.reader in ("images", "raw"):
            parts = {part: Items(samples, self.change) for part, samples in by_part.items()}
            code = {"dataset": parts if is_divided else parts["train"]}
            if self.reader == "raw":
                code |= {"model": torch.nn.Identity, "loss": torch.nn.functional.nll_loss, "collate_fn": list}
            user_code.give(code)
            return {"name": "own", "group_by": "patient_id" if has_patients else None}

        files = _archive(by_part, has_patients) if self.reader == "npz" else self._images(is_divided, has_patients)
        root = self.folder / "data"
        for path in self._files.keys() - files.keys():
            (root / path).unlink()
            while not any((root / path).parent.iterdir()) and (path := os.path.dirname(path)):
                (root / path).rmdir()
        for path, content in files.items() - self._files.items():
            self._save(root / path, content)
        self._files = files
        return {"name": "folder", "root": str(root)}

    def _images(self, is_divided: bool, has_patients: bool) -> dict[str, bytes]:
        is_listed = self.reader == "list"
        files = {}
        columns = [True, is_listed, has_patients, is_listed and is_divided]
        rows = [("file", "label", "patient_id", "split")]
        for one in self.samples:
            label = "abc"[one.label]
            folders = "" if is_listed else f"{one.part or 'train'}/" * is_divided + f"{label}/"
            path = folders + one.name + (".nii" if one.slices > 1 else ".bmp")
            files[path] = (_nifti(one.volume) if one.slices > 1 else _bitmap(one.volume[0])) + bytes(one.padding)
            rows.append((path, label, one.patient, one.part))
        lines = (",".join(cell for cell, is_used in zip(row, columns, strict=True) if is_used) for row in rows)
        return files | ({"labels.csv": "\n".join(lines).encode()} if is_listed or has_patients else {})

    def _save(self, path: Path, content: bytes) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)
        os.utime(path, (0, 10**9 + len(self.starts)))


def _archive(by_part: dict[str, list[Sample]], has_patients: bool) -> dict[str, bytes]:
    arrays = {}
    for part, samples in by_part.items():
        volumes = np.stack([one.volume for one in samples])
        arrays[f"{part}_images"] = volumes if volumes.shape[1] > 1 else volumes[:, 0]
        arrays[f"{part}_labels"] = np.array([one.label for one in samples])
        if has_patients:
            arrays[f"{part}_patient_id"] = np.array([one.patient for one in samples])
    np.savez(stream := io.BytesIO(), **arrays)
    return {"all.npz": stream.getvalue()}


def _bitmap(image: np.ndarray) -> bytes:
    Image.fromarray(image).save(stream := io.BytesIO(), "BMP")
    return stream.getvalue()


def _nifti(volume: np.ndarray) -> bytes:
    header = bytearray(352)
    struct.pack_into("<i", header, 0, 348)
    struct.pack_into("<8h", header, 40, 3, SIZE, SIZE, len(volume), 1, 1, 1, 1)
    struct.pack_into("<2h", header, 70, 2, 8)
    struct.pack_into("<9f", header, 76, *[1] * 8, 352)
    header[344:348] = b"n+1\0"
    return bytes(header) + volume.tobytes()


def _numbers(source) -> list[int]:
    if source is None or not len(source):
        return []
    indices = range(len(source))
    if not source.sample_shape:
        return [int(item[0].min()) for item in source.items(indices)]
    return source.take(indices).flatten(1).amin(1).add(1).mul(127.5).round().int().tolist()


def _digest(value) -> str:
    return hashlib.sha256(json.dumps(msgspec.to_builtins(value), sort_keys=True).encode()).hexdigest()[:8]
