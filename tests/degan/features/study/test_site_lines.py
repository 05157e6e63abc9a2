"""The lines about a site: its name on a shared terminal, and why statistics lack its answer."""

from degan.features.study.relay.relay_queue import SiteState
from degan.features.study.stats.command import _describe_state
from degan.utils.logs import Log, strip_timestamp


def test_each_line_on_the_screen_has_the_name_and_the_log_has_none(tmp_path, capsys):
    log = Log()
    log.log_to(tmp_path / "log.txt")
    with log.named("paris"):
        log.log("one\ntwo")
        log.warn("warning: three")
    log.log("four")
    assert tuple(capsys.readouterr()) == ("paris: one\nparis: two\nfour\n", "paris: warning: three\n")
    logged = (tmp_path / "log.txt").read_text().splitlines()
    assert list(map(strip_timestamp, logged)) == ["one", "two", "warning: three", "four"]


def test_a_hold_is_described_once_with_its_reason():
    held = SiteState("waiting", "for approval of a new partner")
    assert _describe_state(held, True) == "it waits for its operator's approval of a new partner"
    invalid = SiteState("waiting", "the site's policy file is invalid")
    assert _describe_state(invalid, True) == "it waits for its operator (the site's policy file is invalid)"
