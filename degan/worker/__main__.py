"""`degan worker N`: one worker, on its host, until the last step."""

import argparse
import contextlib
import os
import platform
import sys
import traceback
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec.structs import replace

import degan.settings
from degan.core.job import failures
from degan.core.job.console import Console
from degan.core.job.isolation import IsolatedError
from degan.core.job.process.origin import OWN_PROCESS, ProcessContext
from degan.core.job.process.signals import Signals, ThreadSignals
from degan.errors import UsageError
from degan.settings import Experiment, code_option, default_file, extending, redis_urls
from degan.settings.credentials import check_closed, secret_file
from degan.settings.loading import find_experiment, read_blocks
from degan.settings.peers_wording import degan_wording
from degan.settings.schema.modes.local import Local
from degan.storage.runs import events, extension, next_command, run_id
from degan.utils.console import ISOLATED, USAGE_ERROR, Parser, open_streams
from degan.utils.option_checks import values_of
from degan.utils.paths import expand, run_folder
from degan.utils.rank import IN_TASK, Rank, launched_as, launcher_variables, size_warnings, worker_number

if TYPE_CHECKING:
    from degan.core.job.incarnation import Incarnation

RESUME_JOINED = "to resume, run the same command with the worker number {} and --resume latest"


def _parser() -> Parser:
    parser = Parser(prog="degan worker", description="Train one worker of an experiment, on this host.")
    parser.add_argument("number", nargs="?", help="this worker's number, from 0 (default: $RANK or a similar variable)")
    parser.add_argument(
        "--config",
        metavar="FILE",
        help="the experiment file, the same on every host (default: $DEGAN_CONFIG, else ./experiment.yaml)",
    )
    parser.add_argument("--out", metavar="DIR", help="the run folder (default: runs/NAME)")
    parser.add_argument("--set", action="append", default=[], metavar="a.b=c", help="override a setting")
    code_option.add_options(parser)
    parser.add_argument("--resume", metavar="latest|PATH", help="resume from a checkpoint")
    parser.add_argument("--minutes", metavar="N", type=float, help="with --resume: train N minutes more")
    parser.add_argument("--join", metavar="URL", help="join a running experiment through any member's Redis")
    parser.add_argument("--redis", metavar="URL", help="with --join: this worker's Redis (default: the member's)")
    parser.add_argument("--takeover", action="store_true", help="replace a worker of this number that still runs")
    parser.add_argument("--dry-run", action="store_true", help="check the settings, the data and the models, then stop")
    parser.add_argument(
        "--quiet", action="store_true", help="show only events, warnings and errors; log.txt has all lines"
    )
    parser.add_argument("--log-json", action="store_true", help="print each line as a JSON object")
    return parser


def main(argv: list[str], origin: ProcessContext = OWN_PROCESS) -> int:
    """Run one worker.

    Args:
        argv: the command-line arguments, without the program's name.
        origin: what the worker inherits from its process.

    Returns:
        0 when finished or stopped; 1 when the run failed; 2 for a usage error; 3 when the worker lost all its peers.
    """
    if not origin.is_thread:
        open_streams()
    own_args, script_args = code_option.split_script_args(argv)
    arguments = _parser().parse_args(own_args, argparse.Namespace(script_words=script_args))
    console = Console(arguments.quiet, arguments.log_json, origin.stream)
    signals = origin.signals or Signals()
    with (
        console.taking_over(is_thread_only=origin.stream is not None),
        console.beating(origin.is_thread),
        degan_wording(),
    ):
        try:
            return _run(arguments, console, origin, signals)
        except IsolatedError as error:
            console.error(str(error))
            return ISOLATED
        except (KeyboardInterrupt, SystemExit) as ending:
            # Ctrl-C raises only before a process's first step, and never in a thread.
            if isinstance(ending, KeyboardInterrupt) and not signals.has_begun and not origin.is_thread:
                console.log("stopped before the first step")
                console.record("stopped")
                return 0
            console.write("error", traceback.format_exc().rstrip())
            console.error("your code has ended the worker; let it return, or raise an error that says why")
            return 1
        except Exception as error:
            if (line := failures.explain(error)) is not None:
                console.error(line)
                return USAGE_ERROR
            console.write("error", traceback.format_exc().rstrip())
            console.error("this is a bug, please report the lines above")
            return 1


