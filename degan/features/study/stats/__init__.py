"""A site's part in `degan stats`: `summarise` counts and suppresses, `masked_sum` hides the result in a sum."""
