"""Plans the experiment of `degan new`. Start at `plan.plan`, a pure function of the data, the machine and the options.

`survey` measures its inputs. Only it and the modules that it asks read files or load torch: `data_survey`,
`appearance`, `machine_survey` and `stopwatch`.
"""
