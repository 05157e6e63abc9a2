"""The gate: only listed kinds leave, each after its record, and the list of a site names all of them."""

import errno
import os
import platform
import re
from pathlib import Path

import msgpack
import pytest

import degan
import degan.settings
from degan.assemble_outgoing import message_kinds, outgoing_of
from degan.core.runtime.gate import FORWARDED_ATTRIBUTES, Gate, RecordError, UnlistedMessageError
from degan.features.privacy.outgoing import describe_unnoised
from degan.features.study.disclosure import disclosure
from degan.storage.runs.audit_log import AuditLog
from degan.storage.runs.lines import read_lines
from peers.bus.interface import Bus
from peers.bus.redis.authenticate import Authenticator
from peers.bus.redis.keys import Keys
from peers.membership.processes import is_dead, this_host
from peers.types import Lease
from peers.wire.encode import encode_fields
from peers.wire.layout import WholeVectors
from tests.support.gates import open_gate
from tests.support.outgoing_table import as_table

CLASSIFIER = {"classifier": {"name": "logistic", "image_size": 8}}
GAN = {"model": {"name": "mlp", "latent": 2, "hidden": 4, "image_size": 8}, "regularisation": {"spectral_norm": True}}
NOISY = {"name": "gossip", "noise": {"kind": "gaussian", "std": 1.0, "clip": 0.1}}
ONE_SHOT = {"name": "one_shot", "cooperate": True, "by": {"kind": "inversion", "updates": 1, "bn": 0}}
ONE_SHOT["student"] = {"epochs": 1, "epoch_steps": 1, "batch": 16, "first_batches": 1, "new_batches": 0}
RUN = {"steps": 4, "log_every": 1, "evaluate_every": 0, "snapshot_every": 0, "record": True}
LEASE = Lease(0, "life", this_host(), os.getpid(), "")


def plain(mode, **more):
    data = {"name": "digits", "batch_size": 8}
    return {"name": "gate", "peers": 2, "data": data, "mode": mode, "run": RUN} | (more or CLASSIFIER)


def message(kind):
    return encode_fields(WholeVectors(bytes(8), {}), kind, 1, {})


class Wire:
    """A bus that keeps what gets through."""

    worker, incarnation = 0, "life"

    def __init__(self):
        self.got = []

    def __getattr__(self, name):
        def take(*given):
            self.got.append((name, *[list(one) if hasattr(one, "__next__") else one for one in given]))

        return take


@pytest.fixture
def gate_of(tmp_path):
    gates = []

    def make(values):
        wire = Wire()
        gates.append(open_gate(wire, degan.settings.build(values), tmp_path))
        return gates[-1], wire.got

    yield make
    for gate in gates:
        gate.close()


WRITES = {
    "publish": lambda gate: gate.publish(message("goodbye")),
    "send": lambda gate: gate.send(1, message("want")),
    "post": lambda gate: gate.post(1, message("facts"), 1, "result"),
    "put_chunks": lambda gate: gate.put_chunks(1, [(0, *message("part")[0])], "terms"),
    "put_state": lambda gate: gate.put_state({"hello": msgpack.packb({"agreed": {}, "peer_info": {}})}),
    "acquire_lease": lambda gate: gate.acquire_lease(LEASE, 1.0, is_dead),
    "renew_lease": lambda gate: gate.renew_lease(LEASE, 1.0),
    "put_finish_mark": lambda gate: gate.put_finish_mark(b"note", 1.0),
    "put_mark": lambda gate: gate.put_mark("charges", b"note", 1.0),
}


def test_each_attribute_of_a_bus_is_checked_or_known_to_send_nothing(gate_of):
    of_bus = {name for name in (*vars(Bus), *Bus.__annotations__) if not name.startswith("_")}
    assert (
        of_bus - FORWARDED_ATTRIBUTES
        <= {*WRITES, "set_status", "put_notice", "put_report", "put_claim", "close"}
        <= set(vars(Gate))
    )
    with pytest.raises(AttributeError):
        gate_of(plain({"name": "gossip"}))[0].upload(b"x")
    with pytest.raises(UnlistedMessageError):
        gate_of(plain({"name": "gossip"}))[0].put_claim(1, b"x")


@pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)
def test_no_record_no_send(gate_of, tmp_path, write):
    gate, got = gate_of(plain({"name": "partial_exchange"}))
    (tmp_path / "sent.jsonl").mkdir()
    gate.set_status(b"{}")
    gate.put_notice("refused")
    with pytest.raises(RecordError, match=r"sent\.jsonl"):
        write(gate)
    assert got == []
    (tmp_path / "sent.jsonl").rmdir()
    write(gate)
    assert got and read_lines(tmp_path / "sent.jsonl")


