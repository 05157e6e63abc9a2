"""Custom datasets. Each sample is scanned once at startup, and read again whenever it is needed.

A dataset may therefore augment its samples at random, or be larger than memory. `given` handles the accepted forms of a
dataset, `sample` those of a sample, and `classes` those of a label; `source` builds the dataset.
"""
