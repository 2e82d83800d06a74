"""The server's file of its participants."""

from __future__ import annotations

import datetime
import ipaddress
import re
import shlex
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID
from pydantic import Field, model_validator
from pydantic_core import PydanticUndefined

from fedgen.clients.sites.keys import public_key, write_keys, write_private
from fedgen.clients.sites.site_file import Address, AllowSection, SiteKeys, read_section
from fedgen.errors import SettingError
from fedgen.server.experiment_file import pair
from fedgen.settings.choice import Choice, Count, Kind, Section, conflict


class SitesKeys(Section):
    """Who takes part, and on what the server judges their model."""

    address: Address = Field("127.0.0.1:8000", description="of Flower's SuperLink, on this machine")
    root_certificates: str = Field("ca.crt", description="file of the certificate of its authority")
    names: Annotated[tuple[str, ...], Field(strict=False)] = Field(description="of the participants: client 0, 1, ...")
    test: Annotated[Choice, Kind("dataset")] = Field(
        description="the server's own samples, as data.dataset: it judges the model on them, and all participants read "
        "their files as it reads these"
    )
    validation: Annotated[Choice | None, Kind("dataset")] = Field(
        None,
        description="further samples of the server, for validation and for rules that learn from some; none: no such",
    )
    later: Annotated[tuple[str, ...], Field(strict=False)] = Field(
        (), description="those of them that a run does not wait for, as they may come when it has begun"
    )
    fewest: Count = Field(1, description="updates without which a round is skipped")
    hand_on: bool = Field(True, description="whether participants get the model of a run that has ended")
    answer_timeout_s: float = Field(600.0, gt=0, description="seconds after which a round goes on without an answer")
    join_timeout_s: float = Field(
        3600.0, gt=0, description="seconds in which all participants must have joined before the first round"
    )

    @model_validator(mode="after")
    def _possible(self) -> SitesKeys:
        if not self.names:
            raise conflict("names = [] has no participant yet; let each in with `fedgen sites add KEY.pub`")
        if len({*self.names}) < len(self.names):
            raise conflict(f"names = {[*self.names]} has a name twice; each participant has its own")
        if unknown := sorted({*self.later} - {*self.names}):
            raise conflict(f"later has {unknown[0]!r}, who is not in names; let it in with `fedgen sites add`")
        if {*self.later} == {*self.names}:
            raise conflict("later has everybody, and a run begins with somebody; leave one out")
        if self.fewest > len(self.names):
            raise conflict(f"fewest = {self.fewest} is more than the {len(self.names)} participants")
        return self


@dataclass(frozen=True)
class SitesFile:
    """path: of the file, beside which others are looked for.  keys: what it says."""

    path: Path
    keys: SitesKeys

    @classmethod
    def read(cls, path: Path) -> SitesFile:
        """Raises SettingError that names the key, what was expected, and what came."""
        return cls(path.resolve(), read_section(path, SitesKeys, "`fedgen sites init` writes one"))

    def beside(self, name: str) -> Path:
        """A path that the file names, from its own folder."""
        return self.path.parent / Path(name).expanduser()

    @property
    def public_keys(self) -> dict[str, Path]:
        """Of the participants, by their names."""
        return {name: key_of(self.path, name) for name in self.keys.names}


def key_of(path: Path, name: str) -> Path:
    """Where the public key of a participant lies, by the server's file."""
    return path.parent / f"{name}.pub"


DAYS = 5 * 365
"""For which a certificate holds."""

AUTHORITY, SERVER = "ca", "server"
"""Names of the files, with .crt and .key."""


def write_certificates(home: Path, hosts: list[str]) -> None:
    """An authority, and the server's certificate for these names and addresses, besides this machine's own."""
    authority = ec.generate_private_key(ec.SECP384R1())
    server = ec.generate_private_key(ec.SECP384R1())
    usage = dict.fromkeys(
        (
            *("content_commitment", "key_encipherment", "data_encipherment", "key_agreement"),
            *("encipher_only", "decipher_only"),
        ),
        False,
    )
    signs = x509.KeyUsage(digital_signature=True, key_cert_sign=True, crl_sign=True, **usage)
    identifier = x509.SubjectKeyIdentifier.from_public_key(authority.public_key())
    limits = x509.BasicConstraints(ca=True, path_length=None)
    root = _signed(AUTHORITY, authority, authority, [(limits, True), (signs, True), (identifier, False)])
    names = x509.SubjectAlternativeName([*map(_general, dict.fromkeys(["localhost", "127.0.0.1", *hosts]))])
    issuer = x509.AuthorityKeyIdentifier.from_issuer_public_key(authority.public_key())
    purpose = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH])
    server_certificate = _signed(SERVER, server, authority, [(names, False), (issuer, False), (purpose, False)])
    for name, key, certificate in ((AUTHORITY, authority, root), (SERVER, server, server_certificate)):
        write_private(home / f"{name}.key", key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
        (home / f"{name}.crt").write_bytes(certificate.public_bytes(Encoding.PEM))


def _signed(
    name: str,
    key: ec.EllipticCurvePrivateKey,
    by: ec.EllipticCurvePrivateKey,
    extensions: list[tuple[x509.ExtensionType, bool]],
) -> x509.Certificate:
    now = datetime.datetime.now(datetime.UTC)
    builder = (
        x509.CertificateBuilder()
        .subject_name(_named(name))
        .issuer_name(_named(AUTHORITY))
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - datetime.timedelta(days=1))
        .not_valid_after(now + datetime.timedelta(days=DAYS))
    )
    for extension, critical in extensions:
        builder = builder.add_extension(extension, critical)
    return builder.sign(by, hashes.SHA256())


