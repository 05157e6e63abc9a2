"""Mutants of settings: unused, not compared, or with other borders; the needs of a worker, and its checks."""

from tests.mutants.mutant import Mutant

REACH = "tests/degan/settings/test_settings_reach.py::test_every_setting_arrives"
EXCHANGE = f"{REACH}[partial_exchange-all]"
ROBUST = f"{REACH}[partial_exchange-robust]"
FEDERATED = f"{REACH}[federated-all]"
MULTI = f"{REACH}[multi_discriminator-all]"
RANGES = "tests/degan/settings/test_settings_ranges.py"
BORDER = f"{RANGES}::test_a_value_at_the_border_is_taken_as_it_is"
AGREED = "tests/degan/settings/test_settings_compared.py::test_every_setting_is_compared_as_the_page_promises"
UNDIGESTED = "tests/degan/migrations/test_undigested_settings.py"
SWEEP = "tests/launch/sweep/test_run_settings.py"
INCARNATIONS = "tests/degan/worker/test_worker_incarnations.py"
DOCTOR = "tests/degan/worker/test_doctor_figures.py"
PARTIAL = "degan/core/runtime/partial_exchange/exchange_options.py"
CONNECT = "degan/core/runtime/connect.py"

MUTANTS = (
    Mutant("the norm gate is dropped on the way", CONNECT, '        "norm_gate": bus.norm_gate,\n', "", EXCHANGE),
    Mutant(
        "a full Redis keeps the entries of a replay as if all workers needed them",
        "peers/exchange/layout.py",
        "states(options.keep_rounds), entries(min_rounds)",
        "states(options.keep_rounds), entries(options.keep_rounds)",
        "tests/peers/exchange/test_rules.py::test_how_many_entries_an_outbox_keeps",
    ),
    Mutant(
        "feedbacks travel with the codec of batches",
        "degan/core/runtime/rounds/protocol.py",
        "answer_codec(self.settings, learner, rehearsal)",
        "build_codec(self.settings.mode.codec)",
        MULTI,
    ),
    Mutant(
        "the codec need not be the same",
        "degan/settings/loading.py",
        "PRIVATE = tuple(_PRIVATE_DEFAULTS)",
        'PRIVATE = (*_PRIVATE_DEFAULTS, "mode.codec")',
        AGREED,
    ),
    Mutant(
        "an unused setting hides those that begin with its name",
        "degan/settings/loading.py",
        'omitted.isdisjoint((key, key.partition(".")[0]))',
        "key not in PRIVATE and not key.startswith(tuple(unused))",
        AGREED,
    ),
    Mutant(
        "the rates of one_shot's generators are not compared",
        "degan/settings/loading.py",
        " and experiment.mode.has_generators:",
        " and False:",
        AGREED,
    ),
    Mutant(
        "a hello has only what the digests have",
        "degan/core/runtime/meeting.py",
        "also_agreed=undigested(agreed)",
        "also_agreed={}",
        AGREED,
    ),
    Mutant(
        "a GAN's lr_scale changes stored digests",
        "degan/storage/runs/provenance.py",
        "agreed = as_hashed(digested(",
        "agreed = as_hashed(dict(",
        f"{UNDIGESTED}::test_the_digests_are_the_released_ones",
    ),
    Mutant(
        "a released checkpoint takes any rates",
        "degan/migrations/checkpoints.py",
        '"agreed": agreed | rates, "has_rates": True',
        '"unrecorded": RATES',
        "tests/degan/migrations/test_checkpoints.py::test_a_checkpoint_without_rates_has_those_of_its_folder",
    ),
    Mutant(
        "a result with other rates counts",
        "degan/storage/runs/provenance.py",
        ' and self.rates in ("", current.rates)',
        "",
        f"{UNDIGESTED}::test_a_result_counts_unless_it_is_known_to_have_another_value",
    ),
    Mutant(
        "a sweep's runs inherit the defaults of its file's mode",
        "launch/sweep/run.py",
        "yaml_text.dump(sweep.source)",
        "degan.settings.dump(sweep.base)",
        f"{SWEEP}::test_each_run_has_the_settings_of_degan_local",
    ),
    Mutant(
        "a begun run of a released sweep gets new defaults",
        "degan/migrations/sweeps.py",
        "return resolved, ()",
        "return source, shared",
        f"{SWEEP}::test_a_begun_run_keeps_inherited_defaults_and_is_not_compared_with_others",
    ),
    Mutant(
        "a new mode inherits a default that it cannot take",
        "degan/settings/loading.py",
        "set(_invalid_defaults(block, before, chosen))",
        "set()",
        f"{SWEEP}::test_stored_settings_drop_a_default_that_another_mode_lacks",
    ),
    Mutant(
        "the last of two equal keys counts",
        "degan/settings/yaml_text.py",
        "if isinstance(value, Hashable) and first.setdefault(value, key) is not key:",
        "if False:",
        "tests/degan/settings/test_yaml_text.py::test_a_key_given_twice_is_refused_with_both_lines",
    ),
    Mutant(
        "a password may have an @",
        "degan/settings/redis_urls.py",
        'r"[@\\[\\]\\s]|',
        'r"[\\[\\]\\s]|',
        "tests/degan/settings/test_redis_urls.py::test_a_password_with_a_character_of_urls_must_be_encoded",
    ),
    Mutant(
        "a message shows the password of a URL",
        "degan/errors.py",
        "text = without_passwords(super().__str__())",
        "text = super().__str__()",
        "tests/degan/settings/test_redis_urls.py::test_no_message_has_the_password_of_a_url",
    ),
    Mutant(
        "the average may stand still",
        "degan/settings/schema/models.py",
        "    ema_decay: Fraction = 0.999",
        "    ema_decay: Weight = 0.999",
        f"{RANGES}::test_a_value_beyond_the_border_is_refused_by_its_key",
    ),
    Mutant(
        "a default is another",
        "degan/settings/schema/bus.py",
        "    finish_timeout_s: Seconds = 60.0",
        "    finish_timeout_s: Seconds = 600.0",
        f"{RANGES}::test_every_default_is_as_written_here",
    ),
    Mutant(
        "the next incarnation takes over once more",
        "degan/core/job/incarnation.py",
        'resume="latest", may_take_over=False, ',
        'resume="latest", ',
        f"{INCARNATIONS}::test_a_worker_that_was_away_for_too_long_begins_another_incarnation_with_its_checkpoint",
    ),
    Mutant(
        "a node is held against one of its workers",
        "degan/core/runtime/connect.py",
        "needed_bytes=len(workers) * needs.redis_bytes",
        "needed_bytes=needs.redis_bytes",
        f"{DOCTOR}::test_the_needs_of_a_worker_are_those_of_its_mode",
    ),
    Mutant(
        "the outbox has room for other states than are sent",
        PARTIAL,
        "(settings.checkpoint_every, run.evaluate_every, run.snapshot_every)",
        "(settings.checkpoint_every, run.snapshot_every)",
        EXCHANGE,
    ),
    Mutant(
        "the wrong half precision is refused where Adam's moments travel",
        "degan/settings/schema/modes/federated.py",
        'if has_moments and self.codec == "float16"',
        'if has_moments and self.codec == "bfloat16"',
        "tests/degan/settings/test_settings_together.py::test_settings_that_do_not_fit_together",
    ),
    Mutant(
        "a site gets the fixes of an administrator",
        "peers/wording.py",
        "_wording_stack[-1].fixes.get(code) or fill_template(template)",
        "fill_template(template)",
        "tests/degan/settings/test_peers_wording.py::test_an_error_has_one_code_and_the_words_of_its_reader",
    ),
    Mutant(
        "the events of an earlier start count",
        "degan/storage/runs/events.py",
        "events[starts[-1] + 1 :]",
        "events[starts[0] + 1 :]",
        "tests/degan/storage/runs/test_state.py::test_a_new_start_ends_the_earlier_events_also_behind_half_a_line",
    ),
    Mutant(
        "a refused worker records its error in the folder of the one that runs",
        "degan/core/job/console.py",
        "if _is_same_file(folder / LOG, self._stderr.stream):",
        "if folder.is_dir():",
        "tests/degan/storage/runs/test_state.py::test_an_early_error_is_recorded_only_under_a_launcher",
    ),
)
