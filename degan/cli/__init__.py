"""The commands that belong to no feature. `launch.commands` lists all commands."""
