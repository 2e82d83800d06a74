"""The calls and paths that only Linux has, with their fallbacks for macOS. No other module uses them directly.

On macOS, runs therefore have no local worker processes with shared memory, encoders and statistics are computed in the
main process, and a sweep spawns its processes. The allocator is not tuned, the free memory is not checked, and no
supervisor marks a killed run as failed.
"""

import ctypes
import fcntl
import mmap
import os
import platform
import re
import resource
import shutil
import signal
import socket
import stat
import struct
import subprocess
import sys
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from math import ceil
from pathlib import Path

PROC = Path("/proc")
CGROUPS = Path("/sys/fs/cgroup")
MEMBERSHIP = PROC / "self/cgroup"
SHARED_MEMORY = Path("/dev/shm")
SYSTEM_FOLDERS = ("/dev/", "/proc/", "/sys/")


def is_linux() -> bool:
    """Return whether this system is Linux, which forks, the process pool and the supervision of runs need."""
    return sys.platform == "linux"


# Hardware.


def cores() -> int:
    """Return the CPU cores that this process may use. On Linux, its affinity, quotas and Slurm job limit them."""
    if sys.platform == "linux":
        usable = len(os.sched_getaffinity(0))
        return min([usable, int(os.environ.get("SLURM_CPUS_ON_NODE") or usable), *_cpu_quotas()])
    else:
        return os.cpu_count() or 1


def processor_name() -> str:
    """Return the model of the processor, or its architecture if the model is unknown."""
    return _cpu_info("model name") or platform.processor() or platform.machine()


def processor_vendor() -> str:
    """Return the vendor of an x86 processor, such as "AuthenticAMD"; Windows has it at the end of the name."""
    return _cpu_info("vendor_id") or platform.processor().rpartition(" ")[2]


def processor_flags() -> list[str]:
    """Return the instruction sets of an x86 processor, such as "avx2"; none if they are unknown."""
    return _cpu_info("flags").split()


def nvidia_driver_version() -> str:
    """Return the version of NVIDIA's driver; "" without one."""
    return next(iter(re.findall(r"\d+\.\d[\d.]*", _text(PROC / "driver/nvidia/version"))), "")


def rdma_devices() -> list[str]:
    """Return the names of the InfiniBand and RoCE devices."""
    return sorted(path.name for path in Path("/dev/infiniband").glob("uverbs*"))


# Memory.


def job_memory_bytes() -> int:
    """Return the memory that Slurm has granted to a job on one node, or else 0. A larger job tells Ray its memory."""
    if os.environ.get("SLURM_JOB_NUM_NODES") != "1" or "SLURM_HET_SIZE" in os.environ:
        return 0
    names = ("CPUS_ON_NODE", "GPUS_ON_NODE", "MEM_PER_NODE", "MEM_PER_CPU", "MEM_PER_GPU")
    cpus, gpus, per_node, per_cpu, per_gpu = (int(os.environ.get(f"SLURM_{name}") or 0) for name in names)
    return 2**20 * (per_gpu * gpus or per_node or per_cpu * cpus) if cpus else 0


def available_bytes() -> int | None:
    """Return the memory that the machine, the control groups and the Slurm job have left; None if it is unknown."""
    free = [1024 * kilobytes for kilobytes in _field(PROC / "meminfo", "MemAvailable:")]
    if granted := job_memory_bytes():  # Slurm may enforce it without a control group
        free.append(max(0, granted - resident_bytes()))
    for folder in _cgroups("memory"):
        for names in (("memory.max", "memory.current"), ("memory.limit_in_bytes", "memory.usage_in_bytes")):
            if len(sizes := _numbers(*(folder / name for name in names))) == 2:
                reclaimable = sum(_field(folder / "memory.stat", "\ninactive_file "))
                free.append(sizes[0] - sizes[1] + reclaimable)
    return min(free, default=None)


def used_bytes_by_limit() -> dict[int, int]:
    """Return the bytes that count against this process's RLIMIT_AS and RLIMIT_DATA, as far as they are known."""
    names = {resource.RLIMIT_AS: "VmSize:", resource.RLIMIT_DATA: "VmData:"}
    return {kind: 1024 * kilobytes for kind, name in names.items() for kilobytes in _field(PROC / "self/status", name)}


