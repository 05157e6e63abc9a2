"""The register of codecs: the settings offer its names, every option arrives, and a mistake names its cause."""

from typing import get_args

import msgspec
import numpy as np
import pytest

from degan.settings.schema.modes import Mode
from degan.settings.schema.modes.partial_exchange import PartCodec
from peers.codecs.registry import build


def test_the_settings_offer_every_codec_by_the_name_that_builds_it():
    with pytest.raises(ValueError, match="codec 'int4'") as refused:
        build("int4")
    assert str(refused.value).partition("one of ")[2].split(", ") == list(get_args(PartCodec))
    assert [build(name, shapes=[(8, 9)]).name for name in get_args(PartCodec)] == list(get_args(PartCodec))


def test_no_mode_offers_an_unknown_codec():
    fields = [field for mode in get_args(Mode) for field in msgspec.structs.fields(mode) if "codec" in field.name]
    assert len(fields) > 5
    for field in fields:
        assert set(get_args(field.type)) <= set(get_args(PartCodec)) and field.default in get_args(field.type)


@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("topk", {"fraction": 0.5}),
        ("int8", {"rounding": "stochastic"}),
        ("int8_zstd", {"rounding": "stochastic"}),
        ("rank1", {"shapes": [(16, 16)]}),
    ],
)
def test_an_option_changes_the_bytes(name, options):
    values = np.random.default_rng(3).standard_normal(256).astype(np.float32)
    usual = {"shapes": [(8, 32)]} if name == "rank1" else {}
    assert bytes(build(name, **usual).encode(values)) != bytes(build(name, **options).encode(values))


@pytest.mark.parametrize(
    ("name", "options", "message"),
    [
        ("int8", {"rounding": "up"}, "'up'.* nearest, stochastic"),
        ("topk", {"fraction": 0.0}, r"fraction .*\(0, 1\].* 0.0"),
        ("topk", {"fraction": 2}, r"fraction .*\(0, 1\].* 2"),
        ("rank4", {}, "rank4 .*`shapes`"),
    ],
)
def test_a_wrong_option_is_refused(name, options, message):
    with pytest.raises(ValueError, match=message):
        build(name, **options)
