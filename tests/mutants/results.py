"""Mutants of a study's results: whose figures and whose model the organiser and late sites get."""

from tests.mutants.mutant import Mutant

RESULTS, LIFE = (
    "tests/degan/features/study/test_results.py::",
    "tests/degan/features/study/test_life.py::test_any_order_of_events",
)

MUTANTS = (
    Mutant(
        "a record belongs to the seat of its slot",
        "degan/storage/runs/provenance.py",
        "if one.seat == seat]",
        "if slot == number]",
        "tests/degan/storage/runs/test_provenance.py",
    ),
    Mutant(
        "the study's batch size is no part of the experiment",
        "degan/storage/runs/provenance.py",
        "digest_of([relevant, settings.security.inputs])",
        "digest_of([relevant])",
        RESULTS + "test_a_second_experiment_moves_the_first_aside",
    ),
    Mutant(
        "a site that has taken a model votes for it",
        "degan/storage/runs/provenance.py",
        "[one for one in known if not one.is_taken] or known",
        "known",
        RESULTS + "test_sites_that_took_a_model_do_not_outvote_those_that_trained",
    ),
    Mutant(
        "the weights that arrive are not compared with the vote",
        "degan/core/runtime/final_model.py",
        "votes.accepts(settings, candidate.weights)",
        "True",
        RESULTS + "test_weights_that_are_not_those_of_their_mark_are_not_taken",
    ),
)
