"""What may leave a site of the files in its run folder. A file that `ALLOWED` does not list stays.

| file | leaves without |
| --- | --- |
| logs, events, `data.json`, the reason for a missing verdict | names; see `degan.outgoing.vocabulary` |
| `samples.json` | its samples: only the values by which the run reads its data remain |
| checkpoints, snapshots and other tensors | the tensors of `keep_local`, and the state that may reveal them |

The site keeps the originals. A checkpoint without local tensors is complete in itself, and has `SHARED_ONLY_KEY`.
With an epsilon or a secure sum, `degan.outgoing.protected_files` withholds more.
"""

import contextlib
import functools
import hashlib
import json
import mmap
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

from degan.errors import UsageError
from degan.migrations import histories
from degan.outgoing import protected_files
from degan.outgoing.vocabulary import MASK, Vocabulary
from degan.settings import parse
from degan.storage.runs.folder import DATA, SHARDS, STATS, VERDICT
from degan.storage.runs.lines import read_object
from degan.utils.logs import EVENTS, LOG

# In a worker's folder: the names of its `keep_local` tensors in a checkpoint.
LOCAL_TENSORS = "keep_local.json"
# In a checkpoint's values: it has no local tensors, so a worker keeps those that it has built.
SHARED_ONLY_KEY = "is_shared_only"
HISTORY, MANIFEST = "samples.json", "manifest.json"

RUN_FILES = "experiment.yaml environment.json metrics.jsonl shards.json privacy.json best.yaml fakes*.png"
WORKER_FILES = """
    log.txt events.jsonl stats.jsonl sent.jsonl environment.json data.json samples.json contents.json keep_local.json
    attendance.json awaited.json contributors.json directory.json undrawn.json epsilon.json noised.json
    validation.json confusion.json verdict.json tests.json fakes*.png mixture.yaml mlflow.db
    checkpoints/*/* snapshots/* frozen-*.safetensors init_from.safetensors sums.safetensors
    accountants/* code/* mixture/* bundles/** pool/** student/** received/** tensorboard/* wandb/** mlflow/**
"""
ALLOWED = (*RUN_FILES.split(), *(f"w[0-9]*/{pattern}" for pattern in WORKER_FILES.split()))
SUMMARY_FIELDS = (
    *("data", "root", "classes", "train", "test", "valid"),
    *("channels", "sizes", "aspect", "scales", "digest", "in_folds"),
)
HISTORY_FIELDS = ("classes", "channels", "scales", "formats", "decoding", "is_checked")
# No data has this digest, so a reader divides its samples as at a first start.
NO_SAMPLES = {"digests": [MASK], "entries": []}
# In `optimiser.safetensors`: the state of the local tensors' optimiser, of the user's optimiser, of what a script
# keeps, and an algorithm's own networks.
OWN_STATE = ("*.local", "custom", "keep", "mode.trained")

# The content of a file, in pieces.
type Blocks = list[bytes | memoryview]


def local_patterns(home: Path, keep_local: Iterable[str], is_script: bool) -> list[str] | None:
    """The patterns of a worker's local tensors; None if only its networks can tell, and it has no record."""
    recorded = read_object(home / LOCAL_TENSORS).get("tensors")
    if isinstance(recorded, list):
        return recorded
    patterns = []
    for pattern in keep_local:
        if is_script or pattern == "last_layer":
            return None
        network, dot, rest = pattern.partition(".")
        patterns.append(pattern)
        for name, alias in (("generator", "ema"), ("model", "classifier")):
            if fnmatchcase(name, network):
                patterns.append(alias + dot + rest)
    return patterns


def without_names(summary: Mapping[str, Any], vocabulary: Vocabulary) -> dict[str, Any]:
    """The content of `data.json` with counts instead of examples."""
    shared = {key: summary[key] for key in SUMMARY_FIELDS if key in summary}
    shared |= {key: vocabulary.censor(str(summary.get(key, ""))) for key in ("parts", "values")}
    counts = Counter[str]()
    with contextlib.suppress(AttributeError, KeyError, TypeError, ValueError):
        shared["warnings"] = [vocabulary.censor(warning) for warning in summary.get("warnings", ())]
        for reason, (count, _) in summary["left_out"].items():
            counts[vocabulary.censor(reason)] += count
    return shared | {"left_out": {reason: [count, MASK] for reason, count in counts.items()}}


