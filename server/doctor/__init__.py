"""`fedgen doctor`: checks of machines, GPUs, the collective transport and whole workflows."""
