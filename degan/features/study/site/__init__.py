"""A site's side of a study: joining, its policy, and what its worker reports."""
