"""The connection of this process to Ray: an existing connection, a cluster that it joins, or its own Ray."""

import gc
import os
import socket
import sys
import threading
import warnings
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from time import monotonic
from traceback import clear_frames
from types import ModuleType
from uuid import uuid4

import grpc
import torch
from torch import Tensor

from fedgen.basics.leaves import with_leaves
from fedgen.errors import FedgenError
from fedgen.machine.device import HOST, device_of, environment_for_gpu, gpus, on_host, use_gpu
from fedgen.machine.linux import job_memory_bytes, kill_marked_processes, shared_memory_bytes
from fedgen.parameters import Array, canonical
from fedgen.server.pools.on_ray.ray_retries import retry_note
from fedgen.server.pools.on_ray.ray_telemetry import without_telemetry
from fedgen.server.pools.pool import Interrupt
from fedgen.server.store.run_folder import ray_home


class RayConnection:
    """A connection to Ray, with a `note` for the user. If `own`, Ray was started for this process's runs."""

    def __init__(self, ray: ModuleType, own: bool, note: str, home: _Home | None) -> None:
        self.ray, self.own, self.note = ray, own, note
        self._home = home

    def leave(self) -> None:
        """Release the connection. The last run stops or disconnects Ray, unless it was connected before the first."""
        global _home
        with _LOCK:
            _USERS.remove(self)
            if _USERS:
                return
            _unsettle(self.ray)
            if self._home is not None:
                _home = None
                self._home.close()


_LOCK = threading.Lock()
_USERS: list[RayConnection] = []
_home: _Home | None = None


def connect(
    address: str | None,
    workers: int,
    interrupt: Interrupt | None = None,
    gpu: int | None = None,
    on_retry: Callable[[str], None] = lambda note: print(note, file=sys.stderr),
) -> RayConnection:
    """Reuse the connection to Ray, join the cluster at `address` or RAY_ADDRESS, or start Ray.

    A Ray that is started has `workers` CPUs, and the `gpu` with this index or else all GPUs.
    """
    global _home
    interrupt = interrupt or Interrupt()
    while not _LOCK.acquire(timeout=POLL_S):
        interrupt.check()
    try:
        with _environment({}):  # the import sets an environment variable
            import ray
        named = address or os.environ.get("RAY_ADDRESS") or OWN
        if ray.is_initialized():
            note = _note_of_present(ray, address)
        else:
            named_by = "runtime.address" if address else "RAY_ADDRESS"
            _home = _open_ray(ray, named, named_by, workers, interrupt, gpu, on_retry)
            note = "" if address or named == OWN else (
                f"joined the Ray cluster at RAY_ADDRESS = {named}; --address local starts one for this run"
            )  # fmt: skip
        connection = RayConnection(ray, is_own_ray(), note, _home)
        if not _USERS:
            _settle(ray)
        _USERS.append(connection)
        return connection
    finally:
        _LOCK.release()


def was_ever_connected() -> bool:
    """Return whether this process has been connected to Ray, so that a fork of it cannot connect."""
    ray = sys.modules.get("ray")
    if ray is None:
        return False
    was_driver = hasattr(ray._private.worker.global_worker, "listener_thread")  # which outlasts ray.shutdown()
    return ray.is_initialized() or was_driver or "ray.util.client.worker" in sys.modules


def is_own_ray() -> bool:
    """Return whether this process has started Ray for its runs."""
    return _home is not None and _home.own


@dataclass(frozen=True)
class JoinedCluster:
    """The cluster that a program has joined, with the settings by which another process joins it in the same way."""

    address: str
    runtime_env: Mapping[str, object] = field(repr=False)

    @classmethod
    def of_this_process(cls) -> JoinedCluster | None:
        ray = sys.modules.get("ray")
        if ray is None or not ray.is_initialized() or is_own_ray():
            return None
        context = ray.get_runtime_context()
        client = ray.util.client.ray
        address = (
            CLIENT + client.get_context().client_worker._conn_str if client.is_connected() else context.gcs_address
        )
        return cls(address, dict(context.runtime_env))

    def adopt(self) -> None:
        """Let the runs of this process use the cluster."""
        os.environ["RAY_ADDRESS"] = self.address
        _RUNTIME_ENV.update(self.runtime_env)


