"""The layer below an algorithm: connections, leases, checkpoints, joins and shutdown.

`degan.assemble` picks the runner of an experiment. Each class of `degan.algorithms` has one:

    Algorithm   alone.py
    OnAll       partial_exchange/
    OnGraph     graph/
    OnRounds    rounds/, or without a leader reduced_rounds/
    OnEnd       final_exchange/

`mode` has their interface; `driver` calls the algorithm.
"""
