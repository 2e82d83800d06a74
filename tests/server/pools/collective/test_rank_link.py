"""The exchanges between ranks, which are threads with real sockets here."""

import pickle
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from ray._private.utils import psutil

from fedgen.machine.device import HOST
from fedgen.machine.random_generator import secret_bytes, shared_secret
from fedgen.server.pools.collective import process_groups
from fedgen.server.pools.collective.group_failures import GroupBroken
from fedgen.server.pools.collective.process_groups import Membership, ProcessGroups, interface_of, nccl_group
from fedgen.server.pools.collective.rank_link import Diverged, RankLink, StepFailed, _is_faster_in_steps

KEY = bytes(32)


def on_ranks(work, keys=(KEY,) * 3):
    """Return work(link, all ranks' groups) of every rank, or its exception."""
    groups = [ProcessGroups(Membership(rank, len(keys), "127.0.0.1", key, 60), HOST) for rank, key in enumerate(keys)]
    port = groups[0].open_store()

    def main(own):
        own.connect("127.0.0.1", port)
        try:
            return work(RankLink(own), groups)
        except (GroupBroken, StepFailed) as error:
            return error

    with ThreadPoolExecutor(len(keys)) as threads:
        results = list(threads.map(main, groups))
    for own in groups:
        own.close()
    return results


def value_of(rank, size):
    values = torch.arange(2 * size * (rank + 1)).view(-1, 2)
    dtypes = torch.int16, torch.bfloat16, torch.float64, torch.bool
    return {"text": "x" * size, "scalar": torch.tensor(rank), **{str(dtype): values.to(dtype).T for dtype in dtypes}}


@pytest.mark.parametrize("sizes", [(0, 0, 0), (3, 3, 3), (3000, 3001, 7), (0, 100_000, 0)], ids=str)
def test_every_rank_gathers_the_same_aligned_values(sizes, fingerprint):
    for values in on_ranks(lambda link, _: link.gather("step", value_of(link.rank, sizes[link.rank]))):
        assert fingerprint(values) == fingerprint([value_of(*each) for each in enumerate(sizes)])
        assert not any(each["torch.float64"].data_ptr() % 64 for each in values)


@pytest.mark.parametrize("size", [0, 3, 3000])
def test_every_rank_receives_what_the_first_announces(size, fingerprint):
    values = on_ranks(lambda link, _: link.announce(value_of(link.rank, size)))
    assert fingerprint(values) == fingerprint([value_of(0, size)] * 3)


def test_a_swap_reaches_only_its_receivers(fingerprint):
    sent = [{1: value_of(0, 500), 0: "own"}, {}, {1: value_of(2, 2)}]
    received = on_ranks(lambda link, _: link.swap("step", sent[link.rank]))
    assert fingerprint(received) == fingerprint([["own"], [sent[0][1], sent[2][1]], []])


@pytest.mark.parametrize(("size", "width"), [(10, 4), (9, 3), (5, 8)])
def test_a_transpose_gives_each_rank_its_columns_of_all_rows(size, width):
    rows = torch.arange(6.0 * size).view(6, size).half()
    tables = [[rows[:1], rows[1:4]], [], [rows[4:]]]
    results = on_ranks(lambda link, _: link.transpose("step", tables[link.rank], size, width, link.rank))
    for rank, (stripe, labels) in enumerate(results):
        assert torch.equal(stripe, rows[:, rank * width : (rank + 1) * width])
        assert labels == [(4, 0), (0, 1), (2, 2)]


@pytest.mark.parametrize(
    ("lengths", "collectives"),
    [([[9, 6e5, 7e5], [6e5, 0, 6e5], [7e5, 0, 1]], 2), ([[900] * 3] * 3, 1), ([[0, 9e5, 0], [0] * 3, [0, 0, 0]], 2)],
    ids=["large", "small", "one message"],
)
def test_large_messages_move_in_one_step_per_other_rank(lengths, collectives, fingerprint):
    def message(sender, receiver):
        return torch.arange(int(lengths[sender][receiver])).add(3 * sender + receiver).to(torch.uint8)

    def work(link, groups):
        plain, names = groups[link.rank].run, []
        groups[link.rank].run = lambda name, *arguments: (names.append(name), plain(name, *arguments))
        received = link.swap("step", {rank: message(link.rank, rank).repeat(2) for rank in range(3)})
        return received, names.count("alltoall_base")

    for rank, (received, count) in enumerate(on_ranks(work)):
        assert fingerprint(received) == fingerprint([message(sender, rank).repeat(2) for sender in range(3)])
        assert count == collectives


