"""Sites answer only requests that the server has signed."""

import pytest
from heads import wait_for_port
from superlink_runs import experiment, studies  # noqa: F401

from benchmarks.helpers.superlink import Study, wait
from fedgen import SettingError
from fedgen.plugins.sites.client.request import Request, versions
from fedgen.plugins.sites.client.signing import Signer, is_signed, signed_content
from fedgen.plugins.sites.server.sites_file import SitesFile, write_certificates
from fedgen.plugins.sites.superlink.server_connection import SuperLinkTransport
from fedgen.plugins.sites.superlink.site_connection import UNSIGNED

CONTENT = signed_content(1, 2, "digest", "{}")


def signer_in(folder, hosts=()):
    folder.mkdir()
    write_certificates(folder, [*hosts])
    return Signer.read(folder / "server.key", folder / "server.crt")


def test_only_the_servers_key_signs_a_request(tmp_path):
    server, stranger = signer_in(tmp_path / "server", ["study.example"]), signer_in(tmp_path / "stranger")
    root, signature = (tmp_path / "server" / "ca.crt").read_bytes(), server.sign(CONTENT)
    for address in ("study.example:443", "127.0.0.1:8000", "localhost:8000"):
        assert is_signed(CONTENT, signature, root, address)
    assert not is_signed(CONTENT, signature, root, "other.example:443")
    with_public_certificate = Signer(stranger.key, server.certificate)
    for wrong in (None, [], ["a", "b"], stranger.sign(CONTENT), with_public_certificate.sign(CONTENT)):
        assert not is_signed(CONTENT, wrong, root, "127.0.0.1:8000")
    for other in ((9, 2, "digest", "{}"), (1, 9, "digest", "{}"), (1, 2, "other", "{}"), (1, 2, "digest", "[]")):
        assert not is_signed(signed_content(*other), signature, root, "127.0.0.1:8000")


def test_a_missing_key_is_named(tmp_path):
    with pytest.raises(SettingError, match=r"server\.key cannot be read.*start runs as its owner"):
        Signer.read(tmp_path / "server.key", tmp_path / "server.crt")


@pytest.mark.ci
@pytest.mark.filterwarnings("ignore:GitWildMatchPattern:DeprecationWarning")  # in Flower
def test_a_local_user_without_the_key_gets_no_answer(studies, tmp_path):
    study = Study(tmp_path, experiment(data={"clients": 1}), ["basel"])
    studies.append(study)
    study.link()
    study.join("basel")
    wait_for_port(study.port)
    file = SitesFile.read(study.sites)

    def reply_to(signer):
        transport = SuperLinkTransport(study.address, file.beside("ca.crt"), file.public_keys, signer)
        wait(lambda: bool(transport.present()))
        ((_, answer),) = transport.ask({"basel": Request(b"", {"client": 0, **versions()})}, 120, lambda: None)
        transport.close()
        return answer.reply

    assert reply_to(signer_in(tmp_path / "stranger")) == {"refused": UNSIGNED}
    assert reply_to(Signer.read(file.beside("server.key"), file.beside("server.crt"))) != {"refused": UNSIGNED}
