"""Custom datasets. Each sample is scanned once at startup, and read again whenever it is needed.

A dataset may therefore augment its samples at random, or be larger than memory. `forms` parses the dataset, `sample`
its samples, and `classes` its labels; `source` builds the `DataSet`.
"""
