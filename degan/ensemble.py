"""The entry point `python -m degan.ensemble`."""

from degan.features.cellular.ensemble.command import main

if __name__ == "__main__":
    raise SystemExit(main())