def _load_settings(file: str | None, arguments: argparse.Namespace, more: Sequence[str] = ()) -> Experiment:
    resumed = partial(run_folder, arguments.out) if arguments.resume else None
    return degan.settings.load(file, [*arguments.set, *more], code=arguments.code, resumed=resumed)


def _run(
    arguments: argparse.Namespace, console: Console, origin: ProcessContext, signals: Signals | ThreadSignals
) -> int:
    """Run the worker's incarnations; returns the exit code. Raises as `Incarnation.live`."""
    _check_join_options(arguments)
    if (rank := _rank_without_addresses(arguments, origin)) is not None:
        if not arguments.dry_run:
            from degan.worker import launched

            return launched.run(rank, arguments, console)
        arguments.number, arguments.set = str(rank.number), [*arguments.set, f"peers={rank.size}"]
        for name in launcher_variables(os.environ):
            del os.environ[name]
    with contextlib.ExitStack() as stack:
        settings, number, out = _identify(arguments, console, origin, partial(_serve, stack, console))
        url = _own_url(arguments, settings, number)
        if url is not None:
            check_closed(settings, number)
        if url is not None and secret_file(settings) and not arguments.dry_run and IN_TASK not in os.environ:
            from launch.hosts import own_node

            _serve(stack, console, settings, url)
            stack.callback(own_node.record_finish, settings, number, url, out.absolute() / f"w{number}")
        worker = _Worker(arguments, console, origin, signals, settings, number, out)
        return _run_script(worker) if code_option.is_script(arguments.code) else _train(worker)


def _own_url(arguments: argparse.Namespace, settings: Experiment, number: int) -> str | None:
    """The Redis on which the worker publishes, if it has one by name."""
    if isinstance(settings.peers, int) or isinstance(settings.mode, Local):
        return None
    if number < settings.places:
        return settings.peers[number]
    return arguments.redis and redis_urls.normalise_url(arguments.redis, "--redis")


def _serve(stack: contextlib.ExitStack, console: Console, settings: Experiment, url: str) -> None:
    """Keep the worker's own Redis running until the stack closes."""
    from launch.hosts import own_node

    stack.enter_context(own_node.serving(settings, url, console.log))


def _rank_without_addresses(arguments: argparse.Namespace, origin: ProcessContext) -> Rank | None:
    """This process's rank, if a launcher has started it, and the workers need a Redis that the user has not named."""
    rank = launched_as(os.environ)
    if rank is None or arguments.number is not None or arguments.join is not None or origin.settings is not None:
        return None
    file = degan.settings.file_for(arguments.config, os.environ, arguments.code)
    try:
        settings = _load_settings(file, arguments)
    except UsageError:
        # A setting may fit only the launcher's number of workers. Any other error recurs with that number.
        blocks = read_blocks(find_experiment(file)) if file else {}
        if not isinstance(blocks.get("peers", 1), int) or values_of(arguments.set, "peers"):
            raise
        return rank
    return rank if isinstance(settings.peers, int) and not isinstance(settings.mode, Local) else None


def _check_join_options(arguments: argparse.Namespace) -> None:
    if arguments.redis is not None and arguments.join is None:
        raise UsageError("--redis: only a worker that joins names its Redis so; add --join URL, or list it in `peers`")
    if arguments.resume and arguments.join is not None and arguments.number is None:
        raise UsageError("--resume: with --join, give the number that this worker got, as in its folder wN")
    if arguments.dry_run and arguments.join is not None and arguments.number is None:
        raise UsageError(
            "--dry-run: --join would spend a worker number; check the settings as worker 0, without --join"
        )


