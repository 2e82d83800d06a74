"""Distributions, availability and traces."""

import re
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from scipy import stats

from fedgen import Experiment, SettingError, registry, resume
from fedgen.data.device_trace import read_trace
from fedgen.network.scheduling.availability import Windows
from fedgen.network.scheduling.devices import Devices
from fedgen.streams import Streams


def devices_of(clients: int = 3, **time: Any) -> Devices:
    experiment = Experiment(data={"clients": clients}, virtual_time=time)
    return Devices.of(experiment, np.full(clients, 2.0), Streams(0))


@pytest.mark.parametrize(
    ("name", "parameters", "expected"),
    [
        ("uniform", {"low": 1.0, "high": 4.0}, stats.uniform(1, 3)),
        ("half_normal", {"mean": 2.0}, stats.halfnorm(scale=2 * (np.pi / 2) ** 0.5)),
        ("exponential", {"mean": 2.0}, stats.expon(scale=2)),
        ("log_normal", {"median": 3.0, "sigma": 1.5}, stats.lognorm(1.5, scale=3)),
        ("pareto", {"minimum": 2.0, "shape": 1.5}, stats.pareto(1.5, scale=2)),
    ],
)
def test_distributions_have_the_quantiles_of_scipy(name: str, parameters: dict[str, float], expected: Any) -> None:
    levels = torch.linspace(0.01, 0.99, 9, dtype=torch.float64)
    np.testing.assert_allclose(registry.build("distribution", name, parameters).quantile(levels), expected.ppf(levels))
    assert stats.kstest(devices_of(500, step_s={"name": name, **parameters}).step_s, expected.cdf).pvalue > 0.01


@pytest.mark.ci
@given(st.lists(st.tuples(st.integers(0, 2), st.integers(0, 9), st.integers(1, 10)), min_size=1), st.integers(0, 25))
@settings(max_examples=100)
def test_windows_give_the_time_a_client_stays_online_and_when_clients_return(spans: list[Any], second: int) -> None:
    listed = np.array([(client, start, min(10, start + length)) for client, start, length in spans], np.float64)
    devices = Devices(**{**vars(devices_of()), "windows": Windows.of(listed, 10.0)})
    online = np.zeros((3, 60), bool)
    for client, start, end in listed.astype(int):
        online[client] |= (start <= np.arange(60) % 10) & (np.arange(60) % 10 < end)
    left = [np.inf if row.all() else row[second:].argmin() for row in online]
    assert devices.online_s(second).tolist() == left
    first = second + online[:, second:].sum(0).clip(max=2).argmax()
    assert devices.when_online(second, np.ones(3, bool), 2) == pytest.approx(first, abs=1e-6)


def test_availability_is_the_fraction_of_the_time_online() -> None:
    devices = devices_of(50, availability=0.3, availability_period_s=100.0)
    online = np.array([devices.online_s(time) > 0 for time in np.arange(0, 100, 0.5)])
    np.testing.assert_allclose(online.mean(0), 0.3, atol=0.01)
    assert 0 < online.sum(1).min() <= online.sum(1).max() < 30


@pytest.mark.parametrize(
    ("time", "message"),
    [
        ({"uplink_mbps": 0}, "uplink_mbps gives a client 0, expected a number above 0"),
        ({"availability": 80}, "expected a fraction from 0 to 1"),
        ({"availability": 0}, "nobody would ever train"),
        ({"step_s": -1}, "step_s.*-1"),
        ({"step_s": "lognormle"}, "log_normal"),
        ({"step_s": {"name": "uniform", "low": 3.0}}, "low = 3 is above high = 1"),
        ({"trace": "absent.csv"}, "virtual_time.trace = 'absent.csv' does not exist"),
    ],
)
def test_invalid_devices_are_refused(time: dict[str, Any], message: str) -> None:
    with pytest.raises(SettingError, match=message):
        devices_of(**time)


