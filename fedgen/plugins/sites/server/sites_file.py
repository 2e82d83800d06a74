"""The server's list of sites (sites.toml), and the files that `fedgen sites init` and `fedgen site init` write."""

import datetime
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

from fedgen.errors import SettingError
from fedgen.plugins.sites.client.keys import public_key, write_keys, write_private
from fedgen.plugins.sites.client.signing import check_host, general_name
from fedgen.plugins.sites.client.site_file import Address, AllowSection, SiteKeys, read_section
from fedgen.server.experiment_file import pair
from fedgen.settings.choice import Choice, Count, PartKind, Section, conflict


class SitesKeys(Section):
    """The sites that take part, and the samples on which the server evaluates the model."""

    address: Address = Field("127.0.0.1:8000", description="address of Flower's SuperLink on this machine")
    root_certificates: str = Field("ca.crt", description="file with the certificate of its certificate authority")
    names: Annotated[tuple[str, ...], Field(strict=False)] = Field(description="names of the sites: client 0, 1, ...")
    test: Annotated[Choice, PartKind("dataset")] = Field(
        description="the server's test samples, as in data.dataset; they also define how sites read their files"
    )
    validation: Annotated[Choice | None, PartKind("dataset")] = Field(
        None,
        description="the server's samples for validation and for rules that need a root data set; none: no samples",
    )
    later: Annotated[tuple[str, ...], Field(strict=False)] = Field(
        (), description="sites that a run does not wait for, and that may join after it has begun"
    )
    fewest: Count = Field(1, description="minimum number of valid updates; a round with fewer is skipped")
    hand_on: bool = Field(True, description="whether sites receive the final model of a run")
    answer_timeout_s: float = Field(600.0, gt=0, description="seconds after which a round continues without an answer")
    join_timeout_s: float = Field(
        3600.0, gt=0, description="seconds in which all sites must join before the first round"
    )

    @model_validator(mode="after")
    def _possible(self) -> SitesKeys:
        if not self.names:
            raise conflict("names = [] has no site yet; add each with `fedgen sites add KEY.pub`")
        if len({*self.names}) < len(self.names):
            raise conflict(f"names = {[*self.names]} has a name twice; each site needs its own")
        if unknown := sorted({*self.later} - {*self.names}):
            raise conflict(f"later has {unknown[0]!r}, which is not in names; add it with `fedgen sites add`")
        if {*self.later} == {*self.names}:
            raise conflict("later has all sites, but a run needs one to begin; leave one out")
        if self.fewest > len(self.names):
            raise conflict(f"fewest = {self.fewest} is more than the {len(self.names)} sites")
        return self


@dataclass(frozen=True)
class SitesFile:
    """The path and the settings of the server's file. Paths in it are relative to its folder."""

    path: Path
    keys: SitesKeys

    @classmethod
    def read(cls, path: Path) -> SitesFile:
        return cls(path.resolve(), read_section(path, SitesKeys, "`fedgen sites init` writes one"))

    def beside(self, name: str) -> Path:
        return self.path.parent / Path(name).expanduser()

    @property
    def public_keys(self) -> dict[str, Path]:
        return {name: key_of(self.path, name) for name in self.keys.names}


def key_of(path: Path, name: str) -> Path:
    """Return the path of a site's public key, beside the server's file."""
    return path.parent / f"{name}.pub"


VALIDITY_DAYS = 5 * 365
"""The validity period of a certificate."""

AUTHORITY, SERVER = "ca", "server"
"""The stems of the .crt and .key files."""


def write_certificates(home: Path, hosts: list[str]) -> None:
    """Write a certificate authority, and a server certificate for these hosts and for localhost."""
    authority = ec.generate_private_key(ec.SECP384R1())
    server = ec.generate_private_key(ec.SECP384R1())
    usage = dict.fromkeys(
        (
            *("content_commitment", "key_encipherment", "data_encipherment", "key_agreement"),
            *("encipher_only", "decipher_only"),
        ),
        False,
    )
    key_usage = x509.KeyUsage(digital_signature=True, key_cert_sign=True, crl_sign=True, **usage)
    identifier = x509.SubjectKeyIdentifier.from_public_key(authority.public_key())
    constraints = x509.BasicConstraints(ca=True, path_length=None)
    root = _sign_certificate(
        AUTHORITY, authority, authority, [(constraints, True), (key_usage, True), (identifier, False)]
    )
    for host in hosts:
        check_host(host, root)
    names = x509.SubjectAlternativeName([*map(general_name, dict.fromkeys(["localhost", "127.0.0.1", *hosts]))])
    issuer = x509.AuthorityKeyIdentifier.from_issuer_public_key(authority.public_key())
    purpose = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH])
    server_certificate = _sign_certificate(
        SERVER, server, authority, [(names, False), (issuer, False), (purpose, False)]
    )
    home.mkdir(parents=True, exist_ok=True)
    for name, key, certificate in ((AUTHORITY, authority, root), (SERVER, server, server_certificate)):
        write_private(home / f"{name}.key", key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
        (home / f"{name}.crt").write_bytes(certificate.public_bytes(Encoding.PEM))


def _sign_certificate(
    name: str,
    key: ec.EllipticCurvePrivateKey,
    by: ec.EllipticCurvePrivateKey,
    extensions: list[tuple[x509.ExtensionType, bool]],
) -> x509.Certificate:
    now = datetime.datetime.now(datetime.UTC)
    builder = (
        x509.CertificateBuilder()
        .subject_name(_x509_name(name))
        .issuer_name(_x509_name(AUTHORITY))
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - datetime.timedelta(days=1))
        .not_valid_after(now + datetime.timedelta(days=VALIDITY_DAYS))
    )
    for extension, critical in extensions:
        builder = builder.add_extension(extension, critical)
    return builder.sign(by, hashes.SHA256())


