"""Mutants on the way from the settings to the result, by kind. The tests of each kind cover more than these lines."""

from tests.mutants.mutant import Mutant

MEMORY, OPTIMISERS, PROTECTIONS, ROOM, SHARDS = (
    f"tests/wiring/test_{name}.py" for name in ("memory", "optimisers", "protections", "room", "shards")
)
RESUME = f"{PROTECTIONS}::test_a_run_resumes_from_the_step_that_the_docs_and_the_launcher_name"
AGREED = f"{PROTECTIONS}::test_each_protection_keeps_a_resumed_run_as_its_sites_have_agreed"
OUTLIER = "tests/degan/core/runtime/test_replicas.py::test_at_each_choice_the_first_worker_yields_if_it_is_the_outlier"
REPLICAS = "degan/core/runtime/partial_exchange/replicas.py"

MUTANTS = (
    # --- the settings of the optimiser ---
    Mutant(
        "SOAP gets no weight decay",
        "degan/training/optim/optimisers.py",
        "settings.betas, settings.decay, delay, every)",
        "settings.betas, 0.0, delay, every)",
        OPTIMISERS,
    ),
    Mutant(
        "SOAP gets no refresh delay",
        "degan/training/optim/optimisers.py",
        "settings.decay, delay, every)",
        "settings.decay, 0, every)",
        OPTIMISERS,
    ),
    Mutant(
        "the rates of local weights do not fall with the steps",
        "degan/training/learner/gradient_learner.py",
        "optimisers[name].decay_after = self._optimiser.decay_after",
        "optimisers[network_of(name)].decay_after = self._optimiser.decay_after",
        OPTIMISERS,
    ),
    Mutant(
        "the EMA of local weights has no ramp",
        "degan/training/learner/gradient_learner.py",
        "1 - self._decay(self._local_ema_steps))",
        "1 - min(self._optimiser.ema_decay, (1 + self._local_ema_steps) / (10 + self._local_ema_steps)))",
        OPTIMISERS,
    ),
    # --- workers and max_workers ---
    Mutant(
        "SOAP's rates follow the room for newcomers",
        "degan/settings/recipes.py",
        "SOAP_RATES, settings.workers)",
        "SOAP_RATES, settings.max_workers)",
        ROOM,
    ),
    Mutant(
        "the decay of SOAP's rates follows the room for newcomers",
        "degan/settings/recipes.py",
        "and settings.workers > 1 and",
        "and settings.max_workers > 1 and",
        ROOM,
    ),
    Mutant(
        "a lone worker with room skips its exchange",
        "degan/core/runtime/partial_exchange/exchange_options.py",
        "if settings.max_workers > 1 or settings.is_script:",
        "if settings.workers > 1 or settings.is_script:",
        "tests/simulator/test_host_lists.py::test_a_lone_worker_with_room_ends_with_the_model_of_its_newcomer",
    ),
    Mutant(
        "with room, the best round waits for a removed worker",
        "degan/core/runtime/validation_board.py",
        "settings.splits_one_dataset, settings.workers)",
        "settings.splits_one_dataset, settings.max_workers)",
        ROOM,
    ),
    # --- own data or one dataset ---
    Mutant(
        "the plan divides each worker's own data",
        "degan/planning/draft.py",
        "if not self.settings.splits_one_dataset:",
        "if self.team.workers == 1:",
        SHARDS,
    ),
    Mutant(
        "a classifier's plan divides each worker's own data",
        "degan/planning/pretrained.py",
        "draft.shard_size * team.slowdown",
        "dataset.samples / team.workers * team.slowdown",
        SHARDS,
    ),
    Mutant(
        "a newcomer may take over a worker's own data",
        "degan/core/job/setup.py",
        "parts[: settings.workers] if settings.splits_one_dataset else ()",
        "parts[: settings.workers]",
        ROOM,
    ),
    # --- the protections at a resume ---
    Mutant(
        "a secure sum resumes as an unprotected run",
        "degan/settings/resuming.py",
        "return not (settings.has_noise or settings.privacy.has_secure_sum)",
        "return not settings.has_noise",
        RESUME,
    ),
    Mutant(
        "the launcher names a step to which waiting sites do not return",
        "launch/placement.py",
        "resuming.allows_absence(self.now)",
        "self.now.bus.begin_with is not None",
        RESUME,
    ),
    Mutant(
        "a site of a secure sum takes a peer's values",
        "degan/core/runtime/run_values.py",
        "settings.has_noise or settings.privacy.has_secure_sum",
        "settings.has_noise",
        AGREED,
    ),
    Mutant(
        "a script sends digests of its buffers in a study",
        "degan/features/script/outgoing.py",
        "_sends_updates(settings) and not is_site",
        "_sends_updates(settings)",
        "tests/degan/features/script/test_declarations.py::test_a_site_of_a_study_sends_no_digests_of_buffers",
    ),
    # --- the chosen worker is not the first ---
    Mutant("the final replica is the first", REPLICAS, "most_central(sketches)", "min(sketches)", OUTLIER),
    Mutant("an initialised layer is the first worker's", REPLICAS, "most_central(values)", "min(values)", OUTLIER),
    Mutant("a codebook is the first worker's", REPLICAS, "most_central(packed)", "min(packed)", OUTLIER),
    Mutant(
        "the final EMA is the first worker's",
        "degan/core/runtime/final_average.py",
        ":= most_central(sketches)",
        ":= min(sketches)",
        "tests/degan/core/runtime/test_final_average.py::test_all_workers_have_one_generator",
    ),
    Mutant(
        "an EMA that one worker updates is taken from the first",
        "degan/core/runtime/trained_averages.py",
        "found[bit] = workers",
        "found[bit] = sorted(masks)[: len(workers)]",
        "tests/degan/features/script/test_single_steps.py::test_an_ema_that_only_one_worker_updates_is_that_workers",
    ),
    # --- what must be released ---
    Mutant(
        "the parts of early sums are kept",
        "peers/exchange/early_sums.py",
        "            self._parts = {later: parts for later, parts in self._parts.items() if later > round}\n",
        "",
        MEMORY,
    ),
    Mutant(
        "the shifts of a round stay after it is applied",
        "peers/exchange/parameters.py",
        "own, self._shifts.pop(round, None))",
        "own, self._shifts.get(round))",
        MEMORY,
    ),
    Mutant(
        "an incarnation that is closed in its rendezvous keeps its hang watch",
        "peers/membership/lifecycle.py",
        "        if self._is_closed:\n            self.stop_watching()\n",
        "",
        "tests/peers/membership/test_lifecycle.py",
    ),
    Mutant(
        "a resume that fails after its rendezvous keeps its threads",
        "peers/averaging.py",
        "            self._life.close()\n            raise\n",
        "            raise\n",
        "tests/peers/test_streaming.py::test_a_resume_that_fails_after_the_rendezvous_leaves_no_hang_watch",
    ),
)
