"""Each reader's splits, histories, warnings and refusals equal those in `splits.json`.

Stored runs depend on them: a changed split tests on trained samples without any error. To add a story, run
`python -m tests.pins.test_splits`, and check that no existing line changes.
"""

import functools
import hashlib
import json
import os
import tempfile
from pathlib import Path

import pytest

from tests.pins.split_cases import STORIES, random_story
from tests.pins.split_sites import PARTS, READERS, Site

GOLDEN = Path(__file__).with_name("splits.json")
CASES = STORIES | {
    f"random{seed}-{reader}": (reader, functools.partial(random_story, seed=seed))
    for seed, reader in enumerate(READERS * 3)
}


def observe(case: str, folder: Path) -> list[tuple[str, list[str]]]:
    """Return each start's splits and digests as one line, and its messages."""
    reader, tell = CASES[case]
    tell(site := Site(reader, folder))
    return [(line_of(seen) if "test" in seen else "refused", seen["messages"]) for seen in site.starts]


def line_of(seen: dict) -> str:
    parts = [*PARTS, *["restarted"] * (seen["restarted"] != seen["test"])]
    numbers = [" ".join(map(str, [part, *seen[part]])) for part in parts if seen[part] or part == "restarted"]
    return "; ".join([*numbers, f"history {seen['history']}", f"details {seen['details']}"])


@pytest.fixture(scope="module")
def golden():
    stored = json.loads(GOLDEN.read_text(encoding="utf-8"))
    return {
        case: [(line, [stored["messages"][key] for key in keys.split()]) for line, keys in map(_halves, starts)]
        for case, starts in stored["cases"].items()
    }


def _halves(start: str) -> list[str]:
    return start.split(" | ")


@pytest.mark.slow
@pytest.mark.parametrize("case", sorted(CASES))
def test_the_splits_are_the_pinned_ones(case, golden, tmp_path, monkeypatch):
    monkeypatch.setenv("DEGAN_CACHE", str(tmp_path / "cache"))
    assert observe(case, tmp_path) == golden[case]


def test_every_pinned_case_runs(golden):
    assert golden.keys() == CASES.keys()


def write_golden() -> None:
    messages, cases = {}, {}
    for case in sorted(CASES):
        with tempfile.TemporaryDirectory() as folder:
            os.environ["DEGAN_CACHE"] = f"{folder}/cache"
            for line, texts in observe(case, Path(folder)):
                keys = [hashlib.sha256(text.encode()).hexdigest()[:5] for text in texts]
                messages.update(zip(keys, texts, strict=True))
                cases.setdefault(case, []).append(f"{line} | {' '.join(keys)}")
    stored = {"cases": cases, "messages": dict(sorted(messages.items(), key=lambda item: item[1]))}
    GOLDEN.write_text(json.dumps(stored, indent=0) + "\n", encoding="utf-8")


if __name__ == "__main__":
    write_golden()
