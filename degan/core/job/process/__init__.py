"""A worker as an operating system process: forks, signals and cores."""