@pytest.mark.parametrize(
    ("mode", "write"),
    [
        ({"name": "federated"}, lambda gate: gate.publish(message("novelty"))),
        ({"name": "federated"}, lambda gate: gate.put_state({"pictures:1": b"x"})),
        ({"name": "partial_exchange"}, lambda gate: gate.post(1, message("part"), 1, "novelty")),
        (NOISY, lambda gate: gate.post(1, message("statistics"), 1)),
        (NOISY, lambda gate: gate.post(1, message("generator"), 1, "generator")),
        (NOISY, lambda gate: gate.put_state({"hello": msgpack.packb({"agreed": {}, "peer_info": {"samples": 5}})})),
        (NOISY, lambda gate: gate.put_state({"hello": msgpack.packb({"agreed": {"data (new)": 1}, "peer_info": {}})})),
    ],
)
def test_a_kind_that_is_not_listed_for_the_run_is_not_sent(gate_of, mode, write):
    gate, got = gate_of(plain(mode))
    with pytest.raises(UnlistedMessageError):
        write(gate)
    assert got == []


def test_a_site_shows_a_pseudonym_by_which_it_still_knows_its_own_dead_process(gate_of):
    study = {"relay": "rediss://relay.example:6379", "seats": ["hamburg", "berlin"]}
    gate, got = gate_of(plain({"name": "federated"}) | {"peers": study})
    gate.acquire_lease(Lease(0, "life", this_host(), 2**31 - 1, ""), 1.0, is_dead)
    gate.renew_lease(LEASE, 1.0)
    dead, live = (call[1] for call in got)
    assert re.fullmatch(r"host-[0-9a-f]{12}", live.host) and platform.node() != live.host
    assert is_dead(dead) and not is_dead(live)


def test_without_the_run_key_a_lease_shows_nothing():
    lease, key = Lease(0, "life", "radiology-7", 4711, ""), bytes(32)
    stored = Authenticator(key, Keys("lungs"), print).seal_lease(lease)
    assert b"radiology" not in stored and b"life" not in stored
    assert Authenticator(key, Keys("lungs"), print).open_lease(0, stored) == lease
    assert Authenticator(bytes(range(32)), Keys("lungs"), print).open_lease(0, stored) is None


ALWAYS = {"hello", "lease", "digest"}


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize(
    ("mode", "networks", "kinds"),
    [
        ({"name": "partial_exchange"}, GAN, {"part", "state", "final", "metrics"}),
        ({"name": "fedadam", "local_steps": 1, "weighting": "kl"}, {}, {"result", "losses", "samples", "histogram"}),
        ({"name": "diloco", "local_steps": 1, "weighting": "work"}, {}, {"result", "losses", "work"}),
        ({"name": "streaming_diloco", "local_steps": 1}, GAN, {"part", "state", "final", "metrics"}),
        ({"name": "multi_discriminator", "swap_every": 0.01}, GAN, {"result", "asked", "moments", "swap"}),
        ({"name": "gossip"}, GAN, {"model", "statistics"}),
        ({"name": "cellular", "grid": [1, 2], "batches": 1}, {"model": GAN["model"]}, {"offer"}),
        (ONE_SHOT, {}, {"bundle", "summary", "histogram", "pictures"}),
        ({"name": "mixture"}, GAN | {"conditional": True}, {"bundle", "samples"}),
    ],
    ids=lambda value: value.get("name") if isinstance(value, dict) else "",
)
def test_the_record_of_a_run_has_what_the_site_was_told(tmp_path, mode, networks, kinds):
    values = plain(mode, **networks)
    degan.train(values, out=tmp_path, processes=False)
    lines = [line for path in tmp_path.glob("w*/sent.jsonl") for line in read_lines(path)]
    assert {line["kind"] for line in lines} >= kinds | ALWAYS
    assert {f"  - {line['what']}" for line in lines} <= set(disclosure(outgoing_of(degan.settings.build(values))))


@pytest.mark.parametrize(
    ("local", "networks", "has_spectral_norm"),
    [
        ([], "(generator, discriminator)", True),
        (["discriminator"], "(generator; not discriminator)", False),
        (["disc*.*"], "(generator; not disc*.*)", False),
        (["*.bias"], "(generator, discriminator; not *.bias)", True),
    ],
)
def test_the_list_names_the_networks_that_leave(local, networks, has_spectral_norm):
    settings = degan.settings.build(plain(NOISY, **GAN, keep_local=local))
    assert networks in outgoing_of(settings).describe()[0]
    assert bool(describe_unnoised(settings)) == has_spectral_norm


def test_class_statistics_are_named_and_void_the_guarantee():
    settings = degan.settings.build(plain(NOISY, model=GAN["model"], conditional=True, class_statistics=True))
    (phrase,) = describe_unnoised(settings)
    assert "each class" in phrase and phrase in outgoing_of(settings).describe()


@pytest.mark.slow
def test_a_worker_whose_record_fails_ends_with_the_cause(tmp_path, monkeypatch):
    note = AuditLog.note

    def full(record, kind, *more):
        if kind == "part":
            raise OSError(errno.ENOSPC, "No space left on device")
        note(record, kind, *more)

    monkeypatch.setattr(AuditLog, "note", full)
    with pytest.raises(degan.RunError, match=r"(?s)code 2.*sent\.jsonl: No space left"):
        degan.train(plain({"name": "partial_exchange"}), out=tmp_path, processes=False)


def test_the_page_of_outgoing_messages_has_the_table():
    page = (Path(__file__).resolve().parents[4] / "docs" / "outgoing.md").read_text(encoding="utf-8")
    table = as_table(message_kinds().values())
    assert table in page, f"docs/outgoing.md should have:\n{table}"