_RUNTIME_ENV: dict[str, object] = {}


def cluster_gpus(address: str | None) -> int:
    connection = connect(address, 1)
    try:
        return int(connection.ray.cluster_resources().get("GPU", 0))
    finally:
        connection.leave()


ANSWER_S = 60.0
"""The time that a node has to answer `ask_nodes`."""


def ask_nodes[Answer](address: str | None, question: Callable[[], Answer]) -> list[Answer]:
    """Call a function on every node, without taking a CPU. A node that fails or does not answer is left out."""
    connection = connect(address, 1)
    try:
        ray = connection.ray
        task = ray.remote(num_cpus=0, max_retries=0)(lambda: question())
        nodes = [node["NodeID"] for node in ray.nodes() if node["Alive"]]
        asked = [task.options(label_selector={"ray.io/node-id": node}).remote() for node in nodes]
        answered, silent = ray.wait(asked, num_returns=len(asked), timeout=ANSWER_S)
        for pending in silent:
            ray.cancel(pending)
        answers = []
        for answer in answered:
            with suppress(ray.exceptions.RayError):
                answers.append(ray.get(answer))
        return answers
    finally:
        connection.leave()


def use_assigned_gpu(ray: ModuleType) -> None:
    """In an actor, use the GPU that Ray has reserved for it, if any."""
    for gpu_id in ray.get_gpu_ids()[:1]:
        use_gpu(str(gpu_id))


PROBE_S = 5.0
CLIENT = "ray://"


@dataclass(frozen=True)
class RayEndpoint:
    """A port of Ray, with a gRPC `call` and request (`question`) that need a token if the cluster does.

    `another` is the advice to give if a different Ray service has the port, which would accept any other call.
    """

    call: str
    question: bytes
    another: str


HEAD = RayEndpoint(
    "/ray.rpc.NodeInfoGcsService/CheckAlive",
    b"",
    "the port is not the head's; for the port of --ray-client-server-port give ray://ADDRESS",
)
CLIENTS = RayEndpoint(
    "/ray.rpc.RayletDriver/ClusterInfo",
    b"\x08\x06",  # type = PING
    "the port is not that of --ray-client-server-port; for the head's give the address without ray://",
)
HEALTH = RayEndpoint("/grpc.health.v1.Health/Check", b"", "the port is not a raylet's")


def cluster_credentials(address: str) -> dict[str, str | None]:
    """Return the environment variables with which Ray can join the cluster at `address`.

    Raise `FedgenError` if it is not Ray that answers or a token is missing, and `OSError` if the port is closed.
    """
    if address.startswith(("http://", "https://")):
        raise FedgenError("this is the address of a dashboard; give the address of the head, such as 10.0.0.5:6379")

    # 1. Check that the port is open.
    endpoint = CLIENTS if address.startswith(CLIENT) else HEAD
    host, _, port = address.removeprefix(CLIENT).rpartition(":")
    if not port.isdigit():  # "auto": Ray finds the address itself
        return {}
    host = host.strip("[]")
    socket.create_connection((host, int(port)), timeout=PROBE_S).close()

    # 2. Ask Ray whether it admits a call without a token.
    mode = os.environ.get("RAY_AUTH_MODE", "").lower()
    if os.environ.get("RAY_USE_TLS", "0").lower() in ("1", "true") or mode not in ("", "token", "disabled"):
        return {}  # certificates or other kinds of tokens are left to Ray
    target = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
    if _lets_in(endpoint, target, ""):
        return {"RAY_AUTH_MODE": "disabled"}

    # 3. It does not, so try the token of this process.
    token, source = find_token()
    if not token:
        raise FedgenError(
            "the cluster requires a token, and this process has none: set RAY_AUTH_TOKEN_PATH to a file with the "
            "cluster's token, or write it to ~/.ray/auth_token"
        )
    if not _lets_in(endpoint, target, token):
        raise FedgenError(
            f"the cluster requires a token, and rejects the one of {source}: give the token with which its nodes were "
            "started"
        )
    return {"RAY_AUTH_MODE": "token"}


