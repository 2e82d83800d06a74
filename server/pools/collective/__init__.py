"""The collective transport, in which workers exchange tensors directly through torch.distributed.

Read `rank.py` first. Code on a rank keeps these rules:

- Collectives only move bytes. An all-reduce would add in an order that depends on the number of ranks.
- Rank 0 broadcasts each command, and all ranks must then make the same calls, so code of the rounds must not iterate
  over sets of strings. Each exchange begins with a header that names its step. A rank that fails, is stopped or
  diverges thus ends the command on all ranks, and the group stays usable for a checkpoint.
- No header can announce a failed transfer or GPU. The rank then breaks the group, and the coordinator asks every member
  for its reason.
- Only the thread that runs the collectives calls NCCL. An abort sets a flag that this thread polls, before the
  communicator is freed.
- `run_once` runs work that needs all updates on rank 0, which receives the stripes when it asks for them.
- Outside tasks, `secret_bytes` expands a secret that the ranks share. Inside tasks, it reads the system's entropy.
"""