def _identify(
    arguments: argparse.Namespace, console: Console, origin: ProcessContext, serve: Callable[[Experiment, str], None]
) -> tuple[Experiment, int, Path]:
    """Find the worker's settings, number and run folder, and begin its log. `serve` starts a newcomer's Redis."""
    file = degan.settings.file_for(arguments.config, os.environ, arguments.code)
    settings = origin.settings or _load_settings(file, arguments)
    if code_option.is_script(arguments.code):
        from degan.features.script import starting

        starting.check_number(arguments.number)

    extending.check_option(settings, arguments.minutes, bool(arguments.resume))
    out = run_folder(arguments.out, settings.name)
    run_id.check(out)
    if arguments.join is None:
        number, source = worker_number(arguments.number, settings.places, os.environ, platform.node())
    else:
        from degan.worker.join import join

        load = partial(_load_settings, file, arguments)
        settings, number = join(load, arguments.number, arguments.join, arguments.redis, out, console.log, serve)
    if arguments.code and (secret := secret_file(settings)):
        # User code may change the working folder.
        path = str(expand(secret, "security.secret").absolute())
        settings = replace(settings, security=replace(settings.security, secret=path))

    console.set_worker(number, settings.seats)
    # User code may change the working folder.
    console.adopt((out.absolute() if arguments.code else out) / f"w{number}")
    if arguments.number is None and arguments.join is None:
        console.log(f"this is worker {number}, from {source}")
    is_by_hand = not console.is_launched and origin.settings is None and IN_TASK not in os.environ
    if arguments.resume and is_by_hand and arguments.join is None and not arguments.dry_run:
        from degan.worker.renumbering import renumber

        renumber(out, settings, number, console.log)
    if notice := default_file.script_notice(arguments.config, os.environ, arguments.code):
        console.log(notice)
    elif arguments.config is None and file is not None:
        console.log(f"the experiment is that of {file}")
    checkpoint = None if arguments.resume in (None, "latest") else Path(arguments.resume)
    settings = extension.extend(out, settings, arguments.minutes, console.log, checkpoint)
    if settings.recipe:
        from degan.settings import exchange_wording, fitting

        console.note(fitting.describe(settings, bool(arguments.resume)))
        console.log(exchange_wording.describe(settings))
    return settings, number, out


