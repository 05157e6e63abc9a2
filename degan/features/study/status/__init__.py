"""The status of a study: what its sites have published at the relay, for `status`, `stop`, reports and pages."""