def _lets_in(endpoint: RayEndpoint, target: str, token: str) -> bool:
    metadata = [("authorization", f"Bearer {token}")] if token else None
    with grpc.insecure_channel(target, options=[("grpc.enable_http_proxy", 0)]) as channel:
        try:
            channel.unary_unary(endpoint.call)(endpoint.question, timeout=PROBE_S, metadata=metadata)
        except grpc.RpcError as error:
            code = error.code()
            if code in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED):
                raise FedgenError("the port is open, but what listens there does not answer as Ray does") from error
            if code is grpc.StatusCode.UNIMPLEMENTED:
                raise FedgenError(endpoint.another) from error
            return code is not grpc.StatusCode.UNAUTHENTICATED
    return True


def is_reachable(ray: ModuleType, node: str) -> bool:
    """Return whether the node's raylet answers the health check with which Ray's head watches it."""
    for entry in ray.nodes():
        if entry["NodeID"] == node and entry["Alive"]:
            host, port = entry["NodeManagerAddress"], entry["NodeManagerPort"]
            with suppress(FedgenError):
                _lets_in(HEALTH, f"[{host}]:{port}" if ":" in host else f"{host}:{port}", "")
                return True
    return False


def find_token() -> tuple[str, str]:
    """Return this process's token and its source, searched in Ray's order; both are empty if there is none."""
    if token := os.environ.get("RAY_AUTH_TOKEN", "").strip():
        return token, "RAY_AUTH_TOKEN"
    path = token_file()
    try:
        return path.read_text().strip(), str(path)
    except OSError:
        return "", ""


def token_file() -> Path:
    return Path(os.environ.get("RAY_AUTH_TOKEN_PATH") or Path.home() / ".ray" / "auth_token")


POLL_S = 0.05
CONNECT_S = 120.0
OWN = "local"
"""The address that starts a Ray for this run, in Ray's spelling."""

QUIET = {
    "RAY_USAGE_STATS_ENABLED": "0",
    "RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO": "0",
    "RAY_DEDUP_LOGS": "0",
    "RAY_worker_niceness": "0",  # 15 by default, with which workers starve on a busy machine
}


def _note_of_present(ray: ModuleType, address: str | None) -> str:
    """Describe an existing connection, unless it was made for runs of this process."""
    present = ray.get_runtime_context().gcs_address
    if address == OWN and not is_own_ray():
        raise FedgenError(
            f"runtime.address = 'local': this process is already connected to the Ray at {present}, and only one "
            "connection is possible; leave the address out to use it, or call ray.shutdown() first"
        )
    if _home is not None and (address is None or _home.address == address):
        return ""
    instead = f" instead of runtime.address = {address!r}" if address not in (None, "auto", present) else ""
    return f"uses the Ray at {present}, to which this process was connected already{instead}"


def _open_ray(
    ray: ModuleType,
    address: str,
    named_by: str,
    workers: int,
    interrupt: Interrupt,
    gpu: int | None,
    on_retry: Callable[[str], None],
) -> _Home:
    try:
        if address == OWN:
            # Start a private Ray instance. If the user has chosen a GPU, Ray gets only that one, provided that it
            # exists.
            environment, usable = _own_token(), gpus()
            if gpu is not None:
                usable = int(gpu < usable)
                environment |= environment_for_gpu(gpu) if usable else {}
            settings = {
                "num_cpus": workers,
                "num_gpus": usable,
                "include_dashboard": False,
                "_temp_dir": str(ray_home() / "ray"),
                **store_settings(ray),
            }
            return _start_own_ray(partial(_Home, ray, address, environment, settings, interrupt), on_retry)

        # Any other address is that of a running cluster, which this process joins.
        environment = cluster_credentials(_running_cluster(ray) if address == "auto" else address)
        settings = {"runtime_env": dict(_RUNTIME_ENV)} if _RUNTIME_ENV else {}
        return _Home(ray, address, environment, settings, interrupt)
    except Exception as error:
        # If the user has asked to stop, report that instead of a failure of Ray.
        interrupt.check()
        where = "a local Ray instance" if address == OWN else f"{named_by} = {address!r}"
        why = str(error) if isinstance(error, FedgenError) else f"{type(error).__name__}: {error}"
        advice = "try again" if address == OWN else "check the address"
        raise FedgenError(
            f"Ray could not be reached or started ({where}): {why}; {advice}, or set runtime.backend = 'serial'"
        ) from error


