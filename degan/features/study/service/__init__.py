"""A site's service: `degan serve` runs the study's experiments that the site's policy allows."""
