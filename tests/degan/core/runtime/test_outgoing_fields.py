"""The fields that leave a worker: what real workers write to their Redis, and what the gate does with all others."""

import io
import json

import msgpack
import msgspec
import numpy as np
import pytest
from PIL import Image

import degan.settings
from degan.assemble_outgoing import message_kinds, outgoing_of
from degan.core.job.process.origin import ProcessContext
from degan.core.job.process.signals import Signals, ThreadSignals
from degan.core.runtime.final_exchange.bundles import BOARD
from degan.core.runtime.gate import Gate, UnlistedMessageError
from degan.features.study import outgoing as study_outgoing
from degan.features.study.disclosure import disclosure
from degan.features.study.records.sites import SiteReport
from degan.features.verdict.records import OfClass, Verdict
from degan.outgoing import fields as outgoing_fields
from degan.storage.runs.lines import read_lines
from degan.storage.runs.provenance import Provenance
from degan.storage.runs.values import Comparison
from degan.worker.__main__ import main
from peers.membership.lease import LeaseKeeper
from peers.types import Lease
from tests.degan.core.runtime.test_gate import GAN, LEASE, NOISY, ONE_SHOT, Wire, plain
from tests.degan.features.privacy.test_capture import commands, tap
from tests.support.ends import live
from tests.support.fleets import in_threads
from tests.support.gates import open_gate
from tests.support.memory_bus import still_hub

STUDY = {"security": {"study": "study-0123"}}
LINE = {"step": 1, "worker": 0, "images": 8, "seconds": 0.1}
METRICS = {
    "accuracy": LINE | {"metric": "accuracy", "value": 0.5, "hardest": "ill/meier.png"},
    "accuracy_by_class": LINE | {"metric": "accuracy_by_class", "value": [1.0, None]},
}


def captured(tmp_path, redis_url, mode, highest):
    """Two sites with signed pixels up to `highest`: their exit codes and logs, and the bytes of each kind of key."""
    random = np.random.default_rng(0)
    with tap(redis_url) as (url, written):

        def work(worker):
            words = [str(worker), "--config", str(tmp_path / f"{worker}.yaml"), "--out", str(tmp_path / "out")]
            said = io.StringIO()
            ends[worker] = main(words, ProcessContext(signals=ThreadSignals(Signals()), stream=said)), said.getvalue()

        for worker in range(2):
            for name, count in (("ill", 13), ("normal", 27)):
                (folder := tmp_path / f"site{worker}" / name).mkdir(parents=True)
                for number in range(count):
                    pixels = random.integers(0, 2000, (8, 8), np.int32)
                    pixels[0, :2] = -73731, highest[worker]
                    Image.fromarray(pixels).save(folder / f"{number}.tif")
            data = {"name": "folder", "root": str(folder.parent), "batch_size": 4, "split": {"kind": "own"}}
            settings = plain(mode) | {"name": tmp_path.name[-20:].replace("_", "-").strip("-"), "data": data}
            settings |= {"peers": [url] * 2, "run": {"steps": 2, "log_every": 1, "evaluate_every": 1}}
            (tmp_path / f"{worker}.yaml").write_text(json.dumps(settings))
        ends = {}
        in_threads([lambda: work(0), lambda: work(1)], 100)

    by_key = {}
    for command, *words in commands(written):
        if command in (b"SET", b"HSET"):
            by_key.setdefault(words[0].rpartition(b":")[2].decode(), []).append(words[2 if command == b"HSET" else 1])
    return ends, by_key, b"".join(written)


