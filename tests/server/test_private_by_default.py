"""A Ray head requires a token, and other users cannot read a site's state or cached embeddings."""

import os
import re

import pytest
import torch

from fedgen.data.archive import StoredEmbeddings, load_embeddings, store_embeddings
from fedgen.errors import SettingError
from fedgen.plugins.sites.client.signing import Signer, is_signed
from fedgen.plugins.sites.client.site import Site
from fedgen.plugins.sites.client.site_file import SiteFile
from fedgen.plugins.sites.server.sites_file import begin_site, begin_study
from fedgen.server.ray_start import require_token


@pytest.fixture
def token(tmp_path, monkeypatch):
    others = {name: value for name, value in os.environ.items() if not name.startswith("RAY_AUTH")}
    monkeypatch.setattr(os, "environ", others | {"HOME": str(tmp_path)})
    return tmp_path / ".ray" / "auth_token"


def test_a_head_creates_a_private_token_once_and_says_how_to_copy_it(token, capsys):
    require_token()
    first = token.read_text()
    require_token()
    assert (os.environ["RAY_AUTH_MODE"], token.stat().st_mode & 0o777, token.read_text()) == ("token", 0o600, first)
    said = capsys.readouterr().err
    assert (len(first), str(token) in said, first in said) == (64, True, False)


def test_a_head_makes_an_existing_token_private(token):
    token.parent.mkdir()
    token.write_text("5f" * 32)
    token.chmod(0o644)
    require_token()
    assert (token.stat().st_mode & 0o777, token.read_text()) == (0o600, "5f" * 32)


@pytest.mark.parametrize(
    "host", ["fl_server", "fl.example.org:443", "https://example.org", "*.example.org", "z\u00fc.ch", ""]
)
def test_a_host_under_which_no_signature_is_accepted_is_refused(host, tmp_path):
    with pytest.raises(SettingError, match=re.escape(repr(host))):
        begin_study(tmp_path / "study", ["example.org", host])
    assert not (tmp_path / "study").exists()


def test_sites_accept_the_signatures_under_all_other_hosts(tmp_path):
    hosts = ["fl-server", "FL.Example.org", "10.0.0.7", "::1", "3com.example", "xn--z-eha.ch"]
    begin_study(tmp_path, hosts)
    signature = Signer.read(tmp_path / "server.key", tmp_path / "server.crt").sign(b"request")
    assert all(is_signed(b"request", signature, (tmp_path / "ca.crt").read_bytes(), f"{host}:443") for host in hosts)


@pytest.mark.parametrize("variables", [{"RAY_AUTH_MODE": "disabled"}, {"RAY_AUTH_TOKEN": "given"}])
def test_a_head_follows_the_variables_that_are_set(token, variables):
    os.environ.update(variables)
    require_token()
    assert (os.environ["RAY_AUTH_MODE"], token.exists()) == (variables.get("RAY_AUTH_MODE", "token"), False)


@pytest.mark.parametrize("exists", [False, True])
def test_a_sites_state_is_private(exists, tmp_path):
    begin_site(tmp_path / "basel.toml")
    file = SiteFile.read(tmp_path / "basel.toml")
    if exists:
        file.state.mkdir(0o755, exist_ok=True)
    Site(file)
    assert file.state.stat().st_mode & 0o777 == 0o700


def test_cached_embeddings_are_private(tmp_path):
    store_embeddings(tmp_path / "cache.npz", StoredEmbeddings(torch.ones(2, 3), torch.ones(1, 3), {}))
    assert (tmp_path / "cache.npz").stat().st_mode & 0o777 == 0o600
    (tmp_path / "cache.npz").chmod(0o644)
    assert load_embeddings(tmp_path / "cache.npz")
    assert (tmp_path / "cache.npz").stat().st_mode & 0o777 == 0o600, "also one that an earlier version wrote"
