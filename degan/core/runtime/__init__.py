"""The layer below an algorithm: connections, leases, checkpoints, joins and shutdown.

`degan.assemble` picks the runner of an experiment. Each class of `degan.algorithms` has one: `alone`, and `runner` in
each of the folders `on_all`, `on_graph`, `on_rounds` and `on_end`. `mode` has their interface; `driver` calls the
algorithm.
"""