class SiteFiles:
    """The files of a run folder as they may leave its site. Names are relative to that folder.

    Args:
        settings: the text of the run's settings.
        project: the folder with the user's code.
    """

    def __init__(self, run: Path, settings: str, project: Path) -> None:
        self._run = run
        self._settings = settings
        self._project = project
        self._values: dict[str, Any] = {}
        with contextlib.suppress(UsageError, ValueError, TypeError):
            self._values = dict(parse(settings))

    @property
    def _is_script(self) -> bool:
        return bool((self._values.get("classifier") or {}).get("name") == "script")

    @property
    def has_own_data(self) -> bool:
        """Whether a host's data may be private. A script may read anything, and the settings may be unreadable."""
        with contextlib.suppress(KeyError, TypeError):
            return self._is_script or self._is_protected or self._values["data"]["split"]["kind"] == "own"
        return True

    @property
    def _has_epsilon(self) -> bool:
        return (self._values.get("privacy") or {}).get("epsilon") is not None

    @property
    def _is_protected(self) -> bool:
        return self._has_epsilon or (self._values.get("privacy") or {}).get("secure_sum") is not None

    @functools.cached_property
    def _vocabulary(self) -> Vocabulary:
        code = (f"{path.name} {path.read_text('utf-8', 'replace')}" for path in self._project.rglob("*.py"))
        return Vocabulary(self._settings, [str(self._run), *code], keeps_counts=not self._is_protected)

    def allows(self, name: Path) -> bool:
        if name.name in (DATA, SHARDS, HISTORY):
            # Until the workers have agreed on them, the classes may be the folders of patients.
            has_trained = any(self._run.glob(f"w*/{STATS}")) or any(self._run.glob("w*/checkpoints/*"))
            if not has_trained:
                return False
        return any(map(name.full_match, protected_files.ALLOWED if self._is_protected else ALLOWED))

    def lines(self, name: Path, data: bytes) -> bytes:
        """What may leave of some complete lines of an allowed file."""
        text = data.decode("utf-8", "replace")
        if name.name == LOG:
            return self._vocabulary.censor_log(text, only_errors=self._is_protected).encode()
        if name.name != EVENTS and not self._is_protected:
            return data
        records = []
        for line in text.splitlines():
            with contextlib.suppress(ValueError, AttributeError):
                records.append(self._record(name, json.loads(line, object_hook=self._without_reasons)))
        return "".join(json.dumps(record) + "\n" for record in records if record).encode()

    def _record(self, name: Path, record: dict[str, Any]) -> dict[str, Any]:
        """What may leave of a line of JSON; empty for nothing."""
        if name.name == STATS:
            return protected_files.select(record, protected_files.STATS_FIELDS)
        if name.name == EVENTS and (not self._is_protected or protected_files.is_progress(record)):
            return record
        return {}

    def _without_reasons(self, record: dict[str, Any]) -> dict[str, Any]:
        texts = record.keys() & {"why", "why_not", "notice"}
        return record | {key: self._vocabulary.censor(str(record[key])) for key in texts}

    def contents(self, names: Iterable[Path]) -> dict[Path, Blocks | None]:
        """What leaves of each allowed file; None for the file as it is. One that cannot be read is left out."""
        contents: dict[Path, Blocks | None] = {}
        # A manifest has the checksums of the files beside it.
        for name in sorted(names, key=lambda name: name.name == MANIFEST):
            with contextlib.suppress(FileNotFoundError, ValueError, KeyError, TypeError):
                contents[name] = self._content(name, contents)
        return contents

    def _content(self, name: Path, others: Mapping[Path, Blocks | None]) -> Blocks | None:
        path = self._run / name
        if self._is_protected and (reduced := self._protected_content(name, others)) is not None:
            return reduced
        if name.name in (LOG, EVENTS) or (name.name == STATS and self._is_protected):
            data = path.read_bytes()
            return [self.lines(name, data[: data.rfind(b"\n") + 1])]
        if name.name == DATA:
            return _as_json(without_names(json.loads(path.read_bytes()), self._vocabulary))
        if name.name == VERDICT:
            return _as_json(json.loads(path.read_bytes(), object_hook=self._without_reasons))
        if name.name == HISTORY:
            return _as_json(self._select(json.loads(histories.upgrade(path)), HISTORY_FIELDS) | NO_SAMPLES)
        if name.suffix == ".safetensors" and (patterns := self._local_patterns(name)):
            return _without_tensors(path, [*patterns, *OWN_STATE] if name.stem == "optimiser" else patterns)
        if name.name == MANIFEST and self._local_patterns(name):
            return _shared_only(path, _siblings(name, others))
        return None

    def _protected_content(self, name: Path, others: Mapping[Path, Blocks | None]) -> Blocks | None:
        """None for a file that leaves as without protection."""
        path = self._run / name
        if name.name == DATA:
            return _as_json(self._select(json.loads(path.read_bytes()), protected_files.SUMMARY_FIELDS))
        if name.name == protected_files.PRIVACY_RECORD:
            return _as_json(protected_files.without_unit_counts(json.loads(path.read_bytes())))
        if name.name == "optimiser.safetensors":
            return _without_tensors(path, ["*"])
        if name.name == MANIFEST:
            return _shared_only(path, _siblings(name, others), protected_files.checkpoint_values)
        return None

    def _select(self, record: Mapping[str, Any], fields: Iterable[str]) -> dict[str, Any]:
        withheld = protected_files.RANGE_FIELDS if self._has_epsilon else ()
        return protected_files.select(record, set(fields).difference(withheld))

    def _local_patterns(self, name: Path) -> list[str] | None:
        return local_patterns(self._run / name.parts[0], self._values.get("keep_local") or (), self._is_script)


