"""Lets an application customise how errors, findings and log lines tell the user what to change.

By default, messages name this package's arguments, such as `urls`. An application whose users set these values
differently, for example in a settings file, supplies its own names, and its own fix for any error code
(`PeersError.code`):

    with wording.using(Wording(terms={"urls": "--redis"}, fixes={"wrong_password": "ask the administrator"})):
        ...
"""

import contextlib
import string
from collections.abc import Collection, Iterator, Mapping
from typing import NamedTuple


class Wording(NamedTuple):
    """An application's wording.

    Attributes:
        terms: replacements, by the name of an argument or a key of `PHRASES`.
        fixes: replacement advice, by error code.
    """

    terms: Mapping[str, str]
    fixes: Mapping[str, str]


# The default text of the terms that are phrases, not just argument names.
PHRASES = {
    "run_key": "run key (`access`)",
    "own_users": "create Redis users that can write only under their own keys",
    "new_files": "create new files for `access`",
    "start_with_tls": "start it with TLS",
}
# Process-wide, not thread-local, because a bus's threads also write messages. The last element applies.
_wording_stack = [Wording({}, {})]


@contextlib.contextmanager
def using(wording: Wording) -> Iterator[None]:
    """Use this wording for all messages created in the context. The contexts of several threads may overlap."""
    _wording_stack.append(wording)
    try:
        yield
    finally:
        del _wording_stack[_wording_stack.index(wording, 1)]


def term(name: str) -> str:
    """Return the user-facing name of an argument, or of a key of `PHRASES`."""
    return _wording_stack[-1].terms.get(name) or PHRASES.get(name, f"`{name}`")


def fill_template(template: str) -> str:
    """Replace each `{name}` in a template by its `term`. The template must not contain text from a server or peer."""
    return template.format_map({name: term(name) for _, name, _, _ in string.Formatter().parse(template) if name})


def fix_for(code: str, template: str) -> str:
    """Return the application's fix for an error code, or else the filled template."""
    return _wording_stack[-1].fixes.get(code) or fill_template(template)


def names(workers: Collection[int]) -> str:
    """Format worker numbers in ascending order, for a message."""
    return ", ".join(map(str, sorted(workers))) or "nobody"
