"""Mutants of run folders: the folder of one host, folders that are joined, and a new experiment file."""

from tests.mutants.mutant import Mutant

COLLECT, FRAGMENTS, NEW = (
    "tests/launch/hosts/test_collect.py::",
    "tests/degan/reports/test_fragments.py::",
    "tests/launch/test_new.py::",
)

DEATHS = "tests/degan/storage/artifacts/test_deaths.py::"
LONG = "tests/degan/storage/runs/test_long_runs.py::"

MUTANTS = (
    Mutant(
        "samples at the floor are copies",
        "degan/storage/runs/symptoms.py",
        "share > MAX_COPY_RATIO",
        "share >= MAX_COPY_RATIO",
        "tests/degan/storage/runs/test_symptoms.py::test_copies_are_above_twice_the_floor",
    ),
    Mutant(
        "an untrained generator has collapsed",
        "degan/storage/runs/symptoms.py",
        ">= WARMUP_BATCHES",
        ">= 0",
        "tests/degan/storage/runs/test_symptoms.py::test_classes_collapse_after_the_beginning",
    ),
    Mutant(
        "a symptom is logged again and again",
        "degan/core/job/progress.py",
        "self._reported |= {symptom.what for symptom in new}",
        "pass",
        "tests/degan/core/job/test_progress.py::test_each_symptom_is_one_warning",
    ),
    Mutant(
        "the old files of a mixture go before the new list is there",
        "degan/features/cellular/mixture_files.py",
        "        entries.append(",
        '        for old in (folder / FOLDER).glob("[0-9]*.safetensors"):\n'
        "            if old.name != Path(name).name:\n"
        "                old.unlink()\n"
        "        entries.append(",
        DEATHS + "test_a_mixture_is_the_old_or_the_new_one",
    ),
    Mutant(
        "the shorter of two copies of a worker is taken",
        "launch/hosts/collect.py",
        "_progress(part, number) > _progress(known, number)",
        "_progress(part, number) < _progress(known, number)",
        COLLECT + "test_of_two_copies_of_a_worker_the_longer_is_taken",
    ),
    Mutant(
        "two different records of a worker are mixed",
        "launch/hosts/collect.py",
        "[: len(shorter.stats[number])] != shorter.stats[number]",
        "[:0] != []",
        COLLECT + "test_two_different_records_of_a_worker_are_refused",
    ),
    Mutant(
        "a joined folder has the class counts of one host",
        "launch/hosts/collect.py",
        "            counts[number] = own[number]\n",
        "            pass\n",
        COLLECT + "test_shards_of_hosts_with_their_own_data",
    ),
    Mutant(
        "lines of a worker that went back are sorted",
        "launch/hosts/collect.py",
        "heapq.merge(*streams, key=lambda pair: pair[0])",
        "sorted((pair for lines in streams for pair in reversed(lines)), key=lambda pair: pair[0])",
        COLLECT + "test_lines_of_a_worker_that_went_back_stay_in_their_order",
    ),
    Mutant(
        "half a checkpoint is copied",
        "launch/hosts/collect.py",
        "if copied.is_dir() and not is_complete(copied):",
        "if False:",
        COLLECT + "test_a_checkpoint_that_is_not_whole_is_left_out",
    ),
    Mutant(
        "a process of another host is taken for the worker",
        "degan/utils/pid_files.py",
        "return os.path.samestat(os.stat(path), held)",
        "return True",
        COLLECT + "test_the_pid_of_a_copied_folder_means_nothing",
    ),
    Mutant(
        "a failure leaves the temporary folder",
        "degan/utils/atomic.py",
        "        shutil.rmtree(temporary, ignore_errors=True)\n",
        "        pass\n",
        COLLECT + "test_a_failure_leaves_nothing",
    ),
    Mutant(
        "a worker of another host is blamed",
        "degan/storage/runs/state.py",
        "        if number not in run.absent\n",
        "",
        FRAGMENTS + "test_a_worker_of_another_host_is_neither_silent_nor_dead",
    ),
    Mutant(
        "a sum over some workers is one over all",
        "degan/reports/text.py",
        "if run.absent else",
        "if not run.seen else",
        FRAGMENTS + "test_a_worker_of_another_host_is_neither_silent_nor_dead",
    ),
    Mutant(
        "a lost peer of another host is not told",
        "degan/storage/runs/facts.py",
        "if not run.absent or planned is None or",
        "if True or",
        FRAGMENTS + "test_a_peer_of_another_host_that_was_lost_is_told",
    ),
    Mutant(
        "a record has passwords",
        "degan/storage/runs/environment.py",
        "return without_passwords(json.dumps(info, indent=2)) + ",
        "return json.dumps(info, indent=2) + ",
        "tests/degan/storage/runs/test_environment.py::test_no_record_has_a_password",
    ),
    Mutant(
        "a new experiment file explains other defaults",
        "launch/new_text.py",
        "given.get(key, msgspec.to_builtins(value))",
        "given.get(key, field.default if key == 'slack' else msgspec.to_builtins(value))",
        NEW + "test_the_file_is_short_and_each_comment_has_the_value_of_the_run",
    ),
    Mutant(
        "a restart into thinned lines is not read again",
        "degan/storage/runs/records.py",
        "self.is_exact = False",
        "pass",
        LONG + "test_a_thinned_record_has_the_figures_of_all_lines",
    ),
    Mutant(
        "sums are those of the kept lines",
        "degan/storage/runs/records.py",
        "_add_sums(self.lines, self._left_out)",
        "_add_sums(self.lines, {})",
        LONG + "test_a_thinned_record_has_the_figures_of_all_lines",
    ),
)
