"""Mutants of reading zip, tar and Parquet files."""

from tests.mutants.mutant import Mutant

TESTS = "tests/degan/data/test_archives.py::"
READINGS = "tests/degan/data/test_ambiguous_layouts.py::"

MUTANTS = (
    Mutant(
        "archives: a stored run is listed by new rules",
        "degan/data/folder/source.py",
        "recorded.read if is_bound else listing.read",
        "listing.read",
        "tests/degan/data/test_recorded.py::test_a_run_keeps_what_it_has_recorded",
    ),
    Mutant(
        "archives: partial-test is trained on",
        "degan/data/folder/shards.py",
        '_HUB_AFFIX.sub("", folder)',
        "folder",
        READINGS + "test_split_folders_of_shards",
    ),
    Mutant(
        "archives: the encoding is not in the cache key",
        "degan/data/archives/index.py",
        "ZIP: options.zip_encoding",
        "ZIP: None",
        READINGS + "test_windows_names",
    ),
    Mutant(
        "archives: all numbered folders are shards",
        "degan/data/folder/ambiguities.py",
        "if are_shards and ",
        "if ",
        READINGS + "test_other_numbered_folders_stay_classes",
    ),
    Mutant(
        "archives: a member's checksum is not verified",
        "degan/data/archives/member.py",
        "zlib.crc32(content) != self.crc",
        "False",
        TESTS + "test_bad_zip_members",
    ),
    Mutant(
        "archives: a bomb is inflated",
        "degan/data/archives/member.py",
        "info).read(block.size)",
        "info).read()",
        TESTS + "test_a_bomb_is_not_inflated_beyond_its_declared_size",
    ),
    Mutant(
        "archives: a damaged header ends a tar file",
        "degan/data/archives/tar_file.py",
        "        _check_end(cast(IO[bytes], archive.fileobj), end)\n",
        "",
        TESTS + "test_other_bad_members",
    ),
    Mutant(
        "archives: a changed shard keeps its listing",
        "degan/data/archives/index.py",
        "cached.marks == marks and ",
        "",
        TESTS + "test_a_changed_shard_is_listed_again",
    ),
    Mutant(
        "archives: the label -1 is the last class",
        "degan/data/archives/parquet_file.py",
        ' if value >= 0 else ""',
        "",
        TESTS + "test_a_hub_snapshot",
    ),
    Mutant(
        "archives: an invitation hides a shard",
        "degan/data/folder/census.py",
        "{*read, *packed.find_archives(trees[own.exclude], own)}",
        "read",
        TESTS + "test_patients_span_shards_that_an_invitation_excludes",
    ),
)
