"""Mutants of the way in of an algorithm: its settings, its name, and the mistakes that show before anything runs."""

from tests.mutants.mutant import Mutant

SETTINGS = "tests/degan/settings/test_algorithms.py::"
CODE = "tests/degan/settings/test_code_option.py::"

MUTANTS = (
    Mutant(
        "the library's algorithm takes the place of an own one",
        "degan/settings/algorithms.py",
        "for tag in (*library_names(), *BY_TAG, *own)}",
        "for tag in (*own, *library_names(), *BY_TAG)}",
        f"{SETTINGS}test_an_own_algorithm_takes_the_place_of_one_of_the_library",
    ),
    Mutant(
        "stored settings do not name the base",
        "degan/settings/algorithms.py",
        "fields.append((DERIVES_FROM, Literal[base_tag], base_tag))",
        "pass",
        f"{SETTINGS}test_settings_are_read_again_without_the_code",
    ),
    Mutant(
        "an imported base is one of the file's algorithms",
        "degan/settings/algorithms.py",
        "if source.file == path or source not in bases else None",
        "if True else None",
        f"{CODE}test_an_algorithm_trains_unless_another_one_is_named",
    ),
    Mutant(
        "another default is not checked",
        "degan/settings/algorithm_fields.py",
        "default = getattr(to_struct({name: literal}, single_field_struct), name)",
        "default = literal",
        f"{SETTINGS}test_a_setting_that_does_not_fit_is_one_line_with_its_place",
    ),
    Mutant(
        "gradients and parameters are mixed up",
        "degan/settings/algorithm_fields.py",
        '{"combine": "gradients", "agree": "parameters"}',
        '{"agree": "gradients", "combine": "parameters"}',
        f"{SETTINGS}test_what_an_algorithm_exchanges_with_all_follows_from_its_method",
    ),
    Mutant(
        "a class with an unknown base has no unseen attributes",
        "degan/parsing/algorithm_checks.py",
        "if None in hierarchy or read & DYNAMIC_ATTRIBUTE_NAMES:",
        "if read & DYNAMIC_ATTRIBUTE_NAMES:",
        f"{SETTINGS}test_there_are_no_false_alarms",
    ),
    Mutant(
        "a state may have the name of a setting",
        "degan/parsing/algorithm_checks.py",
        "if attribute.attr in settings and isinstance(attribute.ctx, ast.Store):",
        "if False:",
        f"{SETTINGS}test_a_certain_mistake_is_one_line_with_its_place",
    ),
    Mutant(
        "the workers of another mode train with the algorithm of the file",
        "degan/settings/code_option.py",
        "if given is None or is_script(given) or experiment.mode.is_own or not algorithms_in(given):",
        "if True:",
        f"{CODE}test_an_algorithm_trains_unless_another_one_is_named",
    ),
    Mutant(
        "a class knows its base below itself",
        "degan/parsing/syntax_trees.py",
        "if one.lineno < before]",
        "]",
        f"{SETTINGS}test_an_own_algorithm_takes_the_place_of_one_of_the_library",
    ),
)
