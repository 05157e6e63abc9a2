"""The entry point `python -m degan.distill`."""

from degan.features.one_shot.distill_command import main

if __name__ == "__main__":
    raise SystemExit(main())
