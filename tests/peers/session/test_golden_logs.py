"""The entries of a worker in the course of a run, one by one: kinds, rounds, slices, small numbers and maps."""

import msgpack
import numpy as np
import pytest
from xxhash import xxh3_64_intdigest

from peers.bus.busy import BusyTimer
from peers.bus.redis import client
from peers.bus.redis.authenticate import Authenticator
from peers.bus.redis.keys import Keys
from peers.bus.redis.node_client import unlocated_client
from peers.bus.states import post_state, state_layout
from peers.exchange.exchange import Exchange
from peers.exchange.options import Options
from peers.membership.rendezvous import Policy, Rendezvous
from peers.membership.start import Start
from peers.types import Lease, Slice
from peers.wire.encode import encode_fields, encode_vector
from tests.degan.modes import test_federated as federated
from tests.support import multi_discriminators as md
from tests.support.fleets import make_layout
from tests.support.memory_bus import MemoryHub

EVERYBODY = -1


def sum_of(payload):
    return xxh3_64_intdigest(payload) % 2**32


def log(hub, worker, incarnation, channel=EVERYBODY):
    """A stream as plain words: kind, round and content; a message of several entries counts once."""
    found = []
    for number, (sequence, head, payload) in enumerate(hub.streams[worker, incarnation, channel].entries, 1):
        fields = msgpack.unpackb(head)
        assert sequence == number, "numbers begin with 1 and have no gap"
        if fields["c"] == "map":
            found.append((fields["k"], fields["r"], msgpack.unpackb(payload)))
        elif fields["i"] == 0:
            words = {"float16": "<f2", "raw": "<f4"}
            values = np.frombuffer(payload, words[fields["c"]]).tolist() if fields["c"] in words else None
            found.append((fields["k"], fields["r"], (fields["a"], fields["b"]), fields["c"], fields.get("x"), values))
    return found


def alone(layout, rules, initial, steps, live=lambda exchange, step: None):
    """The log of one worker without peers, whose values grow by one in each step."""
    hub = MemoryHub()
    bus = hub.bus(0, (), "life-0")
    exchange = Exchange(bus, layout, initial, rules, lambda line: None)
    values = initial.copy()
    try:
        assert exchange.start(Start("together", 0), 0) == 0
        for step in range(1, steps + 1):
            change = np.full(initial.size, step, np.float32)
            if rules.exchange == "parameters":
                values = exchange.exchange(values + change)
            else:
                exchange.exchange(change)
            live(exchange, step)
        exchange.finish(values if rules.exchange == "parameters" else np.zeros_like(values))
    finally:
        exchange.close()
        bus.close()
    return log(hub, 0, "life-0")


HELLO = ("hello", 0, {"is_joining": False, "is_replaying": False})


def test_gradients_in_two_parts():
    """A part holds the gradients since it last left."""

    def live(exchange, step):
        exchange.average(np.array([step, -step], np.float32))
        if step == 2:
            exchange.ask_to_stop(2)

    rules = Options(slack=1, exchange="gradients")
    assert alone(make_layout(5, 2, state_size=2), rules, np.zeros(5, np.float32), 3, live) == [
        HELLO,
        ("part", 1, (0, 2), "raw", None, [1, 1]),
        ("state", 1, (0, 2), "raw", None, [1, -1]),
        ("part", 2, (2, 5), "raw", None, [3, 3, 3]),
        ("state", 2, (0, 2), "raw", None, [2, -2]),
        ("stop", 4, {}),
        ("part", 3, (0, 2), "raw", None, [5, 5]),
        ("state", 3, (0, 2), "raw", None, [3, -3]),
        ("part", 4, (2, 5), "raw", None, [3, 3, 3]),
        ("goodbye", 4, {}),
    ]


