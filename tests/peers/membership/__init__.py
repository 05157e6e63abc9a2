"""Tests of peers/membership."""