@pytest.mark.slow
def test_fedavg_writes_no_class_counts_no_metric_by_class_and_no_value_range(tmp_path, redis_url, monkeypatch):
    # A heartbeat after each record, however short the run is.
    tell, init = Gate.set_status, LeaseKeeper.__init__
    keepers = {}

    def keep(keeper, bus, *more):
        init(keeper, bus, *more)
        keepers[bus.worker] = keeper

    def tell_now(gate, news):
        tell(gate, news)
        keepers[gate.worker].show()

    monkeypatch.setattr(LeaseKeeper, "__init__", keep)
    monkeypatch.setattr(Gate, "set_status", tell_now)
    mode = {"name": "federated", "local_steps": 1, "fraction": 1}
    ends, by_key, everything = captured(tmp_path, redis_url, mode, [91919, 91919])

    assert [ends[worker][0] for worker in range(2)] == [0, 0], ends
    hellos = [msgpack.unpackb(one) for one in by_key["state"]]
    assert {tuple(hello["peer_info"]) for hello in hellos} == {("samples",)}
    assert b"-73731" not in everything and b"to 91919" not in everything
    told = {name for news in by_key["news"] for name in json.loads(news)["metrics"]}
    written = read_lines(tmp_path / "out" / "metrics.jsonl")
    assert "accuracy" in told and "accuracy_by_class" in {line["metric"] for line in written} - told


@pytest.mark.slow
def test_sites_with_other_ranges_are_refused_without_learning_them(tmp_path, redis_url):
    ends, by_key, _ = captured(tmp_path, redis_url, {"name": "federated"}, [91919, 82828])

    said = b"".join(by_key["state"] + by_key["notice"]).decode(errors="replace")
    assert "data.window" in by_key["notice"][0].decode() and not any(one in said for one in ("to 91919", "to 82828"))
    for worker, other in enumerate(("to 82828", "to 91919")):
        code, log = ends[worker]
        assert code == 2 and "declare data.window" in log and other not in log


def test_with_noise_nothing_depends_on_an_inferred_range():
    settings = degan.settings.build(plain(NOISY))
    one, other, standard = (
        outgoing_fields.redact_metadata(settings, {"data (range of integers)": f"{found} (declare data.window)"})
        for found in ("-7 to 900", "-7 to 901", "0 to 4095")
    )
    assert one == other != standard
    assert outgoing_fields.has_unchecked_range(one) and not outgoing_fields.has_unchecked_range(standard)


def gate_of(**more):
    wire = Wire()
    return open_gate(wire, degan.settings.changed(degan.settings.build(plain({"name": "federated"})), **more)), wire.got


@pytest.mark.parametrize(
    ("more", "names"),
    [({}, [*METRICS]), (STUDY, ["accuracy"]), ({"data": {"name": "digits", "split": {"kind": "own"}}}, ["accuracy"])],
    ids=["one dataset", "study", "own"],
)
def test_of_the_newest_records_only_listed_fields_leave(more, names):
    gate, got = gate_of(**more)
    stats = {"step": 1, "my_loss": 0.5, "dropped": {"late": 1}}
    gate.set_status(json.dumps({"stats": stats | {"labels": [0, 1], "file": "meier.png"}, "metrics": METRICS}).encode())
    gate.renew_lease(LEASE, 1.0)
    news = json.loads(got[0][1])
    assert news["stats"] == stats and list(news["metrics"]) == names
    assert news["metrics"]["accuracy"] == LINE | {"metric": "accuracy", "value": 0.5}


@pytest.mark.parametrize(
    "fields",
    [
        {"peer_info": {"samples": 3, "histogram": [1, 2]}},
        {"peer_info": {"metrics": [1, 2]}},
        {"agreed": {"data (range of integers)": "-7 to 900 (declare data.window)"}},
        {"agreed": {"model (mean of the images)": 0.3}},
        {"agreed": {"data.root": "/patients"}},
        {"labels": [0, 1]},
    ],
)
def test_a_hello_with_a_field_that_is_not_listed_is_refused(fields):
    gate, got = gate_of()
    with pytest.raises(UnlistedMessageError):
        gate.put_state({"hello": msgpack.packb({"agreed": {"seed": 1}, "checkpoints": [], "peer_info": {}} | fields)})
    assert got == []