def test_parameters_travel_as_differences_to_the_reference_and_at_the_end_whole():
    initial = np.array([1, 2, 3, 4], np.float32)
    agreed = [initial.copy(), initial.copy()]
    agreed[1][:2] = [2, 3]
    bases = [float(sum_of(a[part].tobytes())) for a, part in zip(agreed, (slice(0, 2), slice(2, 4)), strict=True)]
    rules, layout = Options(slack=0, exchange="parameters"), make_layout(4, 2, "float16", may_be_whole=True)
    assert alone(layout, rules, initial, 2) == [
        HELLO,
        ("part", 1, (0, 2), "float16", {"b": bases[0]}, [1, 1]),
        ("part", 2, (2, 4), "float16", {"b": bases[1]}, [3, 3]),
        ("part", 3, (0, 2), "raw", None, [4, 5]),
        ("part", 4, (2, 4), "raw", None, [6, 7]),
        ("goodbye", 4, {}),
    ]


def test_an_exact_codec_sends_the_parameters_themselves():
    initial = np.array([1, 2, 3, 4], np.float32)
    assert alone(make_layout(4), Options(slack=0, exchange="parameters"), initial, 2) == [
        HELLO,
        ("part", 1, (0, 4), "raw", None, [2, 3, 4, 5]),
        ("part", 2, (0, 4), "raw", None, [4, 5, 6, 7]),
        ("part", 3, (0, 4), "raw", None, [4, 5, 6, 7]),
        ("goodbye", 3, {}),
    ]


def test_with_automatic_parts_each_part_has_the_number_in_force_and_the_proposal():
    found = alone(make_layout(16, "auto"), Options(slack=0), np.zeros(16, np.float32), 1)
    assert found[1] == ("part", 1, (0, 2), "raw", {"p": 8.0, "w": 8.0}, [1, 1])


# --- joiners ---------------------------------------------------------------------------------------


def peer_publishes(bus, layout, round, values):
    bus.publish(encode_vector(layout, "part", round, Slice(0, 4), np.full(4, values, np.float32)))


def test_a_helper_publishes_admit_and_gives_its_state():
    """The test plays workers 1 and 2 by hand; worker 2 asks for the state."""
    layout, hub = make_layout(4), MemoryHub()
    helper, one, two = (hub.bus(w, tuple({0, 1, 2} - {w}), f"life-{w}") for w in range(3))
    exchange = Exchange(
        helper, layout, np.zeros(4, np.float32), Options(slack=0, exchange="gradients"), lambda line: None
    )
    for bus in (one, two):
        # The reader would drop a worker without a lease at its first look.
        bus.acquire_lease(Lease(bus.worker, bus.incarnation, "host", 1, ""), 600.0, lambda old: True)
        bus.publish(encode_fields(layout, "hello", 0, {"is_joining": bus is two, "is_replaying": False}))
    peer_publishes(one, layout, 1, 1)
    two.send(0, encode_fields(layout, "want", 0, {}))
    try:
        exchange.start(Start("together", 0, {1: "life-1"}), 0)
        exchange.exchange(np.ones(4, np.float32))
        exchange.roster.until(lambda: exchange._inbox._requests, lambda: "the request", 20)
        peer_publishes(one, layout, 2, 5)
        exchange.exchange(np.ones(4, np.float32))
        weights = {"model": np.arange(4, dtype=np.float32)}
        exchange.serve(lambda: (weights, {"samples": 640}))
        exchange.leave()
    finally:
        exchange.close()
    assert log(hub, 0, "life-0")[:4] == [
        HELLO,
        ("part", 1, (0, 4), "raw", None, [1, 1, 1, 1]),
        ("part", 2, (0, 4), "raw", None, [1, 1, 1, 1]),
        ("admit", 2, {"worker": 2, "incarnation": "life-2"}),
    ]
    # The board has the name of the joiner's incarnation.
    facts, model, norms, ratios = (
        (msgpack.unpackb(head), payload) for head, payload in hub.boards[0, "life-0", "life-2"][0]
    )
    assert facts[0]["k"] == "facts" and msgpack.unpackb(facts[1]) == {
        "round": 2,
        "applied": 2,
        "values": {"samples": 640},
        "rule": {"offences": []},
        "stop_at": None,
        "cursors": {"1": ["life-1", 2, 3]},
        "parts": {},
        # Behind part 2 and before the admissions, which the joiner must read.
        "sequence": 3,
    }
    assert (model[0]["k"], model[0]["c"], model[1]) == ("model", "raw", np.arange(4, dtype="<f4").tobytes())
    # The screen of own: immediate holds the norms of the peers and the own one.
    assert norms[0]["k"] == "rule.norms"
    assert sorted(np.frombuffer(norms[1], "<f4").tolist()) == 60 * [0] + [2, 2, 2, 10]
    assert ratios[0]["k"] == "rule.norm_ratios" and len(ratios[1]) == 256