@dataclass
class _Worker:
    """The steps of a start that degan's own loop and a script share."""

    arguments: argparse.Namespace
    console: Console
    origin: ProcessContext
    signals: Signals | ThreadSignals
    settings: Experiment
    number: int
    out: Path

    @property
    def home(self) -> Path:
        return self.out / f"w{self.number}"

    def enter_project(self, noun: str) -> None:
        """Move into a copy of the user's project, if it needs one, and keep all paths valid."""
        start, code = Path.cwd(), self.arguments.code
        if not code:
            return
        from degan.project import remote_copy

        if entered := remote_copy.enter(code_option.parse_option(code)[0], self.out, self.settings):
            file, self.settings = entered
            self.out = start / self.out
            self.arguments.code = code_option.with_file(code, file)
            self.console.log(f"the {noun} works in {Path.cwd()}, a copy of its project")

    def first_incarnation(self, load_code: Callable[[_Worker], None]) -> Incarnation:
        # Torch takes seconds to load; a mistyped key is reported before that.
        self.console.write("stage", "starting: importing torch")
        from degan.assemble import assemble
        from degan.core.job.incarnation import Incarnation
        from degan.utils import backend_flags

        load_code(self)
        backend_flags.apply_inherited()
        self.settings = self.settings.of_run(self.home).at_site(self.number)
        resume, takeover = self.arguments.resume, self.arguments.takeover
        return Incarnation(
            self.settings, self.number, assemble, self.out, self.signals, self.console, self.origin, resume, takeover
        )

    def conclude(self, exit_code: int) -> int:
        """Write the report, and suggest the next command. A launcher, `degan join` and `degan.train` do their own."""
        is_launched = self.console.is_launched or IN_TASK in os.environ
        if exit_code == 0 and not (is_launched or self.origin.is_thread or self.settings.security.study):
            if self.arguments.join is None and not next_command.has_password(self.origin.command_line):
                self.console.record_resume(next_command.worker_resume_command(self.origin.command_line), self.out)
            self._write_report()
            end = events.worker_end_event(self.home)
            if end is not None and end.name == "stopped":
                hint = next_command.after_stop(self.origin.command_line)
                self.console.log(hint if self.arguments.join is None else RESUME_JOINED.format(self.number))
            else:
                self._suggest_after_finish()
        return exit_code

    def _suggest_after_finish(self) -> None:
        command = next_command.worker_resume_command(self.origin.command_line)
        if self.arguments.join is None and (line := next_command.to_extend(self.out, self.settings, command)):
            self.console.log(line)
        if line := next_command.after_finish(self.out, self.settings, self.arguments.code):
            self.console.log(line)

    def _write_report(self) -> None:
        from degan.reports.pages.run_page import write_report

        if line := next_command.newest_samples(self.out):
            self.console.log(line)
        try:
            self.console.log(f"report: {write_report(self.out)}")
        except Exception as error:
            # The model is saved, so the run has succeeded.
            self.console.warn(f"warning: cannot write the report: {error}; degan report {self.out} tries again")


def _train(worker: _Worker) -> int:
    for line in size_warnings(worker.settings.places, os.environ):
        worker.console.warn(line)

    worker.enter_project("code")
    incarnation = worker.first_incarnation(_load_code)
    if worker.arguments.dry_run:
        incarnation.dry_run()
        return 0
    return worker.conclude(incarnation.run())


def _load_code(worker: _Worker) -> None:
    from degan import user_code
    from degan.training.device.choice import current_for_code, fallback_warning

    is_loaded = worker.origin.settings is not None
    with current_for_code(worker.settings.device, worker.settings.local_rank(worker.number)):
        if not is_loaded:
            user_code.use(worker.arguments.code)
    if warning := fallback_warning(worker.settings.device):
        worker.console.warn_launcher(f"warning: {warning}")
    if not is_loaded:
        user_code.check_used(worker.settings)


def _run_script(worker: _Worker) -> int:
    from degan.features.script import starting

    worker.enter_project("script")
    startup_lock = starting.lock(worker.home)
    incarnation = worker.first_incarnation(_load_script)
    from degan.features.script import environment, run
    from degan.features.script.files import guard

    script, _ = code_option.parse_option(worker.arguments.code)
    command = [script, *environment.site_arguments(worker.settings, worker.arguments.script_words)]
    if startup_lock is None:
        return run.follow(incarnation, command)
    exit_code = run.run(incarnation, command, startup_lock, worker.arguments.dry_run)
    with guard.paused():
        return 0 if worker.arguments.dry_run else worker.conclude(exit_code)


def _load_script(worker: _Worker) -> None:
    """A script chooses its device itself, so the worker only orders the GPUs."""
    from degan import user_code
    from degan.features.script import gpus

    gpus.put_own_first(worker.settings.local_rank(worker.number), worker.settings.script.ranks)
    if worker.origin.settings is None:
        user_code.use(worker.arguments.code)


if __name__ == "__main__":
    exit_code = main(sys.argv[1:])
    if "degan.features.script.run" in sys.modules:
        # A script needs the interpreter's normal shutdown, which closes its files and runs its `atexit` functions.
        sys.exit(exit_code)
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(OSError, ValueError, AttributeError):
            stream.flush()
    # Everything is closed. Skip the teardown of torch's modules, which takes a CPU-second, or 15 s on a busy machine.
    os._exit(exit_code)