@pytest.mark.parametrize(
    "content",
    [
        b"client,step_s,uplink_mbps\n0,0.5,1200\n1,2,8\n2,1.25,3\n3,9,9\n",
        b"step_s,uplink_mbps\n.5,1.2e3\n2,8\n1.25,3",
        b"\xef\xbb\xbfPhones;;\r\nClient ID;Step (s);Uplink Mbps\r\n3;1,25;3\r\n1;0,5;1.200\r\n2;2;8\r\n;;\r\n",
        b"client,step_s,uplink_mbps\n,[s],Mbit/s\n0,0.5,1200\n1,2,8\n2,1.25,3\n",
        b',device,model,step_s,uplink_mbps\n0,a,Pixel,0.5,"1,200"\n1,c,Mi, 2 ,8\n2,b,,1.25,3\n',
        "client\tstep_s\tuplink_mbps\n0.0\t0.5\t1200\n1.0\t2\t8\n2.0\t1.25\t3\n".encode("utf-16"),
    ],
)
def test_traces_are_read_as_people_save_them(content: bytes, tmp_path: Path) -> None:
    (tmp_path / "trace.csv").write_bytes(content)
    properties = read_trace(tmp_path / "trace.csv", 3).properties
    assert {name: values.tolist() for name, values in properties.items()} == {
        "step_s": [0.5, 2, 1.25],
        "uplink_mbps": [1200, 8, 3],
    }


def test_a_trace_names_clients_and_lists_when_they_are_online(tmp_path: Path) -> None:
    path = tmp_path / "trace.csv"
    path.write_text("client,step_s,online_from_s,online_until_s\nb,1,0,10\nb,,90,100\na,2,20,30\nc,3,,\n")
    devices = devices_of(trace=str(path))
    assert devices.training_s.tolist() == [2, 4, 6]
    assert [devices.online_s(time).tolist() for time in (25, 195)] == [[0, 5, np.inf], [15, 0, np.inf]]
    assert read_trace(path, 3, ["a", "b", "c"]).properties["step_s"].tolist() == [2, 1, 3]
    assert read_trace(path, 3, ["x", "y", "z"]).properties["step_s"].tolist() == [1, 2, 3]
    with pytest.raises(SettingError, match="first for client 'd'"):
        read_trace(path, 3, ["a", "b", "d"])
    with pytest.raises(SettingError, match=r"step_s is also given by virtual_time\.trace"):
        devices_of(trace=str(path), step_s=1)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("client,step_s\n0,1\n1,fast\n2,1", "line 3: step_s is 'fast', expected a number of at least 0"),
        ("client,step_s\n0,1\n\n1,-1\n2,1", "line 4: step_s is '-1'"),
        ("client,step_s\n0,1\n1,nan\n2,1", "line 3: step_s is 'nan'"),
        ("client,step_s\n0,1\n1,\n2,1", "line 3: step_s is empty"),
        ("client,step_s\n0,1\n1,1\n2,", "line 4"),
        ("client,step_s\n0,1\n1,1,1\n2,1", "line 3, has 3 columns"),
        ("client,step_s\n0,1\n0,1\n2,1", "line 3: client is '0', expected each client once"),
        ("client,step_s\n0,1\n-1,1\n2,1", "line 3: client is '-1'"),
        ("client,step_s\n0,1\n2,1\n3,1", r"no row for 1 of data.clients = 3 clients, first for client 1"),
        ("client,uplink_mbps\n0,1\n1,1\n2,0", "line 4: uplink_mbps is '0', expected a number above 0"),
        ("client,availability\n0,50%\n1,50\n2,1", "line 3: availability is '50', expected a fraction"),
        ("client;step_s\n0;1,250\n1;2\n2;1", "line 2: the comma in '1,250' may mark decimals or thousands"),
        ("client,uplink\n0,1\n1,1\n2,1", "line 1: the column 'uplink' is not known; .*uplink_mbps"),
        ("client,step_s,uplink\n0,1,5\n1,1,n/a\n2,1,4", "line 1: the column 'uplink' is not known"),
        ("step_s,availabilty\n1,1\n1,half\n1,1", "line 1: the column 'availabilty' is not known"),
        ("client,step_s\n,ms\n0,1\n1,1\n2,1", "line 2: step_s is 'ms', expected a number in s"),
        ("step_s,uplink_mbps\n\nn/a,n/a\n1,1\n1,1\n1,1", "line 3: step_s is 'n/a'"),
        ("client,step_s,step_s\n0,1,1\n1,1,1\n2,1,1", "line 1: the column step_s appears twice"),
        ("client,online_from_s\n0,1\n1,1\n2,1", "line 1: expected some of the columns"),
        ("client,online_from_s,online_until_s\n0,1,2\n1,5,4\n2,1,2", "line 3: online_until_s is '4', expected a time"),
        ("id,step_s,online_from_s,online_until_s\n0,1,1,2\n1,1,1,2\n2,1,1,2\n2,3,3,4", "line 5: step_s is '3'"),
        ("0,1\n1,1\n2,1", "line 1"),
        ("", "has no rows"),
    ],
)
def test_a_bad_trace_gets_an_error_with_its_line(text: str, message: str, tmp_path: Path) -> None:
    (tmp_path / "trace.csv").write_text(text)
    with pytest.raises(SettingError, match=message):
        read_trace(tmp_path / "trace.csv", 3)


