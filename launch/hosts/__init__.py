"""Runs on several hosts over SSH. An agent on each host starts a Redis and the workers, which survive a disconnect."""
