"""Published algorithms, short enough to read as examples; a file's name is its `mode.name`."""