def resident_bytes() -> int:
    """Return the resident memory of this process; 0 if it is unknown."""
    pages = _numbers(PROC / "self/statm")
    return pages[1] * mmap.PAGESIZE if pages else 0


def peak_bytes() -> int:
    """Return the peak memory of this process, which is quicker to read than its current memory."""
    unit_bytes = 1024 if is_linux() else 1
    return unit_bytes * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss


def shared_memory_bytes() -> tuple[int, int] | None:
    """Return the total and free size of the file system for Ray's object store; None where Ray uses plain files."""
    if not is_linux():
        return None
    if not SHARED_MEMORY.exists():
        return 0, 0
    usage = shutil.disk_usage(SHARED_MEMORY)
    return usage.total, usage.free


MMAP_THRESHOLD, TRIM_THRESHOLD, ARENA_MAX = -3, -1, -8
"""Options of glibc's allocator."""


def tune_heap(option: int, value: int) -> None:
    """Set an option of glibc's allocator. Other allocators keep their defaults."""
    if _has_glibc():
        _c_library().mallopt(option, value)


def trim_heap() -> None:
    """Make glibc return its free memory to the system. Other allocators decide that themselves."""
    if _has_glibc():
        _c_library().malloc_trim(0)


class _HeapUsage(ctypes.Structure):
    """The `struct mallinfo2` of glibc, in bytes. `uordblks` are in use in the heap, and `hblkhd` mapped singly."""

    _fields_ = tuple(
        (name, ctypes.c_size_t)
        for name in "arena ordblks smblks hblks hblkhd usmblks fsmblks uordblks fordblks keepcost".split()  # noqa: SIM905
    )


def allocated_bytes() -> int:
    """Return the memory that glibc has handed out and not got back; 0 before glibc 2.33 and with other C libraries."""
    if not (_has_glibc() and hasattr(_c_library(), "mallinfo2")):
        return 0
    measure = _c_library().mallinfo2
    measure.restype = _HeapUsage
    usage = measure()
    return int(usage.uordblks + usage.hblkhd)


