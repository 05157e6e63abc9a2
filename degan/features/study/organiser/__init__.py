"""The organiser's side of a study: invitations, submitted experiments, results."""
