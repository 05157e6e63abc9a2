"""The log of a command: what is shown, what is logged, and what a module's logger adds."""

import contextlib
import logging
import sys
import threading

from degan.utils.logs import Log, TerminalHandler, strip_timestamp


def test_a_line_is_shown_and_logged(tmp_path, capsys):
    log, file = Log(), tmp_path / "log.txt"
    log.log("before there is a file")
    log.log_to(file)
    log.log("one\n100%s")
    log.show("only shown")
    log.note("only logged")
    log.error("bad")
    log.close_log()
    log.log("after")
    assert capsys.readouterr() == ("before there is a file\none\n100%s\nonly shown\nafter\n", "bad\n")
    logged = [strip_timestamp(line) for line in file.read_text().splitlines()]
    assert logged == ["before there is a file", "one", "100%s", "only logged", "bad"]


def test_an_unwritable_file_is_reported_once(tmp_path, capsys):
    log = Log()
    log.log_to(tmp_path / "not there" / "log.txt")
    log.note("one")
    log.note("two")
    assert capsys.readouterr().err.count("continuing without this log") == 1


def test_a_thread_takes_over_its_own_lines_only(capsys):
    logger = logging.getLogger("degan.utils.cache")
    with Log(TerminalHandler(sys.stdout)).taking_over(is_thread_only=True):
        logger.warning("mine")
        other = threading.Thread(target=logger.warning, args=("of another worker",))
        other.start()
        other.join()
    assert capsys.readouterr() == ("mine\n", "")


def test_logs_that_end_in_any_order_lose_no_line_and_restore_the_level(capsys):
    logger = logging.getLogger("degan")
    before = logger.level
    with contextlib.ExitStack() as first, contextlib.ExitStack() as second:
        first.enter_context(Log(TerminalHandler(sys.stdout)).taking_over())
        second.enter_context(Log(TerminalHandler(sys.stdout)).taking_over())
        first.close()
        logger.info("of the second worker")
    assert capsys.readouterr().out == "of the second worker\n"
    assert logger.level == before and not logger.handlers


def test_own_code_that_disables_logging_hides_no_error(capsys):
    logging.disable()
    try:
        Log().error("bad")
    finally:
        logging.disable(logging.NOTSET)
    assert capsys.readouterr().err == "bad\n"
