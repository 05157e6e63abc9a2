"""The files of a script. Workers on one machine share the current folder; docs/own-loop.md has the rules.

`guard` wraps the script's file functions with `patches`, and asks `view` which path a call uses; `rerun` has the view
of a run without peers. `writers` records who has written a file, `layout` says where a worker keeps its own versions,
and `summary` makes the last lines of a run. `joint` is `degan.save_joint`, and `model_saves` does the same for plain
saves.
"""