def discard_pages(address: int, size: int) -> None:
    """Drop the pages that lie entirely inside a range, which may lose its values. Other systems keep them."""
    first = -(-address // mmap.PAGESIZE) * mmap.PAGESIZE
    length = (address + size - first) // mmap.PAGESIZE * mmap.PAGESIZE
    if length > 0 and is_linux():
        _c_library().madvise(ctypes.c_void_p(first), ctypes.c_size_t(length), mmap.MADV_DONTNEED)


# Processes and sockets.


def file_positions() -> dict[int, int]:
    """Return descriptor -> position for the regular files that this process can read, other than logs."""
    outputs, positions = set[tuple[int, int]](), {}
    for descriptor in sorted(open_descriptors()) if is_linux() else ():
        with suppress(OSError):  # the descriptor of the listing itself
            status = os.fstat(descriptor)
            if descriptor in (1, 2):
                outputs.add((status.st_dev, status.st_ino))
            is_log = fcntl.fcntl(descriptor, fcntl.F_GETFL) & (os.O_WRONLY | os.O_APPEND)
            if stat.S_ISREG(status.st_mode) and not is_log and (status.st_dev, status.st_ino) not in outputs:
                positions[descriptor] = os.lseek(descriptor, 0, os.SEEK_CUR)
    return positions


def reopen_files(positions: Mapping[int, int]) -> None:
    """Open inherited files again, at the `file_positions` from before the fork.

    A fork shares the positions with its parent, so that a `seek` in one process would change what the other reads.
    """
    for descriptor, position in positions.items():
        with suppress(OSError):  # another thread may have closed it, or used its number for a pipe
            if not stat.S_ISREG(os.fstat(descriptor).st_mode):
                continue
            own = os.open(PROC / f"self/fd/{descriptor}", fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE)
            try:
                os.lseek(own, position, os.SEEK_SET)
                os.dup2(own, descriptor, os.get_inheritable(descriptor))
            finally:
                os.close(own)


def forbid_writing(except_in: Collection[Path]) -> None:
    """Let Landlock keep this process from writing, creating or deleting files. Before Linux 5.13, nothing happens."""
    create_ruleset, add_rule, restrict_self = 444, 445, 446  # the system calls, on all architectures
    write_file, remove_file, make_file = 1 << 1, 1 << 5, 1 << 8
    path_beneath, set_no_new_privileges = 1, 38
    rights = write_file | remove_file | make_file
    library = _c_library()
    ruleset = library.syscall(create_ruleset, struct.pack("Q", rights), ctypes.c_size_t(8), 0)
    if ruleset < 0:
        return
    for folder in (*except_in, PROC, Path("/dev")):  # a GPU's driver writes to the last two
        with suppress(OSError):
            descriptor = os.open(folder, os.O_RDONLY)
            library.syscall(add_rule, ruleset, path_beneath, struct.pack("=Qi", rights, descriptor), 0)
            os.close(descriptor)
    library.prctl(set_no_new_privileges, *map(ctypes.c_ulong, (1, 0, 0, 0)))
    library.syscall(restrict_self, ruleset, 0)
    os.close(ruleset)


def end_with_parent() -> None:
    """Make Linux kill this process when its parent ends. Elsewhere, a child must watch its connection."""
    if is_linux():
        set_parent_death_signal = 1
        _c_library().prctl(set_parent_death_signal, signal.SIGKILL)


def die_before_parent() -> None:
    """Make Linux kill this process before its parent when memory runs out."""
    path = PROC / "self/oom_score_adj"
    with suppress(OSError):
        path.write_text(str(min(1000, int(path.read_text()) + 100)))


def cpu_time_s(pid: int) -> float:
    """Return the CPU time of a process; 0 if it is unknown."""
    fields = _process_status(pid)
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK") if fields else 0.0


FUTEX_PRIVATE = 0x80


def lock_waits(pid: int) -> dict[int, int | None]:
    """Return {thread id: its context switches} for a child process, with None for threads that could wake up alone.

    The other threads wait without a timeout for a lock or condition that only a thread of the same process can release.
    """
    waits: dict[int, int | None] = {}
    with suppress(OSError):
        for thread in (PROC / f"{pid}/task").iterdir():
            call = _text(thread / "syscall").split()  # its number, then futex's address, operation, value and timeout
            is_futex = "futex" in _text(thread / "wchan") and len(call) > 4
            is_locked = is_futex and int(call[2], 16) & FUTEX_PRIVATE and not int(call[4], 16)
            switches = sum(_field(thread / "status", "\nvoluntary_ctxt_switches:"))
            waits[int(thread.name)] = switches if is_locked else None
    return waits


@dataclass(frozen=True)
class RunningProcess:
    """A process of this machine, with its parent's id and its command line."""

    pid: int
    parent: int
    command: str


def running_processes() -> Iterator[RunningProcess]:
    """List the processes of this machine. Linux does not use `ps`, which many containers lack."""
    if is_linux():
        for folder in PROC.glob("[0-9]*"):
            if fields := _process_status(int(folder.name)):
                yield RunningProcess(int(folder.name), int(fields[1]), _text(folder / "cmdline"))
    else:
        command = ["ps", "-A", "-ww", "-o", "pid=", "-o", "ppid=", "-o", "args="]
        for line in subprocess.check_output(command, text=True, errors="replace").splitlines():
            pid, parent, *words = line.split()
            yield RunningProcess(int(pid), int(parent), " ".join(words))


def kill_marked_processes(marker: str) -> None:
    """Kill the other processes, orphans included, that have a unique text in their command line or environment."""
    for process in running_processes():
        if process.pid != os.getpid() and marker in process.command + _text(PROC / str(process.pid) / "environ"):
            with suppress(OSError):  # it has ended, or is no child of this process
                os.kill(process.pid, signal.SIGKILL)
                os.waitpid(process.pid, 0)


def longest_socket_path() -> int:
    """Return the number of characters that the path of a Unix socket may have."""
    return 107 if is_linux() else 103


# The process pool, forks and supervision. Without Linux, runs use Ray or spawn instead, and never call these.


def message_sockets() -> tuple[socket.socket, socket.socket]:
    """Create two connected sockets that keep the boundaries of messages, and report when the other end closes."""
    return socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)