@pytest.mark.slow
def test_a_joiner_publishes_a_greeting_and_asks_its_helper():
    layout, hub = make_layout(4), MemoryHub()
    helper, joiner = (hub.bus(w, (1 - w,), f"life-{w}") for w in range(2))
    exchange = Exchange(joiner, layout, np.zeros(4, np.float32), Options(slack=0), lambda line: None)
    helper.follow(1, "life-1")
    taken = {}

    # The helper answers at the first look of the joiner.
    def answer(peer, sought, after, plain=joiner.stream_round):
        if not taken:
            # The greeting may come alone, before the proposal is sent.
            while not (proposals := [e for e in helper.receive(0, 20.0) if e.is_direct]):
                pass
            (proposal,) = proposals
            taken.update(header=msgpack.unpackb(proposal.header), asked=msgpack.unpackb(proposal.payload))
            vectors = {
                "model": np.ones(4, np.float32),
                **dict.fromkeys(("rule.norms", "rule.norm_ratios"), np.zeros(64, np.float32)),
            }
            facts = {"round": 6, "applied": 6, "values": {"samples": 1}, "rule": {"offences": []}, "stop_at": 9}
            facts |= {"cursors": {"1": ["gone", 1, 1]}, "parts": {}, "sequence": 17}
            sizes = {name: vector.size for name, vector in vectors.items()}
            post_state(helper, state_layout(b"testtest", sizes), "life-1", 0, vectors, facts)
        return plain(peer, sought, after)

    joiner.stream_round = answer
    try:
        found = exchange.start(
            Start("join", 0, {0: "life-0"}, 0), 0, {"model": 4}, lambda arrays, values: taken.update(arrays | values)
        )
        assert found == 6
        exchange.leave()
    finally:
        exchange.close()
    assert taken["header"] | {"z": b""} == {
        "v": 5, "k": "want", "r": 0, "i": 0, "n": 1, "a": 0, "b": 0, "f": b"testtest", "c": "map", "z": b""
    }  # fmt: skip
    assert taken["asked"] == {} and taken["model"].tolist() == [1, 1, 1, 1]
    assert taken["samples"] == 1 and exchange.roster.stop_at == 9
    assert log(hub, 1, "life-1") == [
        ("hello", 0, {"is_joining": True, "is_replaying": False}),
        ("hello", 6, {"is_joining": False, "is_replaying": False}),
        ("goodbye", 6, {}),
    ]


def test_the_hello_of_a_worker_before_it_begins():
    hub = MemoryHub()
    bus = hub.bus(0, (1,), "life-0")
    meeting = Rendezvous(
        bus, {"seed": 3, "mode": "x"}, Options(lease_s=20, timeout_s=1), print, print, Policy(peer_info={"samples": 7})
    )
    meeting.claim([4, 8])
    meeting.close()
    assert hub.states == {
        (0, "life-0"): {
            "hello": msgpack.packb(
                {"agreed": {"seed": 3, "mode": "x"}, "checkpoints": [4, 8], "peer_info": {"samples": 7}}
            )
        }
    }


# --- the questions to a Redis ----------------------------------------------------------------------


class Listening:
    """A link that answers nothing and keeps the questions."""

    def __init__(self):
        self.asked = []

    def send_small(self, text):
        self.asked.append(text)

    def has_news(self):
        return False

    def read(self):
        return None

    def close(self):
        pass


