"""A CA and two ECDSA certificates that are specific to neither store."""

import ssl
from pathlib import Path

from .programs import run


def create(directory: Path) -> None:
    for name in ("ca", "member", "client"):
        line = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
        line += f" -subj /CN={name} -keyout {name}.key -out {name}.crt"
        if name != "ca":
            line += " -CA ca.crt -CAkey ca.key -addext basicConstraints=CA:FALSE"
            line += " -addext subjectAltName=IP:127.0.0.1"
        run(line.split(), directory)


def member_flags(directory: Path) -> list[str]:
    files = {"cert": "member.crt", "key": "member.key", "trusted-ca": "ca.crt"}
    flags = [f"{kind}-file={directory / name}" for kind, name in files.items()]
    return [side + flag for side in ("--", "--peer-") for flag in [*flags, "client-cert-auth"]]


def client_context(directory: Path, protocol: str) -> ssl.SSLContext:
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.load_verify_locations(directory / "ca.crt")
    tls.load_cert_chain(directory / "client.crt", directory / "client.key")
    tls.set_alpn_protocols([protocol])
    return tls
