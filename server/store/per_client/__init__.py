"""What a run holds for single clients: their state between rounds, and what the rule has logged about them."""
