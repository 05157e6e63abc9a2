"""Mutants of cellular coevolution: selection, replacement, learning rates, the settings' ways, and the mixture."""

from tests.mutants.mutant import Mutant

POPULATION, MIXTURE, CELLULAR = (
    "degan/features/cellular/coevolution/population.py",
    "degan/features/cellular/coevolution/mixture.py",
    "degan/modes/cellular.py",
)
OF_POPULATION = "tests/degan/features/cellular/test_population.py::"
OF_MIXTURE = "tests/degan/features/cellular/test_mixture.py::"
OF_CELLS = "tests/degan/modes/test_cellular.py::"

MUTANTS = (
    Mutant(
        "a tournament takes the last one drawn",
        POPULATION,
        "return int(drawn[np.argmin(fitness[drawn])])",
        "return int(drawn[-1])",
        f"{OF_POPULATION}test_a_tournament_of_two_prefers_the_fitter_half",
    ),
    Mutant(
        "a child replaces an equally fit parent",
        POPULATION,
        "child if child_loss < old_loss else old",
        "child if child_loss <= old_loss else old",
        f"{OF_POPULATION}test_replacement "
        f"{OF_CELLS}test_of_equally_fit_individuals_the_old_one_stays_and_a_lone_cell_has_its_tournament",
    ),
    Mutant(
        "a loss that is no number is the best",
        POPULATION,
        "np.where(np.isfinite(losses), losses, np.inf)",
        "np.where(np.isfinite(losses), losses, -np.inf)",
        f"{OF_POPULATION}test_fitness_is_the_loss_over_the_opponents_and_no_number_is_the_worst",
    ),
    Mutant(
        "a mutated learning rate does not reach the optimiser",
        CELLULAR,
        "                self.gan.set_rate(role, rates[role])",
        "                pass",
        f"{OF_CELLS}test_mutated_learning_rates_reach_the_optimiser",
    ),
    Mutant(
        "the networks of a neighbour that is gone stay always",
        CELLULAR,
        'if self.absent == "drop":',
        'if self.absent == "":',
        "tests/degan/settings/test_settings_reach.py::test_the_networks_of_a_neighbour_that_is_gone_stay_or_go",
    ),
    Mutant(
        "a worse mixture takes the place of a better one",
        MIXTURE,
        "if new_score < best or math.isnan(best):",
        "if new_score > best or math.isnan(best):",
        f"{OF_MIXTURE}test_evolution_finds_the_weights_and_never_gets_worse",
    ),
    Mutant(
        "the samples of a mixture do not add up",
        MIXTURE,
        "[: total - rounded.sum()]",
        "[: 0]",
        f"{OF_MIXTURE}test_counts_by_largest_remainder",
    ),
)
