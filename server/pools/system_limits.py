"""The limits that a container or `ulimit` sets for this process: memory, open files, processes and file size."""

import errno
import resource

from fedgen.machine.linux import available_bytes, used_bytes_by_limit

CAUSES = {
    errno.EMFILE: ("open files", "ulimit -n", resource.RLIMIT_NOFILE),
    errno.ETOOMANYREFS: ("open files", "ulimit -n", resource.RLIMIT_NOFILE),
    errno.EAGAIN: ("processes", "ulimit -u, or the container's pids limit", resource.RLIMIT_NPROC),
    errno.EFBIG: ("file size, which includes shared memory", "ulimit -f", resource.RLIMIT_FSIZE),
    errno.ENOMEM: ("memory", "ulimit -v or -d, or the container's memory limit", resource.RLIMIT_AS),
}
"""errno -> (what is limited, how the limit is set, its resource)."""

OUT_OF_MEMORY = (
    "DefaultCPUAllocator",
    "Cannot allocate memory",
    "std::bad_alloc",
    "Storage size calculation overflowed",
)
"""Parts of torch's messages where the host has no memory for a tensor."""

EXHAUSTED = {
    "host": (*OUT_OF_MEMORY, "MemoryError: Unable to allocate", "the host has too little memory"),
    "GPU": ("CUDA out of memory", "CUDA error: out of memory", "'out of memory'", "the GPU has too little memory"),
}
"""The words with which torch, NumPy, NCCL and fedgen report that this memory has run out."""


def exhausted_memory(message: str) -> str:
    """Return "host" or "GPU" if an error's message says that this memory has run out, else ""."""
    return next((place for place, phrases in EXHAUSTED.items() if any(words in message for words in phrases)), "")


def free_bytes() -> int | None:
    """Memory that this process may still take; None where the system does not say."""
    free = [limit - used for kind, used in used_bytes_by_limit().items() if (limit := soft_limit(kind)) is not None]
    if (available := available_bytes()) is not None:
        free.append(available)
    return max(0, min(free)) if free else None


def soft_limit(kind: int) -> int | None:
    """The limit of a resource that is in force; None if there is none."""
    limit = resource.getrlimit(kind)[0]
    return None if limit == resource.RLIM_INFINITY else limit


def limit_reached(error: BaseException) -> str:
    """The limit that caused this error, in words; "" if it has another cause."""
    number = error.errno if isinstance(error, OSError) else None
    if isinstance(error, MemoryError) or (
        isinstance(error, RuntimeError) and any(words in str(error) for words in OUT_OF_MEMORY)
    ):
        number = errno.ENOMEM
    if number not in CAUSES:
        return ""
    what, how, kind = CAUSES[number]
    limit = soft_limit(kind)
    return f"the limit of {what} was reached{'' if limit is None else f' ({limit:,})'}; raise it with {how}"
