"""Local training of a block of clients: batches, optimisers and schedules. `engines/` takes the steps."""