def test_a_report_has_only_listed_fields():
    gate, got = gate_of(**STUDY, run={"share_verdict": True})
    verdict = Verdict(step=1, overall=Comparison(4, 0.5, 0.75, 0.0, 0.5))
    report = msgspec.to_builtins(SiteReport(step=1, took_part=1, samples=8, metrics=METRICS, verdict=verdict))
    gate.put_report(json.dumps(report).encode(), 1.0)
    assert json.loads(got.pop()[1]) == report | {"metrics": {"accuracy": LINE | {"metric": "accuracy", "value": 0.5}}}

    by_class = msgspec.to_builtins(msgspec.structs.replace(verdict, classes=[OfClass("ill", 1, 1, 0.0, 1.0)]))
    for fields in ({"verdict": by_class}, {"folder": "/patients"}):
        with pytest.raises(UnlistedMessageError):
            gate.put_report(json.dumps(report | fields).encode(), 1.0)
    assert got == []


def test_every_field_of_the_structs_that_leave_is_listed():
    assert set(Lease.__struct_fields__) == set(outgoing_fields.LEASE_FIELDS)
    assert set(SiteReport.__struct_fields__) == set(study_outgoing.REPORT_KINDS)
    # A study keeps no history, so these are empty there, and a report with one is refused.
    outside_studies = {"final", "history", "resumed", "extended_from"}
    assert set(Provenance.__struct_fields__) - outside_studies == set(study_outgoing.PROVENANCE_FIELDS)
    kept = {"classes", "sites", "elsewhere", "foreign_files"}
    assert set(Verdict.__struct_fields__) == {*study_outgoing.VERDICT_FIELDS, *kept}
    assert set(Comparison.__struct_fields__) == set(study_outgoing.COMPARISON_FIELDS)
    assert set(study_outgoing.REPORT_KINDS.values()) | set(outgoing_fields.METADATA_KINDS.values()) <= set(
        message_kinds()
    )


@pytest.mark.parametrize(
    ("mode", "is_sent"),
    [
        ({"name": "federated"}, False),
        ({"name": "fedprox"}, False),
        ({"name": "federated", "sampling": "balanced"}, True),
        ({"name": "fedadam", "weighting": "kl"}, True),
        ({"name": "parallel_sgd"}, False),
        (ONE_SHOT, True),
        (ONE_SHOT | {"share_histograms": False}, False),
    ],
)
def test_class_counts_leave_only_where_they_are_read(mode, is_sent):
    assert outgoing_of(degan.settings.build(plain(mode))).sends("histogram") == is_sent


@pytest.mark.slow
@pytest.mark.parametrize("shares", [True, False])
def test_the_bundle_of_a_mixture_has_at_most_the_number_of_samples(tmp_path, shares):
    settings = degan.settings.build(plain({"name": "mixture", "share_histograms": shares}, **GAN))
    modes = live(settings, tmp_path)
    theirs = modes[0].bundles._read(1)
    assert theirs.counts == (len(modes[1].context.shard) if shares else 1, *[0] * 9)
    assert (theirs.mean, theirs.std) == ((0,), (1,))
    assert modes[0].bundles.received().weights == modes[1].bundles.received().weights


@pytest.mark.slow
@pytest.mark.parametrize(
    ("hours", "words"), [(72, "on its own for 72 hours"), (3, "for 3 hours"), (0, "exits, but the r")]
)
def test_the_relay_keeps_a_generator_for_as_long_as_the_site_is_told(tmp_path, hours, words):
    settings = degan.settings.build(plain({"name": "mixture"}, **GAN))
    settings, hub = degan.settings.changed(settings, **STUDY, bus={"keep_result_h": hours}), still_hub()
    live(settings, tmp_path, hub=hub)
    assert {seconds for (*_, board), seconds in hub.kept.items() if board == BOARD} == {3600 * hours}
    assert words in "\n".join(disclosure(outgoing_of(settings)))
