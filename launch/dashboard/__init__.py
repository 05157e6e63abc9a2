"""The web dashboard: the sections of the report, updated while runs train."""