def _x509_name(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"fedgen {name}")])


def begin_study(folder: Path, hosts: list[str]) -> str:
    """Write the certificates and sites.toml, and return the next steps. Raises SettingError if they exist."""
    if (folder / "sites.toml").exists():
        raise SettingError(f"{folder / 'sites.toml'} exists already; name another folder")
    write_certificates(folder, hosts)
    home = folder.resolve()
    command = shlex.join(
        [
            *("flower-superlink", "--isolation", "process", "--host", "127.0.0.1", "--port", "8000"),
            "--enable-supernode-auth",
            *("--ssl-certfile", str(home / "server.crt"), "--ssl-keyfile", str(home / "server.key")),
            *("--ssl-ca-certfile", str(home / "ca.crt")),
        ]
    )
    head = (
        f"# The sites of a cross-silo run: `fedgen run EXPERIMENT --sites {folder / 'sites.toml'}`.\n"
        f"# Start the SuperLink, which relays the messages:\n#\n# {command}\n\n"
    )
    values = {"names": [], "test": {"name": "table", "path": "test.csv"}}
    (folder / "sites.toml").write_text(head + _commented_toml(SitesKeys, values), "utf-8")
    return (
        f"Wrote {folder / 'sites.toml'}. Next:\n"
        f"1. Start the SuperLink:\n   {command}\n"
        "   Sites on other machines reach it through a proxy on port 443: deploy/sites/README.md.\n"
        f"2. Give every site {folder / 'ca.crt'}, and add the public key that it sends back:\n"
        f"   fedgen sites add basel.pub --sites {folder / 'sites.toml'}\n"
        f"3. Name your test samples in {folder / 'sites.toml'}.\n"
        f"Keep {folder / 'ca.key'} and {folder / 'server.key'} secret."
    )


def add_site(path: Path, public: Path, name: str) -> str:
    """Copy a site's public key beside the server's file, and add its name to that file."""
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
            raise SettingError(f"{public} is the key of {other.stem}, which was added already; each site needs its own")
    file.write_bytes(public.read_bytes())
    names = [*filter(None, [line[1].strip().rstrip(",")]), f'"{name}"']
    path.write_text(f"{text[: line.start()]}names = [{', '.join(names)}]{text[line.end() :]}", "utf-8")
    return f"{name} may join: it is in {path}."


def begin_site(path: Path) -> str:
    """Write a site file and a key pair, and return the next steps. Raises SettingError if they exist."""
    public = path.with_suffix(".pub")
    for each in (path, path.with_suffix(".key"), public):
        if each.exists():
            raise SettingError(f"{each} exists already; name another file")
    path.parent.mkdir(parents=True, exist_ok=True)
    write_keys(path.with_suffix(".key"), public, path.stem)
    head = f"# A site, whose data stay on this machine: `fedgen site join {path}` takes part.\n\n"
    allow = f"\n[allow]\n{_commented_toml(AllowSection, {})}"
    path.write_text(f"{head}{_commented_toml(SiteKeys, {'data': 'data.csv'})}{allow}", "utf-8")
    return (
        f"Wrote {path}. Next:\n"
        f"1. Send {public} to the server's administrator, who sends ca.crt back; put it beside {path}.\n"
        f"2. Name the server and your data in {path}, and what experiments may do with them.\n"
        f"3. fedgen site join {path}\n"
        f"Keep {path.with_suffix('.key')} secret."
    )


def _commented_toml(kind: type[Section], values: Mapping[str, object]) -> str:
    """Format every key as TOML below its description. Keys without a value are commented out."""
    lines = []
    for key, field in kind.model_fields.items():
        value = values.get(key, field.default)
        if value is PydanticUndefined:  # a table of its own
            continue
        lines.append(f"# {field.description}\n")
        lines.append(f"# {key} =\n" if value is None else pair(key, value))
    return "".join(lines)
