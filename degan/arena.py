"""The entry point `python -m degan.arena`."""

from degan.features.arena.command import main

if __name__ == "__main__":
    raise SystemExit(main())
