"""The services of deploy/sites under a running systemd, in a container without a network."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from apart import SITES
from programs import find_programs
from site_tables import write_table

from benchmarks.helpers.harness import ROOT

PACKAGES = "systemd,systemd-sysv,nginx-light,sudo,python3,libstdc++6,libgomp1"

JOINS = """
cp /srv/study/ca.crt /var/lib/fedgen
sed -i 's/127.0.0.1:8000/study.example:443/; s#data.csv#/opt/visits.csv#; s/"ask"/"any"/' /var/lib/fedgen/basel.toml
fedgen sites add /var/lib/fedgen/basel.pub --sites /srv/study/sites.toml
"""
"""What persons do between `site init` and the start of the service."""

PLAYS = """
cd /srv/study
cp /opt/visits.csv test.csv
printf '[federation]\\nrounds = 2\\n' > experiment.toml
until fedgen sites status; do sleep 1; done
fedgen run experiment.toml --sites sites.toml --out first
systemctl kill --signal KILL fedgen-site@bern fedgen-superlink
until fedgen sites status; do sleep 1; done
fedgen run experiment.toml --sites sites.toml --out second
sudo -u fedgen /opt/fedgen/bin/fedgen site model /var/lib/fedgen/bern.toml --out /var/lib/fedgen/model
"""


def script() -> str:
    """The commands of deploy/sites/README.md for a server and two participants, and two runs."""
    install, server, site, _ = re.findall(r"```sh\n(.*?)```", (SITES / "README.md").read_text(), re.DOTALL)
    home, init, copy, enable, *_ = site.splitlines(keepends=True)
    sites = ((init + JOINS + enable).replace("basel", name) for name in ("basel", "bern"))
    return "".join(["cd /opt/source\n", install.splitlines(keepends=True)[-1], server, home, copy, *sites, PLAYS])


@pytest.mark.release
@pytest.mark.needs("container")
def test_the_services_complete_a_run_and_restart_when_they_are_killed(tmp_path: Path) -> None:
    bootstrap, boot = find_programs("mmdebstrap", "systemd-nspawn")
    if os.geteuid() != 0:
        pytest.skip("it needs root")
    root = tmp_path / "root"
    subprocess.run([bootstrap, "--variant=minbase", f"--include={PACKAGES}", "bookworm", root], check=True)
    shutil.copytree(sys.base_prefix, root / "opt/python", symlinks=True)  # Debian's own Python is too old
    subprocess.run(
        ["chroot", root, "/opt/python/bin/python3.14", "-m", "venv", "--without-pip", "/opt/fedgen"], check=True
    )
    (root / "opt/fedgen/lib/python3.14/site-packages/these.pth").write_text("/opt/source\n/opt/packages\n")
    for name in ("fedgen", "flower-superlink"):
        program = root / "opt/fedgen/bin" / name
        program.write_text("#!/opt/fedgen/bin/python\n" + Path(sys.executable).with_name(name).read_text())
        program.chmod(0o755)
    write_table(root / "opt/visits.csv", 100, ["day", "heart"])
    (root / "etc/hosts").write_text("127.0.0.1 localhost study.example\n")
    (root / "opt/play.sh").write_text(f"PATH=/opt/fedgen/bin:$PATH\nexport FLWR_TELEMETRY_ENABLED=0\n{script()}")
    plays = "/bin/sh -c 'timeout 600 sh -ex /opt/play.sh >/opt/said 2>&1; systemctl poweroff'"
    (root / "etc/systemd/system/play.service").write_text(
        f"[Unit]\nAfter=nginx.service\n[Service]\nExecStart={plays}\n"
    )
    (root / "etc/systemd/system/multi-user.target.wants/play.service").symlink_to("../play.service")
    alone = ("--private-network", "--register=no", "--keep-unit", "--console=passive", "--link-journal=no")
    required_packages = Path(torch.__file__).parents[1]  # the environment of the extras only refers to them
    mounts = (f"--bind-ro={ROOT}:/opt/source", f"--bind-ro={required_packages}:/opt/packages")
    subprocess.run([boot, "--boot", f"--directory={root}", *alone, *mounts], stdin=subprocess.DEVNULL, check=True)
    output = (root / "opt/said").read_text()
    assert output.count("completed after 2 rounds") == 2, output
    assert (root / "var/lib/fedgen/model/model.safetensors").exists(), output