def memory_file() -> int:
    """Open an anonymous file in memory through the C library, as conda's builds of Python lack `os.memfd_create`."""
    close_on_exec = 1
    file: int = _c_library().memfd_create(b"fedgen", close_on_exec)
    if file < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return file


def map_with_pages(file: int, size: int) -> mmap.mmap:
    """Map a file for shared writing. Linux loads all its pages at once, which saves a fault for each."""
    flags = mmap.MAP_SHARED
    if sys.platform == "linux":
        flags |= mmap.MAP_POPULATE
    return mmap.mmap(file, size, flags)


def descriptor_path(file: int) -> str:
    """Return a path that opens the file of a descriptor again, even if the file has no name."""
    return f"/proc/self/fd/{file}"


def open_descriptors() -> list[int]:
    """List this process's file descriptors, including that of the listing itself, which is closed by then."""
    return [int(name) for name in os.listdir(PROC / "self/fd")]


def wait_for_signal(numbers: Collection[int]) -> tuple[int, bool]:
    """Wait for one of these blocked signals. Return its number, and whether Linux itself sent it, as for Ctrl-C."""
    if sys.platform == "linux":
        received = signal.sigwaitinfo(numbers)
        return received.si_signo, received.si_code > 0
    else:
        return signal.sigwait(numbers), False


def wait_for_child(timeout_s: float) -> None:
    """On Linux, wait until a child process ends or the time has passed. SIGCHLD must be blocked."""
    if sys.platform == "linux":
        signal.sigtimedwait({signal.SIGCHLD}, timeout_s)


# The C library and the kernel's files. A missing file counts as empty.


@cache
def _c_library() -> ctypes.CDLL:
    return ctypes.CDLL(None, use_errno=True)


def _has_glibc() -> bool:
    return is_linux() and hasattr(_c_library(), "mallopt")


def _cpu_info(name: str) -> str:
    lines = (line.partition(":") for line in _text(PROC / "cpuinfo").splitlines())
    return next((value.strip() for key, _, value in lines if key.strip() == name), "")


def _process_status(pid: int) -> list[str]:
    """Return the fields of a process's status that follow its name; none if it has ended."""
    return _text(PROC / f"{pid}/stat").rpartition(")")[2].split()


def _cpu_quotas() -> Iterator[int]:
    """Yield the CPU quotas of this process's control groups, rounded up to whole cores."""
    for folder in _cgroups("cpu"):
        quota = _numbers(folder / "cpu.max") or _numbers(folder / "cpu.cfs_quota_us", folder / "cpu.cfs_period_us")
        if len(quota) == 2 and min(quota) > 0:
            yield ceil(quota[0] / quota[1])


def _cgroups(controller: str) -> Iterator[Path]:
    """Yield the folders of this process's control group and of those above it, in cgroup v2 and v1."""
    roots = ["0::/", f"1:{controller}:/"]  # a container sees its own group as the root
    for line in [*roots, *_text(MEMBERSHIP).splitlines()]:
        _, controllers, group = line.split(":", 2)
        if not controllers or controller in controllers.split(","):
            root = CGROUPS / controller if controllers else CGROUPS
            inner = Path(group.lstrip("/"))
            yield from (root / part for part in (inner, *inner.parents))


def _numbers(*files: Path) -> list[int]:
    """Read the integers in these files; none if a file holds a word, such as "max"."""
    try:
        return [int(word) for file in files for word in _text(file).split()]
    except ValueError:
        return []


def _field(file: Path, name: str) -> list[int]:
    """Read the number after a name in a file, if there is one."""
    try:
        return [int(_text(file).partition(name)[2].split()[0])]
    except IndexError, ValueError:
        return []


def _text(file: Path) -> str:
    try:
        return file.read_text(errors="replace")
    except OSError:
        return ""
