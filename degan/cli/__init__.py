"""The implementations of the commands; `python -m degan.generate` and the like are entry points that call them."""
