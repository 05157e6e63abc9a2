"""The verdict (did training together help?), the personal model, and tests of models across sites."""