def test_steps_are_not_taken_if_they_would_leave_links_idle():
    sizes = np.zeros((4, 4), np.int64)
    sizes[0, 1] = sizes[1, 3] = 1 << 30  # at once, these use different links
    assert not _is_faster_in_steps(sizes)
    assert not _is_faster_in_steps(np.full((1, 1), 1 << 30))


@pytest.mark.parametrize("diverges", [False, True])
def test_a_failing_or_diverging_rank_fails_the_step_for_all_and_the_group_continues(diverges):
    def step(link):
        if link.rank != 1:
            return link.swap("step", {1: torch.ones(1000)})
        return link.gather("another step", None) if diverges else link.fail(ValueError("bad"))

    def work(link, _):
        with pytest.raises(StepFailed) as failed:
            step(link)
        return type(failed.value.error), link.gather("next", link.rank)

    assert on_ranks(work) == [(Diverged if diverges else ValueError, [0, 1, 2])] * 3


UNPICKLED = []


def unpickled():
    UNPICKLED.append(True)


class Marked:
    def __reduce__(self):
        return unpickled, ()


def test_a_message_with_another_key_is_not_unpickled():
    results = on_ranks(lambda link, _: link.gather("step", Marked()), (KEY, b"another key"))
    assert all(isinstance(result, GroupBroken) and "not signed" in str(result) for result in results)
    assert not UNPICKLED
    pickle.loads(pickle.dumps(Marked()))
    assert UNPICKLED.pop()


@pytest.mark.parametrize("change", ["record", "replay"])
def test_a_changed_or_replayed_message_is_not_unpickled(change):
    def work(link, groups):
        plain = groups[link.rank].run

        def run(name, device, *arguments):
            plain(name, device, *arguments)
            if name == "_allgather_base":
                arguments[0][100] ^= 1

        groups[link.rank].run = run
        link._exchanges += change == "replay" and link.rank
        return link.gather("step", (Marked(), "x" * 5000 * (change == "record")))

    assert all(isinstance(result, GroupBroken) for result in on_ranks(work, (KEY, KEY)))
    assert not UNPICKLED


def test_an_abort_ends_the_wait_for_a_rank_that_is_silent():
    def work(link, groups):
        if link.rank:
            while not groups[0].waited_s > 0.1:
                pass
            return groups[0].abort()
        return link.gather("step", None)

    assert isinstance(on_ranks(work, (KEY, KEY))[0], GroupBroken)


def test_ranks_listen_only_on_their_address():
    def listening():
        return {each.laddr for each in psutil.Process().net_connections() if each.status == "LISTEN"}

    before = listening()
    found, _ = on_ranks(lambda link, _: (link.gather("step", None), listening())[1], (KEY, KEY))
    assert len(found - before) >= 3  # the store, and gloo on each rank
    assert {address for address, _ in found - before} == {"127.0.0.1"}


def test_nccl_is_abortable_and_bound_to_the_interface_of_the_node(monkeypatch):
    def group(store, rank, size, options):
        return options

    group.Options = lambda: SimpleNamespace(config=SimpleNamespace())
    torch_with_nccl = SimpleNamespace(is_nccl_available=lambda: True, ProcessGroupNCCL=group)
    monkeypatch.setattr(process_groups, "distributed", torch_with_nccl)
    monkeypatch.setattr(process_groups.os, "environ", environment := {})
    options = nccl_group(None, Membership(0, 2, "127.0.0.1", KEY, 60))
    assert (options.config.blocking, options._timeout.seconds) == (0, 60)
    assert environment["TORCH_NCCL_BLOCKING_WAIT"] == "1"
    assert environment["NCCL_SOCKET_IFNAME"] == f"={interface_of('127.0.0.1')}"


@pytest.mark.parametrize("address", ["127.0.0.2", "localhost"])
def test_the_interface_of_a_second_loopback_address_or_a_host_name_is_found(address):
    assert interface_of(address) == interface_of("127.0.0.1")


def test_a_shared_secret_gives_equal_draws_only_to_the_copies_of_the_server():
    def draws(key):
        with shared_secret(key):
            first = secret_bytes(16)
            with shared_secret(None):
                own = secret_bytes(16)
            return first, secret_bytes(16), own

    one, same, other = draws(KEY), draws(KEY), draws(b"another key")
    assert one[:2] == same[:2]
    assert len({*one, *same, *other, secret_bytes(16)}) == 8
