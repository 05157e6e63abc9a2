"""Mutants of a worker's records, of the reports, and of the launcher's supervision of a run."""

from tests.mutants.mutant import Mutant

LOOP, INCARNATIONS = "tests/degan/core/job/test_loop.py::", "tests/degan/core/job/test_loop_incarnations.py::"
ISOLATION = "tests/degan/core/job/test_isolation.py::"
REPORT, COMPARE = "tests/degan/reports/test_report_figures.py::", "tests/degan/reports/test_compare_figures.py::"
SUPERVISE, BOARD, PLAN = (
    "tests/launch/local/test_supervise.py::",
    "tests/launch/status/test_progress.py::",
    "tests/launch/local/test_plan.py::",
)

BUDGET = "tests/degan/core/job/test_budget.py::"

MUTANTS = (
    Mutant(
        "a poll takes a silent member for gone",
        "degan/core/runtime/poll.py",
        "mine.awaited | members",
        "mine.awaited",
        "tests/degan/core/runtime/test_poll.py::test_a_silent_peer_is_awaited_while_it_is_a_member",
    ),
    Mutant(
        "a resume forgets the samples since the last estimate",
        "degan/core/job/budget.py",
        "self._counted -= saved.spent.drawn",
        "pass",
        BUDGET + "test_a_stopped_run_keeps_its_budget_and_its_schedule_and_leaves_a_report",
    ),
    Mutant(
        "a restarted joiner has an untrained discriminator",
        "degan/core/runtime/partial_exchange/runner.py",
        "load(checkpoints[-1])",
        "pass",
        BUDGET + "test_a_worker_that_returns_takes_its_peers_length_and_rates_and_keeps_its_discriminator",
    ),
    Mutant(
        "the training time of a resumed run begins at zero",
        "degan/core/job/loop.py",
        '        self._trained_s = float(checkpoint.values.get("trained_s", 0.0))\n',
        "",
        INCARNATIONS + "test_a_resumed_run_goes_on_with_time_images_and_lines",
    ),
    Mutant(
        "a line's losses are the mean over all steps so far",
        "degan/core/job/monitor.py",
        "        self._losses.clear()\n",
        "",
        LOOP + "test_every_line_of_a_run",
    ),
    Mutant(
        "no line tells how many images were drawn",
        "degan/core/job/monitor.py",
        '"images": self._workload.drawn}',
        '"images": 0}',
        LOOP + "test_every_line_of_a_run",
    ),
    Mutant(
        "a checkpoint has the score of an earlier step",
        "degan/core/job/monitor.py",
        "self._score.get(step)",
        "next(iter(self._score.values()), None)",
        LOOP + "test_the_content_of_the_checkpoints",
    ),
    Mutant(
        "later checkpoints stay when an older one is gone on from",
        "degan/core/job/loop.py",
        "        self._set_aside_after(step)\n",
        "",
        INCARNATIONS + "test_lines_after_the_step_of_an_older_checkpoint_are_forgotten",
    ),
    Mutant(
        "the last picture is drawn before the rest is exchanged",
        "degan/core/job/loop.py",
        "        mode.finish()\n",
        "        monitor.show(step)\n        monitor.show = lambda *_: None\n        mode.finish()\n",
        LOOP + "test_the_files_of_a_run_and_what_they_show",
    ),
    Mutant(
        "the time at a cut counts as training",
        "degan/core/job/loop.py",
        "                monitor.show(step)\n",
        "                monitor.show(step)\n                self._trained_s += time.monotonic() - began_s\n",
        LOOP + "test_every_line_of_a_run",
    ),
    Mutant(
        "only the first measures, also where models differ",
        "degan/core/job/monitor.py",
        "if not self._evaluates(is_chosen):",
        "if not self._mode.is_first():",
        LOOP + "test_a_worker_that_is_not_first_leaves_the_runs_pictures_alone",
    ),
    Mutant(
        "a step that all stop after is synchronised only where something is due",
        "degan/core/job/loop.py",
        "if is_sync_point or stop.is_agreed:",
        "if is_sync_point:",
        INCARNATIONS + "test_a_step_that_all_stop_after_is_synchronised_though_nothing_is_due",
    ),
    Mutant(
        "a worker that is told to leave at the last step does not finish",
        "degan/core/job/stop.py",
        "if step == self._mode.length.last:",
        "if False:",
        INCARNATIONS + "test_the_last_step_is_an_end_and_no_stop",
    ),
    Mutant(
        "everybody's metrics are one worker's",
        "degan/storage/runs/journal.py",
        '"worker": self._worker',
        '"worker": 0',
        LOOP + "test_a_worker_that_is_not_first_leaves_the_runs_pictures_alone",
    ),
    Mutant(
        "the line of the checkpoint's own step is forgotten",
        "degan/storage/runs/journal.py",
        'line.get("step", 0) <= step',
        'line.get("step", 0) < step',
        INCARNATIONS + "test_lines_after_the_step_of_an_older_checkpoint_are_forgotten",
    ),
    Mutant(
        "a run in which a worker died ends well",
        "launch/local/supervise.py",
        "RunOutcome(1 if self._lost else 0)",
        "RunOutcome(0)",
        SUPERVISE + "test_a_death_is_reported_when_it_happens_and_again_at_the_end",
    ),
    Mutant(
        "a worker whose peers have finished is isolated",
        "peers/types.py",
        "bool(self.lost) and not self.live and not self.has_finished",
        "bool(self.lost) and not self.live",
        "tests/peers/exchange/test_bound.py::test_peers_that_said_goodbye_or_finished_leave_nobody_isolated",
    ),
    Mutant(
        "a lone worker deletes the checkpoints that its peers have",
        "degan/core/job/isolation.py",
        "return self._since is None or not self._keeps_all",
        "return True",
        ISOLATION + "test_the_checkpoints_of_the_time_together_are_kept_for_the_others",
    ),
    Mutant(
        "an isolated worker ends as if all were well",
        "degan/core/job/stop.py",
        "self.isolation.end(is_requested,",
        "self.isolation.end(True,",
        ISOLATION + "test_a_worker_that_is_alone_at_the_end_names_its_first_step_alone",
    ),
    Mutant(
        "two signals of a dropped connection end the step",
        "degan/core/job/process/signals.py",
        "HANGUP_WINDOW_S = 1.0",
        "HANGUP_WINDOW_S = 0.0",
        "tests/degan/worker/test_worker_incarnations.py::test_a_dropped_connection_hangs_up_more_than_once",
    ),
    Mutant(
        "a quiet worker's log is quiet too",
        "degan/utils/logs.py",
        "        self._logger.addHandler(self._file)\n",
        "        self._logger.addHandler(self._file)\n        self._file.setLevel(self._terminal.level)\n",
        "tests/degan/core/job/test_console.py::test_quiet_leaves_out_stages_and_progress_and_the_log_has_them",
    ),
    Mutant(
        "all workers use the first server",
        "launch/local/plan.py",
        "urls[number // self.per_process % len(urls)]",
        "urls[0]",
        PLAN + "test_each_worker_has_its_own_server_or_all_the_one",
    ),
    Mutant(
        "a counter that begins anew twice forgets its first incarnation",
        "degan/storage/runs/records.py",
        "value + base.get(key, 0.0) < before",
        "value < before",
        REPORT + "test_counters_that_began_again_twice",
    ),
    Mutant(
        "a comparison shows the best worker's distance",
        "degan/storage/runs/facts.py",
        "worst, diverged = (max, math.inf)",
        "worst, diverged = (min, math.inf)",
        COMPARE + "test_the_row_of_a_run",
    ),
    Mutant(
        "a median counts runs that did not reach their end",
        "degan/reports/pages/compare_data.py",
        "[entry for entry in self.entries if facts.has_reached_end(entry.run)] or self.entries",
        "self.entries",
        COMPARE + "test_a_median_and_its_spread",
    ),
    Mutant(
        "pages escape nothing",
        "degan/reports/page.py",
        "autoescape=True",
        "autoescape=False",
        "tests/degan/reports/test_report.py::test_text_from_a_file_is_escaped",
    ),
    Mutant(
        "old run folders keep an old word",
        "degan/migrations/statistics_keys.py",
        ', "muted": "banned"}\n# Reasons',
        "}\n# Reasons",
        "tests/degan/storage/runs/test_records.py::test_a_record_knows_only_todays_words",
    ),
)
