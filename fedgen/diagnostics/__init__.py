"""Notes on an experiment before it runs: what will not work as the user expects, and why."""
