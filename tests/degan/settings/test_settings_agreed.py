"""The agreement of workers that meet: the kinds of blocks, the other agreed values, and their fingerprint."""

import re
import threading
from types import SimpleNamespace

import msgspec
import pytest
import torch

import degan.settings
from degan import assemble
from degan.assemble_outgoing import outgoing_of
from degan.core.runtime.connect import agreed_values, fingerprint
from degan.core.runtime.context import Context
from degan.storage.runs.folder import Run
from degan.training.gan.gan_pair import GanPair
from peers.errors import DisagreementError
from tests.degan.settings.test_settings_compared import PRIVATE
from tests.degan.settings.test_settings_ranges import KINDS, USUAL
from tests.support.fleets import in_threads, memory_buses
from tests.support.leaves import leaves, plain, tag_key

TINY = {"name": "mlp", "latent": 2, "hidden": 3, "image_size": 4}
PAIR = SimpleNamespace(facts={"model (number of values)": 77, "model (sample shape)": [1, 8, 8]})


def differing(one: dict, two: dict) -> set[str]:
    return {key for key in one.keys() | two.keys() if one.get(key, msgspec.UNSET) != two.get(key, msgspec.UNSET)}


@pytest.mark.parametrize("block", KINDS)
def test_the_kind_of_a_block_is_agreed_on(block):
    key = re.sub(r"\[\w+\]", "", block)
    for kind in KINDS[block]:
        usual = USUAL.get(block, "mlp")
        one, two = (degan.settings.agreed(degan.settings.build(plain(f"{block}[{name}].x"))) for name in (usual, kind))
        assert (f"{key}.{tag_key(key)}" in differing(one, two)) == (kind != usual)


def test_the_agreement_besides_the_settings():
    settings = degan.settings.build(plain("seed"))
    found = agreed_values(settings, PAIR, {"data (classes)": ["a"], "data (samples)": 5})
    more = {
        "data (classes)": ["a"],
        "data (samples)": 5,
        "protocol": 5,
        "model (number of values)": 77,
        "model (sample shape)": [1, 8, 8],
        "peers (how many)": 4,
    }
    assert {key: found[key] for key in more} == more
    assert found.keys() - more.keys() == {leaves()[p].key for p in leaves() if p in found} | {
        leaf.key for leaf in leaves().values() if leaf.path.startswith(("mode[partial", "model[mlp]"))
    } - {"mode.route", "mode.local_time_s", "mode.lookahead_scale"} | {"mode.name", "model.name", "data.split.kind"}
    # The number of workers counts, not their addresses.
    for peers, expected in ((4, set()), (["redis://a"] * 4, set()), (3, {"peers (how many)"})):
        assert (
            differing(
                degan.settings.agreed(settings),
                degan.settings.agreed(degan.settings.build(plain("seed") | {"peers": peers})),
            )
            == expected
        )


def test_values_are_compared_as_the_wire_gives_them_back():
    """A tuple comes back as a list, and null comes back as null."""
    settings = degan.settings.build(plain("optimiser.betas", [0.1, 0.2]))
    found = degan.settings.agreed(settings)
    assert found["optimiser.betas"] == [0.1, 0.2] and isinstance(found["optimiser.betas"], list)
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(found)) == found


def test_the_fingerprint_is_eight_bytes_of_all_that_was_agreed_in_any_order():
    found = fingerprint({"a": 1, "b": 2})
    assert len(found) == 8 and found == fingerprint({"b": 2, "a": 1})
    assert len({found, fingerprint({"a": 2, "b": 1}), fingerprint({"a": 1}), fingerprint({"a": 1, "c": 2})}) == 4


def test_settings_that_do_not_load_are_shared_without_what_is_private():
    flat = {key: "x" for key in sorted(set(PRIVATE) - {"peers"})} | {"seed": 7, "mode.slack": 2}
    blocks: dict = {"peers": 4}
    for key, value in flat.items():
        *path, last = key.split(".")
        block = blocks
        for part in path:
            block = block.setdefault(part, {})
        block[last] = value
    assert Run(plain=blocks).shared_settings == {"seed": 7, "mode.slack": 2, "peers (how many)": 4}


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["partial_exchange", "federated", "multi_discriminator", "gossip", "cellular"])
def test_two_workers_that_differ_in_a_codec_refuse_each_other_by_its_key(mode, monkeypatch):
    monkeypatch.setattr("peers.membership.rendezvous.SEEN_S", 0.0)
    waiting = memory_buses(2)
    monkeypatch.setattr("degan.core.runtime.peer_runner.open_bus", lambda settings, worker, *_, **__: waiting[worker])
    said, both_said = [], threading.Barrier(2)

    def meet(worker: int) -> None:
        codec = ("raw", "bfloat16")[worker]
        settings = degan.settings.build(plain(f"mode[{mode}].codec", codec, peers=2, model=TINY))
        peer_info = {"samples": 8, "histogram": [8]}
        pair = GanPair(settings, (1, 4, 4), worker, torch.device("cpu"))
        made = assemble.build(Context(settings, worker, pair, {}, peer_info, lambda line: None, outgoing_of(settings)))
        try:
            with pytest.raises(DisagreementError) as caught:
                made.begin([], {}, None)
            said.append(str(caught.value))
            # The other worker would not see a worker that leaves first.
            both_said.wait(60)
        finally:
            made.close()

    in_threads([lambda: meet(0), lambda: meet(1)])
    assert all("have different experiments: mode.codec is " in text for text in said) and len(said) == 2
