"""The files of a script. Workers on one machine share the current folder; docs/own-loop.md has the rules.

`guard` wraps the script's file functions with `patches`, and asks `view` which path a call uses; `rerun` has the view
of a run without peers. `writers` records who has written a file, `layout` says where a worker keeps its own versions,
and `summary` makes the last lines of a run. `joint` is `degan.save_joint`.

`model_saves` gives plain saves the joint model: `containers` reads a file's format, `matching` finds the `forms` of the
shared tensors in it with `search`, and `mending` replaces them.
"""
