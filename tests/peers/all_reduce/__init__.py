"""Tests of peers/all_reduce."""