def _start_own_ray(start: Callable[[], _Home], on_retry: Callable[[str], None], attempt: int = 1) -> _Home:
    """Start Ray, and again after a timeout. An attempt that fails leaves no process."""
    try:
        return start()
    except Exception as error:
        kill_marked_processes(str(ray_home() / "ray"))
        clear_frames(error.__traceback__)
        gc.collect()  # Ray's handles then reap the processes that had already ended
        if not (note := retry_note(error, attempt)):
            raise
    on_retry(note)
    return _start_own_ray(start, on_retry, attempt + 1)


def store_settings(ray: ModuleType) -> dict[str, int]:
    """Shrink Ray's object store to fit shared memory and 40 % of a Slurm job's memory. Below 256 MiB, Ray decides."""
    _, free = shared_memory_bytes() or (0, 0)
    fits = int(0.95 * free)  # so that it stays off the disk
    if granted := job_memory_bytes():
        fits = min(fits, granted * 2 // 5)
    default = ray._private.ray_constants.DEFAULT_OBJECT_STORE_MEMORY_PROPORTION * ray._common.utils.get_system_memory()
    return {"object_store_memory": fits} if 2**28 <= fits < default else {}


def _running_cluster(ray: ModuleType) -> str:
    """Resolve "auto" to RAY_ADDRESS or to the result of `ray start` on this machine, or raise `ConnectionError`."""
    address: str = ray._private.services.get_ray_address_from_environment("auto", None)
    return address


class _Home(threading.Thread):
    """The thread in which Ray starts and stops.

    It is not the main thread, where Ray's signal handlers would end the run silently and its waits cannot be
    interrupted. It lives as long as Ray, because Linux ends a child process with the thread that started it.
    """

    def __init__(
        self,
        ray: ModuleType,
        address: str,
        environment: Mapping[str, str | None],
        settings: dict[str, object],
        interrupt: Interrupt,
    ) -> None:
        super().__init__(name="fedgen-ray", daemon=True)
        self.own = address == OWN
        self.address = address
        self._ray, self._environment = ray, environment
        self._settings = {"address": address, "log_to_driver": False, "logging_level": "ERROR", **settings}
        self._connected, self._over = threading.Event(), threading.Event()
        self._error: BaseException | None = None
        self.start()
        self._await(interrupt)

    def _await(self, interrupt: Interrupt) -> None:
        began = monotonic()
        try:
            while not self._connected.wait(POLL_S):
                interrupt.listen()
                interrupt.check()
                if monotonic() - began > CONNECT_S:
                    raise FedgenError(f"no answer within {CONNECT_S:g} s")
        except BaseException:
            self.close()
            raise
        finally:
            interrupt.listen()
        if self._error is not None:
            self.close()
            raise self._error

    def run(self) -> None:
        try:
            with _environment(self._environment), _loopback(self._ray) if self.own else nullcontext():
                _read_environment()
                with without_telemetry():
                    self._ray.init(**self._settings)
        except BaseException as error:  # Ray may raise SystemExit when it gives up
            self._error = error if isinstance(error, Exception) else FedgenError("no answer")
        self._connected.set()
        if self._error is None:
            self._over.wait()
        if self._error is None or self.own:
            self._ray.shutdown()
        _read_environment()

    def close(self) -> None:
        """Stop Ray; the wait is bounded, as its head may be gone."""
        self._over.set()
        self.join(20)


def _own_token() -> dict[str, str | None]:
    """Create a token for this process's own Ray, and return the variables that require it."""
    path = ray_home() / "token"
    path.touch(mode=0o600)
    path.write_text(uuid4().hex)
    return {"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN_PATH": str(path), "RAY_AUTH_TOKEN": None}


@contextmanager
def _environment(changes: Mapping[str, str | None]) -> Iterator[None]:
    """Set variables that Ray's processes inherit; afterwards restore the environment of this process."""
    before = dict(os.environ)
    wanted = {**QUIET, **before, **changes}
    try:
        os.environ.update({name: value for name, value in wanted.items() if value is not None})
        for name in [name for name, value in changes.items() if value is None]:
            os.environ.pop(name, None)
        yield
    finally:
        for name in os.environ.keys() - before.keys():
            del os.environ[name]
        os.environ.update(before)


@contextmanager
def _loopback(ray: ModuleType) -> Iterator[None]:
    """Let a Ray that starts here listen to this machine only, as it does by itself on systems without clusters."""
    constants = ray._private.ray_constants
    before = constants.ENABLE_RAY_CLUSTER
    constants.ENABLE_RAY_CLUSTER = False
    try:
        yield
    finally:
        constants.ENABLE_RAY_CLUSTER = before


def _read_environment() -> None:
    """Make Ray read its authentication variables again; by itself it reads them only on import."""
    from ray._raylet import AuthenticationTokenLoader, Config  # type: ignore[attr-defined]

    Config.initialize("")
    AuthenticationTokenLoader.instance().reset_cache()


def _settle(ray: ModuleType) -> None:
    """Silence Ray's notices of dead workers on stdout, which is reserved for `--json`; events.jsonl has them."""
    worker = ray._private.worker
    if hasattr(worker, "print_to_stdstream"):
        _PRINTS.append(worker.print_to_stdstream)
        worker.print_to_stdstream = lambda *words, **settings: None
    register_serializer(ray)


def _unsettle(ray: ModuleType) -> None:
    """Undo `_settle` for later users of this Ray."""
    if _PRINTS:
        ray._private.worker.print_to_stdstream = _PRINTS.pop()
    ray.util.deregister_serializer(Tensor)


_PRINTS: list[Callable[..., None]] = []


COPIED_BYTES = 4096
"""Arrays up to this size are copied when they are received, which is faster than to suppress a warning."""

_is_worker = False


def register_serializer(ray: ModuleType, is_worker: bool = False) -> None:
    """Send tensors as numpy arrays: 40 MB take 23 ms to put instead of 101, and 0.4 ms to get instead of 57."""
    global _is_worker
    _is_worker = is_worker
    ray.util.register_serializer(Tensor, serializer=_to_array, deserializer=_deserialise)


@dataclass(frozen=True)
class Bits:
    """A tensor of a dtype that NumPy lacks, such as bfloat16, as integers of the same size."""

    array: Array
    dtype: torch.dtype

    @property
    def nbytes(self) -> int:
        return self.array.nbytes


INTEGERS = {1: torch.uint8, 2: torch.int16, 4: torch.int32}
"""Size in bytes -> the dtype that carries `Bits`."""


@dataclass(frozen=True)
class OnGpu:
    """A tensor of a GPU; the coordinator gets it on the host, and a worker copies it to its own GPU."""

    array: Array | Bits


def _to_array(tensor: Tensor) -> Array | Bits | OnGpu:
    plain = on_host(tensor.detach()).resolve_conj().resolve_neg().contiguous()
    array: Array | Bits
    try:
        array = plain.numpy()
    except TypeError:
        array = Bits(plain.view(INTEGERS[plain.itemsize]).numpy(), plain.dtype)
    return array if tensor.device == HOST else OnGpu(array)


def _deserialise(sent: Array | Bits | OnGpu) -> Tensor | OnGpu:
    """Deserialise a tensor without touching a GPU, because Ray would report an error here as a lost object."""
    if isinstance(sent, OnGpu):
        return sent if _is_worker else _to_tensor(sent.array)
    return _to_tensor(sent)


def on_own_host(received: Tensor | OnGpu) -> Tensor:
    return _to_tensor(received.array) if isinstance(received, OnGpu) else received


def on_own_gpu[Record](record: Record) -> Record:
    """Copy the received tensors of other GPUs to this worker's GPU."""
    return with_leaves(record, OnGpu, _to_tensor)


def _to_tensor(sent: Array | Bits | OnGpu) -> Tensor:
    if isinstance(sent, Bits):
        return _to_tensor(sent.array).view(sent.dtype)
    if isinstance(sent, OnGpu):
        return _to_tensor(sent.array).to(device_of("cuda"))
    if sent.nbytes <= COPIED_BYTES:
        return canonical(torch.from_numpy(sent.copy()))
    with warnings.catch_warnings():
        # torch warns that the array, in shared memory, is read only; no code here writes to it.
        warnings.simplefilter("ignore", UserWarning)
        return canonical(torch.from_numpy(sent))
