"""Long runs: thinned records have the figures of whole ones, and a second look reads only what is new."""

import json
import random

import pytest

from degan.storage.runs import facts, images, lines, symptoms, thinning
from degan.storage.runs.folder import RunReader, change_stamp, read_latest, read_run
from degan.storage.runs.records import COUNTERS
from tests.support.run_folders import make_run, stats_line, write_lines

STEPS = 6000


def eventful(worker: int, steps, seed: int = 0) -> list[dict]:
    """Lines of one incarnation with every kind of event; the counters begin at zero."""
    chance, written = random.Random(seed), []
    counts = {"sent_bytes": 0, "stale": 0, "offences": 0, "alone_steps": 0}
    for step in steps:
        is_alone = 1203 <= step < 1290 or step == 2001
        counts["sent_bytes"] += chance.randrange(1000)
        counts["stale"] += chance.randrange(3)
        counts["offences"] += step == 777
        counts["alone_steps"] += is_alone
        line = stats_line(worker, step, sent_bytes=counts["sent_bytes"], alone_steps=counts["alone_steps"])
        line |= {"dropped": {"stale": counts["stale"]}, "offences": {"1": counts["offences"]}}
        line |= {"live_peers": int(not is_alone), "behind": {"1": chance.randrange(5)}, "wait_s": chance.random() / 10}
        line |= {"d_loss": 0.01 if step > 5400 else 1.0, "score": step if step < 1002 else None}
        written.append(line | ({"rare": 7} if step == 333 else {}))
    return written


def figures(run) -> dict:
    worker = run.workers[0]
    return {
        "last": {key: worker.last(key) for key in (*COUNTERS, "score", "rare", "d_loss")},
        "keys": {key for line in worker.lines for key in line},
        "faults": (worker.dropped, worker.restarts, facts.solo_intervals(worker), facts.lost_peers(run, worker)),
        "events": facts.events(run),
        "rates": (facts.rate(worker), facts.rate(worker, facts.RATE_WINDOW)),
        "sums": (round(facts.wait_fraction(worker), 10), facts.lags(worker)),
        "symptoms": symptoms.detect(run, run.experiment),
    }


@pytest.fixture
def folder(tmp_path):
    return make_run(tmp_path / "run", "run.log_every=1", steps=STEPS)


@pytest.fixture
def parsed(monkeypatch):
    """The lines that were parsed."""
    seen, decode = [], lines._parse_json
    monkeypatch.setattr(lines, "_parse_json", lambda data: seen.append(data) or decode(data))
    return seen


@pytest.mark.slow
@pytest.mark.parametrize("restarts", [[], [(4000, 3900)], [(4000, 1250)], [(3000, 2203), (5000, 1101)]])
def test_a_thinned_record_has_the_figures_of_all_lines(folder, monkeypatch, restarts):
    starts, ends = [1, *(to for _, to in restarts)], [*(left for left, _ in restarts), STEPS]
    written = [line for a, b in zip(starts, ends, strict=True) for line in eventful(0, range(a, b + 1), seed=a)]
    write_lines(folder / "w0" / "stats.jsonl", written)
    thinned = read_run(folder)
    monkeypatch.setattr(thinning, "split", lambda lines, wanted: (lines, []))
    whole = read_run(folder)
    assert len(whole.workers[0].lines) == STEPS and len(thinned.workers[0].lines) < STEPS / 3
    assert figures(thinned) == figures(whole)
    assert figures(whole)["symptoms"] and whole.workers[0].last("score") == 1001


@pytest.mark.costly
def test_all_workers_keep_the_same_steps(folder):
    for worker in (0, 1):
        write_lines(folder / f"w{worker}" / "stats.jsonl", [stats_line(worker, 10 * n) for n in range(1, 20_001)])
    first, second = ([line["step"] for line in worker.lines] for worker in read_run(folder).workers.values())
    assert first == second and first[0] == 10 and first[-1] == 200_000
    assert thinning.KEEP_NEWEST + thinning.STRETCHES / 2 <= len(first) <= thinning.MAX_LINES


@pytest.mark.slow
def test_many_events_are_few_marks_with_the_right_sums(folder):
    written = [
        stats_line(0, step, dropped={"stale": 2 * step}, live_peers=step // 3 % 2) for step in range(1, STEPS + 1)
    ]
    write_lines(folder / "w0" / "stats.jsonl", written)
    events = facts.events(read_run(folder))
    drops = [event for event in events if event.kind == "drop"]
    assert len(drops) <= facts.MAX_EVENTS and len(events) <= 3 * facts.MAX_EVENTS
    assert sum(event.count for event in drops) == STEPS - 1
    assert sum(int(event.text.split()[3]) for event in drops) == 2 * (STEPS - 1)
    assert sum(event.count for event in events if event.kind == "peer back") == STEPS // 6


@pytest.mark.slow
def test_a_reader_reads_each_line_once(folder, parsed):
    stats, written = folder / "w0" / "stats.jsonl", eventful(0, range(1, STEPS + 1))
    write_lines(stats, written[:-2])
    reader, before = RunReader(folder), change_stamp(folder)
    reader.read()
    assert change_stamp(folder) == before
    parsed.clear()
    with open(stats, "a") as file:
        file.writelines(json.dumps(line) + "\n" for line in written[-2:])
    run = reader.read()
    assert len(parsed) == 2 and change_stamp(folder) != before
    assert run == read_run(folder)


@pytest.mark.slow
def test_a_reader_forgets_what_was_replaced_or_removed(folder):
    reader = RunReader(folder)
    reader.read()
    write_lines(folder / "w0" / "stats.jsonl", [stats_line(0, 5)])
    write_lines(folder / "metrics.jsonl", [{"step": 5, "worker": 0, "metric": "accuracy", "value": 0.5}])
    run = reader.read()
    assert run.workers[0].step == 5 and list(run.measures) == ["accuracy"]
    (folder / "w1" / "stats.jsonl").unlink()
    assert reader.read() == read_run(folder) and reader.read().workers[1].step is None


@pytest.mark.slow
def test_a_glance_reads_the_last_lines(folder, parsed):
    write_lines(folder / "w0" / "stats.jsonl", eventful(0, range(1, STEPS + 1)))
    brief = read_latest(folder)
    assert sum(b"offences" in line for line in parsed) < STEPS / 5
    whole = read_run(folder)
    assert brief.workers[0].line == whole.workers[0].line and brief.measures == whole.measures
    assert symptoms.detect(brief, brief.experiment) == symptoms.detect(whole, whole.experiment) != []


@pytest.mark.slow
@pytest.mark.parametrize("resumed_at", [20, 1000, 3000, 5900])
def test_a_glance_has_the_bytes_of_a_resumed_run(folder, resumed_at):
    written = eventful(0, range(1, resumed_at)) + eventful(0, range(resumed_at, STEPS + 1))
    write_lines(folder / "w0" / "stats.jsonl", written)
    sent = written[resumed_at - 2]["sent_bytes"] + written[-1]["sent_bytes"]
    assert read_latest(folder).workers[0].last("sent_bytes") == sent


def test_the_newest_samples_are_found_without_reading(tmp_path):
    assert images.newest_samples(tmp_path) is None
    for name in ("w10/fakes-000900.png", "w2/fakes-999999.png", "w2/fakes-1000000.png"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).touch()
    assert images.newest_samples(tmp_path) == tmp_path / "w2/fakes-1000000.png"
    (tmp_path / "fakes-000001.png").touch()
    assert images.newest_samples(tmp_path) == tmp_path / "fakes-000001.png"
