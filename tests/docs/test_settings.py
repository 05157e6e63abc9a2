"""The page of settings: every setting is explained, and the page is that of the structs."""

import msgspec
import pytest
from msgspec.inspect import type_info

import degan.settings
from docs import generate

EXPLANATIONS = {
    generate.join(block.path, field.name): generate.explanation(block.struct.cls, field.name)
    for block in generate.settings_blocks()
    for field in block.struct.fields
    if not generate.structs_of(field.type)
}


def test_a_setting_of_an_experiment_is_found_below_its_kind():
    built = degan.settings.build({"name": "any", "data": {"name": "digits"}, "model": {"name": "mlp"}})
    plain = msgspec.to_builtins(built)
    kinds = {"data.split": "iid", "model": "mlp", "mode": "partial_exchange"}
    found = {below(path, kinds) for path in generate.flat(plain) if path != "classifier"}
    assert found - {None} <= EXPLANATIONS.keys() | {
        "data.split.iid.kind",
        "model.mlp.name",
        "mode.partial_exchange.name",
    }
    assert len(found) > 40


def below(path: str, kinds: dict[str, str]) -> str:
    """A path as in the explanations: with the kind of its block."""
    block, _, name = path.rpartition(".")
    return f"{block}.{kinds[block]}.{name}" if block in kinds else path


def test_explanations_are_whole_sentences():
    for path, text in EXPLANATIONS.items():
        assert text[0].isupper() or text[0] == "`", path
        assert text.endswith("."), path
        assert "|" not in text and "\n" not in text, f"{path}: this would break the table"


def test_the_page_is_up_to_date():
    page = generate.PAGE.read_text(encoding="utf-8")
    assert page == generate.page(), "a struct or an explanation has changed: run python -m docs.generate"


class Inner(msgspec.Struct, frozen=True, tag_field="kind", tag="inner"):
    """The meaning of the inner block."""

    count: int = 3
    """How
    many."""


class Outer(msgspec.Struct):
    """The meaning of the outer block."""

    inner: Inner = Inner()
    """Which."""
    names: list[str] = []
    """Who."""


class Undocumented(msgspec.Struct):
    count: int = 3


def test_an_undocumented_setting_is_an_error():
    with pytest.raises(LookupError, match="Undocumented.count"):
        generate.explanation(Undocumented, "count")


def test_a_kind_is_a_section_with_its_keys():
    outer, inner = generate.blocks(type_info(Outer))
    assert (outer.path, outer.title, inner.path, inner.title) == ("", "", "inner.inner", "inner: {kind: inner}")
    assert "The meaning of the inner block." in generate.section(inner)
    assert "| `count` | integer | `3` | How many. |" in generate.section(inner)
    assert "| `names` | list of text | `[]` | Who. |" in generate.section(outer)


@pytest.mark.parametrize(
    ("kind", "shown"),
    [
        (int, "integer"),
        (float | None, "number or `null`"),
        (list[str], "list of text"),
        (bool, "`true`, `false`"),
    ],
)
def test_types_in_words(kind, shown):
    assert generate.values("any", type_info(kind)) == shown


def test_a_type_that_the_page_cannot_show_is_an_error():
    with pytest.raises(TypeError, match=r"bytes|Bytes"):
        generate.values("any", type_info(bytes))