def test_the_next_entries_are_asked_for_in_one_command(monkeypatch):
    link = Listening()
    monkeypatch.setattr(client, "open_link", lambda *_: link)
    reader = client.OutboxReader(unlocated_client(), "host:1", BusyTimer(), Authenticator(None, Keys("r"), print))
    reader.follow(1, "a1", 41, "out1", "to1")
    reader.follow(2, "a2", 0, "out2", "to2")
    assert reader.receive(0.25, 100_000) == []
    expected = ["XREAD", "COUNT", "2", "BLOCK", "250", "STREAMS", "out1", "to1", "out2", "to2", "41-0"] + 3 * ["0-0"]
    words = link.asked[0].decode().split("\r\n")
    assert words[0] == f"*{len(expected)}" and words[2::2] == expected
    assert [int(word[1:]) for word in words[1:-1:2]] == [len(word) for word in expected]
    # The reader asks for large entries one at a time. The server waits for a second at most.
    for timeout_s, block_ms in ((7.0, b"1000"), (0.0, b"1")):
        reader.receive(timeout_s, 10**7)
        assert [link.asked[-1].split(b"\r\n")[n] for n in (6, 10)] == [b"1", block_ms]


# --- the modes with a leader -----------------------------------------------------------------------


ANNOUNCED = ("cohort", "model", "steps", "digest", "sampled")


def two_buses(hub):
    return [hub.bus(worker, (1 - worker,), f"life-{worker}") for worker in range(2)]


def shapes(hub):
    """The keys of the maps and of the small numbers, and the codec of the vectors, of each published kind."""
    found = {}
    for stream in hub.streams.values():
        for _, head, payload in stream.entries:
            fields = msgpack.unpackb(head)
            is_map = fields["c"] == "map"
            keys = msgpack.unpackb(payload) if is_map else fields.get("x", {})
            found.setdefault(fields["k"], set()).add((fields["c"], *keys))
    return found


def boards(hub):
    """The vectors on each board of worker 0, by round."""
    return {
        board: {round: [msgpack.unpackb(head)["k"] for head, _ in entries] for round, entries in rounds.items()}
        for (worker, _, board), rounds in hub.boards.items()
        if worker == 0
    }


def test_the_messages_of_federated_workers():
    settings = federated.experiment(2, local_steps=1, codec="float16", sampling="balanced", leader_trains=True)
    hub = MemoryHub()
    federated.Fleet(settings, two_buses(hub)).run(1)
    assert shapes(hub) == {
        "hello": {("map", "is_joining", "is_replaying")},
        "goodbye": {("map",)},
        "round_start": {("map", "term", "stop_at", "void", *ANNOUNCED)},
        "round_end": {("map", "term", "stop_at", "void", "model", "steps")},
        "result": {("float16", "term", "d_loss", "g_loss", "exponent")},
    }
    expected = {"round_start": {1: ["model"]}, "round_end": {1: ["model", "smooth"]}, "reference/model": {1: ["model"]}}
    assert boards(hub) == expected


def test_the_messages_of_multi_discriminator_workers():
    settings = md.experiment(2, swap_every=1, feedback_codec="float16")
    hub = MemoryHub()
    md.Fleet(settings, two_buses(hub)).train(2)
    assert shapes(hub) == {
        "hello": {("map", "is_joining", "is_replaying")},
        "goodbye": {("map",)},
        "round_start": {(*("map", "term", "stop_at", "void"), *ANNOUNCED, "is_swap")},
        "round_end": {("map", "term", "stop_at", "void", "model", "steps")},
        "result": {("float16", "term", "d_loss", "g_loss", "exponent")},
        "swap": {("raw", "discriminator")},
    }
    # The generator with its average, and its moments for those that may lead.
    state, moments = {2: ["model", "smooth"]}, {2: ["moments"]}
    assert boards(hub) == {
        "round_start": {1: ["asked"], 2: ["asked"]},
        "shared": state,
        "shared.moments": moments,
        "round_end": state,
        "round_end.moments": moments,
    }
