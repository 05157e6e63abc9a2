"""What sites report to the organiser, and which sites a result is over. No torch."""