def _siblings(name: Path, contents: Mapping[Path, Blocks | None]) -> dict[str, Blocks | None]:
    return {one.name: blocks for one, blocks in contents.items() if one.parent == name.parent}


def _as_json(value: object) -> Blocks:
    return [json.dumps(value, indent=1).encode()]


def _without_tensors(path: Path, patterns: list[str]) -> Blocks:
    """A safetensors file without the tensors at or below these names. The blocks stay valid if it is deleted."""
    with path.open("rb") as file:
        content = memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ, trackfd=False))
    data_start = 8 + int.from_bytes(content[:8], "little")
    tensors = json.loads(bytes(content[8:data_start]))
    header = {key: tensors.pop(key) for key in ("__metadata__",) if key in tensors}

    blocks: Blocks = []
    size = 0
    for name, entry in sorted(tensors.items(), key=lambda item: item[1]["data_offsets"]):
        if not any(name == one or fnmatchcase(name, one) or fnmatchcase(name, f"{one}.*") for one in patterns):
            start, stop = entry["data_offsets"]
            blocks.append(content[data_start + start : data_start + stop])
            header[name] = entry | {"data_offsets": [size, size + stop - start]}
            size += stop - start

    text = json.dumps(header, separators=(",", ":")).encode()
    text += b" " * (-len(text) % 8)
    return [len(text).to_bytes(8, "little") + text, *blocks]


def _shared_only(
    path: Path, contents: Mapping[str, Blocks | None], reduce: Callable[[dict[str, Any]], dict[str, Any]] = dict
) -> Blocks:
    """The manifest for a checkpoint's reduced files. Raises ValueError, KeyError: the checkpoint is damaged."""
    manifest = json.loads(path.read_bytes())
    if manifest.pop("sum") != _checksum(manifest):
        raise ValueError(f"{path} is damaged")
    for name, expected in manifest["files"].items():
        with path.with_name(name).open("rb") as file:
            if hashlib.file_digest(file, "sha256").hexdigest() != expected:
                raise ValueError(f"{file.name} is damaged")
        if (blocks := contents[name]) is not None:
            digest = hashlib.sha256()
            for block in blocks:
                digest.update(block)
            manifest["files"][name] = digest.hexdigest()

    manifest["values"] = reduce(manifest["values"]) | {SHARED_ONLY_KEY: True}
    if "kept" in manifest["values"]:
        # The numbers of a script's ranks and of their kept objects.
        manifest["values"]["kept"] = [0, 0]
    return _as_json(manifest | {"sum": _checksum(manifest)})


def _checksum(manifest: dict[str, Any]) -> str:
    return hashlib.sha256(json.dumps(manifest).encode()).hexdigest()