@pytest.mark.parametrize(
    "text", ["step_s\n0,5\n2\n1,25\n", '"Step_s"\r\n0,5\r\n2,0\r\n1,25\r\n', "id,step_s\n1007,0.5\n1001,2\n5230,1.25\n"]
)
def test_a_trace_may_have_one_column_of_decimal_commas_or_serial_numbers(text: str, tmp_path: Path) -> None:
    (tmp_path / "trace.csv").write_bytes(text.encode())
    assert read_trace(tmp_path / "trace.csv", 3).properties["step_s"].tolist() == [0.5, 2, 1.25]


def trace_of(tmp_path: Path, start: int, more: str = "") -> str:
    rows = [f"{client},{start + 10 * client},{start + 100},phone" for client in range(3)]
    (tmp_path / "a.csv").write_text("\n".join(["client,online_from_s,online_until_s,kind", *rows, more]))
    return str(tmp_path / "a.csv")


def test_a_run_begins_with_the_first_window_of_unix_times(tmp_path: Path) -> None:
    devices = devices_of(trace=trace_of(tmp_path, 1_580_000_000, "3,5,6,tablet"), availability_period_s=200)
    assert devices.online_s(215).tolist() == [85, 85, 0]
    assert devices.remarks[0].endswith("'kind', 'line 5'")
    assert "1580000000" in devices.remarks[1]
    with pytest.raises(SettingError, match=r"line 2.*milliseconds"):
        devices_of(trace=trace_of(tmp_path, 1_580_000_000_000))


def test_a_wait_for_the_first_window_is_named_and_can_be_skipped(tmp_path: Path) -> None:
    trace = trace_of(tmp_path, 7200)
    assert "trace_start_s = 7200" in devices_of(trace=trace).remarks[1]
    assert devices_of(trace=trace, trace_start_s=7205).online_s(0).tolist() == [np.inf, 0, 0]


@pytest.mark.ci
def test_a_stored_run_keeps_the_clock_of_its_trace(tiny: Any, run_in: Any, tmp_path: Path) -> None:
    tables = {"data": {"clients": 3}, "federation": {"cohort": 1}}
    trace = trace_of(tmp_path, 1_580_000_000)
    new = run_in(tiny(**tables, virtual_time={"trace": trace}), "new")
    assert new.records[-1].simulated_s == 2
    assert "timestamps" in (new.folder / "events.jsonl").read_text()
    resolved = run_in(tiny(**tables, virtual_time={"trace": trace, "trace_start_s": 0}), "old").folder / "resolved.toml"
    resolved.write_text(re.sub(r"trace_start_s = .*\n", "", resolved.read_text()))
    assert "trace_start_s = 0" in (resume(resolved.parent, rounds=3).folder / "resolved.toml").read_text()
