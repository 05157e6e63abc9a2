"""Custom pairs, Lightning modules, unused names and notebooks."""

from tests.mutants.mutant import Mutant

FORMS = "tests/degan/models/test_input_forms.py"
LIGHTNING = "tests/degan/models/test_lightning.py"
NOTEBOOK = "tests/degan/test_notebook.py"

MUTANTS = (
    Mutant(
        "a generator that takes labels gets another class",
        "degan/models/conditional.py",
        "encode_labels(self.encoding, labels, self.classes, latents)",
        "encode_labels(self.encoding, labels * 0, self.classes, latents)",
        f"{FORMS}::test_networks_that_take_labels_get_them_and_no_more_parameters",
    ),
    Mutant(
        "a scheduler by epochs steps after every batch",
        "degan/training/tasks/custom_schedule.py",
        "(epoch_steps if is_by_epoch else 1)",
        "1",
        f"{LIGHTNING}::test_a_scheduler_runs_as_in_the_plain_loop_also_after_a_checkpoint_or_a_join",
    ),
    Mutant(
        "a resume begins the schedule again",
        "degan/training/tasks/custom_optimiser.py",
        'self.taken = state.pop("taken", 0)',
        'state.pop("taken", 0)',
        f"{LIGHTNING}::test_a_scheduler_runs_as_in_the_plain_loop_also_after_a_checkpoint_or_a_join",
    ),
    Mutant(
        "a function's local variable counts as a use of the loss",
        "degan/parsing/hook_names.py",
        "one.is_global() and one.is_referenced()",
        "one.is_referenced()",
        "tests/degan/parsing/test_hook_names.py::test_a_name_that_is_no_hook_changes_nothing",
    ),
    Mutant(
        "a criterion that the loss calls counts as unused",
        "degan/parsing/unused_names.py",
        "used += reads.get(name, set()) - set(used)",
        "pass",
        "tests/degan/parsing/test_unused_names.py::test_names_that_are_used_or_unlike_a_part_pass",
    ),
    Mutant(
        "a notebook shows the name of a folder as markup",
        "degan/reports/templates/notebook.html",
        "{{ folder }}",
        "{{ folder|safe }}",
        f"{NOTEBOOK}::test_a_run_displays_itself_and_the_users_text_stays_text",
    ),
)
