"""A self-signed certificate for the stand-in API server at 127.0.0.1."""

import ssl
import subprocess
from pathlib import Path


def self_signed(directory: Path) -> tuple[Path, ssl.SSLContext]:
    """The file of the authority (PEM), and what the server listens with."""
    certificate, key = directory / "ca.crt", directory / "ca.key"
    names = ["-subj", "/CN=kube", "-addext", "subjectAltName=IP:127.0.0.1"]
    command = ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", "2", *names]
    made = [*command, "-keyout", str(key), "-out", str(certificate)]
    subprocess.run(made, check=True, capture_output=True, timeout=300)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, key)
    return certificate, context


def signed_by(directory: Path, authority: str) -> tuple[Path, ssl.SSLContext]:
    """The same, where the server's certificate is signed by an authority as clusters have them.

    `plain`: one without key identifiers and key usage, as `openssl req -x509` made them for years; `intermediate`: one
    whose own authority is not in the bundle.
    """
    bare = "subjectKeyIdentifier=none\nauthorityKeyIdentifier=none\n"
    (directory / "ca.ext").write_text(f"basicConstraints=critical,CA:TRUE\n{bare}")
    (directory / "server.ext").write_text(f"subjectAltName=IP:127.0.0.1\n{bare}")

    def openssl(*arguments: str) -> None:
        subprocess.run(["openssl", *arguments], check=True, capture_output=True, timeout=60, cwd=directory)

    for name in ("root", "ca", "server"):
        files = ("-keyout", f"{name}.key", "-out", f"{name}.csr")
        openssl("req", "-newkey", "rsa:2048", "-nodes", "-subj", f"/CN={name}", *files)
    sign = ("x509", "-req", "-days", "2")
    openssl(*sign, "-in", "root.csr", "-signkey", "root.key", "-extfile", "ca.ext", "-out", "root.crt")
    by = ("-signkey", "ca.key")
    if authority == "intermediate":
        by = ("-CA", "root.crt", "-CAkey", "root.key", "-CAcreateserial")
    openssl(*sign, "-in", "ca.csr", *by, "-extfile", "ca.ext", "-out", "ca.crt")
    by = ("-CA", "ca.crt", "-CAkey", "ca.key", "-CAcreateserial")
    openssl(*sign, "-in", "server.csr", *by, "-extfile", "server.ext", "-out", "server.crt")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(directory / "server.crt", directory / "server.key")
    return directory / "ca.crt", context
