"""A Griffe extension that fits the API reference to degan's conventions. The build reads the source without torch."""

import ast
import itertools
import re
from typing import Any

import griffe

# An entry for several names, as in `graph, degree: the communication graph`, with its continuation lines.
SHARED_ENTRY = re.compile(r"^    (\w+(?:, \w+)+):(.*(?:\n {8}.*)*)", re.MULTILINE)


class Docstring(griffe.Docstring):
    """A Google-style docstring in which names may share an entry."""

    def parse(self, *args: Any, **options: Any) -> list[griffe.DocstringSection]:
        # Griffe gets an entry for each name, so that it checks each against the signature.
        self.value = SHARED_ENTRY.sub(_one_entry_per_name, self.value)
        sections = super().parse(*args, **options)

        for section in sections:
            if isinstance(section, griffe.DocstringSectionParameters | griffe.DocstringSectionAttributes):
                groups = itertools.groupby(section.value, key=lambda entry: entry.description)
                # Types and defaults are left to the signature.
                section.value = [
                    type(section.value[0])(", ".join(entry.name for entry in entries), description=description)
                    for description, entries in groups
                ]
        return sections


def _one_entry_per_name(entry: re.Match[str]) -> str:
    return "\n".join(f"    {name}:{entry[2]}" for name in entry[1].split(", "))


class Conventions(griffe.Extension):
    def on_instance(self, *, obj: griffe.Object, **_: Any) -> None:
        if plain := obj.docstring:
            obj.docstring = Docstring(
                plain.value, lineno=plain.lineno, parent=obj, parser=plain.parser, parser_options=plain.parser_options
            )

    def on_class_members(self, *, cls: griffe.Class, **_: Any) -> None:
        """Show `Provided` as a property, and list methods and properties even if they have no docstring."""
        for name, member in list(cls.members.items()):
            if member.is_alias or name.startswith("_"):
                continue
            if member.docstring is None and (member.is_function or "property" in member.labels):
                member.docstring = Docstring("", parent=member)

            if isinstance(member, griffe.Function) and any(str(one.value) == "Provided" for one in member.decorators):
                shown = griffe.Attribute(name, annotation=member.returns, docstring=member.docstring)
                shown.lineno = member.lineno
                shown.labels.add("property")
                cls.set_member(name, shown)

    def on_module_members(self, *, mod: griffe.Module, **_: Any) -> None:
        """Add the names that `degan.__getattr__` imports lazily."""
        if mod.path == "degan":
            module_of = ast.literal_eval(str(mod["_MODULE_OF_NAME"].value))
            for name in map(str, mod.exports or ()):
                mod.set_member(name, griffe.Alias(name, f"{module_of.get(name, 'degan.api')}.{name}"))
