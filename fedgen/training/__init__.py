"""Local training of a block of clients: batches, optimisers and schedules. `fedgen.engines` takes the steps."""
