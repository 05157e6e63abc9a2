"""The filters of the templates: a reader of YAML gets every text as it was."""

import pytest
import yaml
from hypothesis import example, given
from hypothesis import strategies as st

from launch.cluster.manifests import block, scalar

TEXTS = st.text() | st.text(" \n\t#:-'\"{}|,./an0") | st.sampled_from(["no", "Null", "1e3", "0o7", "--", "a:", "./a"])


@pytest.mark.slow
@given(TEXTS)
def test_a_scalar_is_its_text_in_a_list_and_as_a_key(text):
    written = scalar(text[:50])
    assert yaml.safe_load(f"{written}: [{written}, next]") == {text[:50]: [text[:50], "next"]}


@pytest.mark.slow
@given(TEXTS | TEXTS.map("a\n{}\n".format))
@example("  indented\nback\n")
@example("two ends\n\n")
def test_a_block_is_its_text(text):
    assert yaml.safe_load(f"file: {block(text, 2)}\nnext: 1\n") == {"file": text, "next": 1}


def test_a_usual_file_can_be_read_line_by_line():
    assert block("def f():\n\n    pass\n", 2) == "|\n  def f():\n\n      pass"
