"""Mutants of the reading of a person's pictures: parts, names, damage, values, and which data it was."""

from tests.mutants.mutant import Mutant

LAYOUT, CHECK, FOLDER, TREE, SETUP = (
    "degan/data/folder/layout.py",
    "degan/data/folder/check.py",
    "degan/data/folder/source.py",
    "degan/data/folder/tree.py",
    "degan/core/job/setup.py",
)
TESTS = "tests/degan/data"

MUTANTS = (
    Mutant(
        "the names of parts in lower case only",
        "degan/data/folder/conventions.py",
        "name.strip().casefold()",
        "name.strip()",
        f"{TESTS}/test_layout.py::test_the_usual_pairs_are_parts_and_no_classes",
    ),
    Mutant(
        "a doubtful pair is two classes",
        LAYOUT,
        "    _refuse_ambiguous_names(folder)\n",
        "",
        f"{TESTS}/test_layout.py::test_folders_that_could_be_a_pair_of_parts_stop",
    ),
    Mutant(
        "the validation part measures although there is a test part",
        LAYOUT,
        "for part_role, part in tests.items() if part.filled",
        "for part_role, part in reversed(tests.items()) if part.filled",
        f"{TESTS}/test_layout.py::test_of_three_parts_the_third_is_for_validation",
    ),
    Mutant(
        "a folder behind a link is not followed",
        TREE,
        "return entry.stat()",
        "return entry.stat(follow_symlinks=False)",
        f"{TESTS}/test_layout.py::test_links_to_folders_and_files_are_followed",
    ),
    Mutant(
        "names count as the disk has them",
        "degan/data/names.py",
        'unicodedata.normalize("NFC", name)',
        "name",
        f"{TESTS}/test_names.py::test_a_copy_with_other_forms_of_the_accents_splits_alike",
    ),
    Mutant(
        "the cache does not look at the time of change",
        TREE,
        "return self.size, self.mtime_ns, self.ctime_ns, self.inode",
        "return (self.size,)",
        f"{TESTS}/test_check.py::test_only_what_is_new_or_changed_is_opened",
    ),
    Mutant(
        "the digest is of the ends of a file",
        CHECK,
        "            digest.update(stream.read(_BLOCK_BYTES))",
        "            stream.read(_BLOCK_BYTES)",
        f"{TESTS}/test_parts.py::test_a_folders_digest_sees_the_content_of_uncompressed_pictures",
    ),
    Mutant(
        "a file that was cut off is not decoded",
        CHECK,
        "if must_decode or may_be_cut or",
        "if must_decode or",
        f"{TESTS}/test_check.py::test_a_damaged_picture_of_either_part_is_found_before_any_step",
    ),
    Mutant(
        "the range of the training part alone",
        FOLDER,
        "ranges = ranges_of(files.values())",
        "ranges = ranges_of(files[file] for file in train)",
        f"{TESTS}/test_pixels.py::test_the_scale_is_that_of_all_pictures_of_both_parts",
    ),
    Mutant(
        "own pictures are not turned upright",
        "degan/data/custom/sample.py",
        "return ParsedSample(kind_of(given.mode), make_upright(given))",
        "return ParsedSample(kind_of(given.mode), given)",
        f"{TESTS}/test_own_samples.py::test_a_photograph_is_turned_as_in_a_folder",
    ),
    Mutant(
        "two samples are taken for a training and a test part",
        "degan/data/custom/forms.py",
        "if not are_labels(first, second) and not (is_item(first) and is_item(second)):",
        "if not are_labels(first, second):",
        f"{TESTS}/test_own_forms.py::test_two_samples_are_no_pair_of_data_sets",
    ),
    Mutant(
        "the names of own classes are in the order of a map",
        "degan/data/custom/classes.py",
        "return tuple(str(by_index[str(number)]) for number in range(len(names)))",
        "return tuple(map(str, by_index.values()))",
        f"{TESTS}/test_own_forms.py::test_names_of_classes_of_any_type",
    ),
    Mutant(
        "workers do not compare their pictures",
        SETUP,
        '"data (digest)": found.digest',
        '"data (digest)": ""',
        f"{TESTS}/test_identity.py::test_workers_agree_on_the_pictures_of_a_common_split",
    ),
    Mutant(
        "own data of the usual ranges is scaled by each host alone",
        "degan/data/data_set.py",
        "scales={kind: str(scale) for kind, scale in self.scales.items()},",
        "scales={kind: str(scale) for kind, scale in self.scales.items() if not scale.is_usual},",
        f"{TESTS}/test_identity.py::test_own_data_may_differ_in_pictures_and_not_in_kind",
    ),
    Mutant(
        "the test part may be of another reading than the training part",
        "degan/metrics/evaluate.py",
        "        train.check_unchanged(test.data_digest)\n",
        "",
        f"{TESTS}/test_identity.py::test_a_folder_that_changes_during_the_run_stops_it_at_the_evaluation",
    ),
    Mutant(
        "a resume with any data",
        "degan/storage/artifacts/checkpoints.py",
        "elif digest != found.digest:",
        "elif not digest:",
        f"{TESTS}/test_identity.py::test_a_resume_with_other_pictures_of_the_same_number_is_refused",
    ),
)
