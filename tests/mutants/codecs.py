"""Mutants of the codecs: another choice of values, positions that nobody writes, and options that get lost."""

from tests.mutants.mutant import Mutant

SPARSE = "peers/codecs/sparse.py"
REGISTER = "peers/codecs/registry.py"
OF_SPARSE = "tests/peers/codecs/test_sparse.py::"
OF_REGISTER = "tests/peers/codecs/test_registry.py::"

MUTANTS = (
    Mutant(
        "topk chooses among all values of a chunk",
        SPARSE,
        "block=min(2**16, int(43_690 / fraction))",
        "block=None",
        f"{OF_SPARSE}test_topk_sends_the_largest_of_each_65536_values",
    ),
    Mutant(
        "a position may come twice",
        SPARSE,
        "(positions[1:] > positions[:-1]).all()",
        "(positions[1:] >= positions[:-1]).all()",
        f"{OF_SPARSE}test_impossible_positions_are_refused",
    ),
    Mutant(
        "the rounding of int8_zstd gets lost",
        REGISTER,
        "PackedInt8(rounding",
        "PackedInt8('nearest'",
        f"{OF_REGISTER}test_an_option_changes_the_bytes",
    ),
    Mutant(
        "a codec is in no setting",
        REGISTER,
        '        "raw": Raw,\n',
        '        "raw": Raw,\n        "float32": Raw,\n',
        f"{OF_REGISTER}test_the_settings_offer_every_codec_by_the_name_that_builds_it",
    ),
)