def _named(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"fedgen {name}")])


def _general(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def begin_study(folder: Path, hosts: list[str]) -> str:
    """Certificates and sites.toml; returns what to do next. Raises SettingError where the folder has them."""
    if (folder / "sites.toml").exists():
        raise SettingError(f"{folder / 'sites.toml'} exists already; name another folder")
    folder.mkdir(parents=True, exist_ok=True)
    write_certificates(folder, hosts)
    home = folder.resolve()
    started = shlex.join(
        [
            *("flower-superlink", "--isolation", "process", "--host", "127.0.0.1", "--port", "8000"),
            "--enable-supernode-auth",
            *("--ssl-certfile", str(home / "server.crt"), "--ssl-keyfile", str(home / "server.key")),
            *("--ssl-ca-certfile", str(home / "ca.crt")),
        ]
    )
    head = (
        f"# Real participants of an experiment: `fedgen run EXPERIMENT --sites {folder / 'sites.toml'}`.\n"
        f"# Start the SuperLink, which passes messages on:\n#\n# {started}\n\n"
    )
    given = {"names": [], "test": {"name": "table", "path": "test.csv"}}
    (folder / "sites.toml").write_text(head + _commented(SitesKeys, given), "utf-8")
    return (
        f"Wrote {folder / 'sites.toml'}. Next:\n"
        f"1. Start the SuperLink:\n   {started}\n"
        "   Participants on other machines reach it through a proxy on port 443: deploy/sites/README.md.\n"
        f"2. Give every participant {folder / 'ca.crt'}, and let it in by the key that it sends back:\n"
        f"   fedgen sites add basel.pub --sites {folder / 'sites.toml'}\n"
        f"3. Name your test samples in {folder / 'sites.toml'}.\n"
        f"Keep {folder / 'ca.key'} and {folder / 'server.key'} secret."
    )


def add_site(path: Path, public: Path, name: str) -> str:
    """Keep the public key of a participant beside the server's file, which then names it."""
    try:
        text = path.read_text("utf-8")
    except OSError as error:
        raise SettingError(f"{path} cannot be read ({error.strerror}); `fedgen sites init` writes one") from error
    key = public_key(public)
    line = re.search(r"^names = \[(.*?)\]", text, re.MULTILINE | re.DOTALL)
    if line is None:
        raise SettingError(f"{path} has no line names = [...]; add it")
    file = key_of(path, name)
    if file.exists():
        raise SettingError(f"{file} exists already; give another --name, or remove the file")
    for other in path.parent.glob("*.pub"):
        if other.resolve() != public.resolve() and public_key(other) == key:
            raise SettingError(f"{public} is the key of {other.stem}, who may join already; each has its own")
    file.write_bytes(public.read_bytes())
    names = [*filter(None, [line[1].strip().rstrip(",")]), f'"{name}"']
    path.write_text(f"{text[: line.start()]}names = [{', '.join(names)}]{text[line.end() :]}", "utf-8")
    return f"{name} may join: it is in {path}."


def begin_site(path: Path) -> str:
    """A participant's file and keys; returns what to do next. Raises SettingError where there are some."""
    public = path.with_suffix(".pub")
    for each in (path, path.with_suffix(".key"), public):
        if each.exists():
            raise SettingError(f"{each} exists already; name another file")
    path.parent.mkdir(parents=True, exist_ok=True)
    write_keys(path.with_suffix(".key"), public, path.stem)
    head = f"# A participant whose data stay here: `fedgen site join {path}` takes part.\n\n"
    allow = f"\n[allow]\n{_commented(AllowSection, {})}"
    path.write_text(f"{head}{_commented(SiteKeys, {'data': 'data.csv'})}{allow}", "utf-8")
    return (
        f"Wrote {path}. Next:\n"
        f"1. Send {public} to the server's administrator, who sends ca.crt back; put it beside {path}.\n"
        f"2. Name the server and your data in {path}, and what experiments may do with them.\n"
        f"3. fedgen site join {path}\n"
        f"Keep {path.with_suffix('.key')} secret."
    )


def _commented(kind: type[Section], values: Mapping[str, object]) -> str:
    """Every key below its description; one without a value is a comment too."""
    lines = []
    for key, field in kind.model_fields.items():
        value = values.get(key, field.default)
        if value is PydanticUndefined:  # a table of its own
            continue
        lines.append(f"# {field.description}\n")
        lines.append(f"# {key} =\n" if value is None else pair(key, value))
    return "".join(lines)
