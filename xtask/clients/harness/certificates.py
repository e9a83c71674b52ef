"""Creates the certificates of clusters. Each is the pair of files PATH.crt and PATH.key."""

import ssl
import subprocess
from pathlib import Path

NEW_CERTIFICATE = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"


def certificate(path: Path, subject: str = "", names: str = "IP:127.0.0.1", ca: Path | None = None) -> None:
    """Creates a server and client certificate, and its CA if that is missing."""
    ca = ca or path.with_name("ca")
    if not ca.with_suffix(".crt").exists():
        _create(ca, f"CN={ca.name}", ["-addext", "keyUsage=keyCertSign"])
    options = ["-CA", f"{ca}.crt", "-CAkey", f"{ca}.key", "-addext", f"subjectAltName={names}"]
    options += ["-addext", "basicConstraints=CA:FALSE", "-addext", "extendedKeyUsage=serverAuth,clientAuth"]
    _create(path, subject or f"CN={path.name}", options)


def _create(path: Path, subject: str, options: list[str]) -> None:
    files = ["-keyout", f"{path}.key", "-out", f"{path}.crt"]
    command = [*NEW_CERTIFICATE.split(), "-subj", f"/{subject}", *files, *options]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise OSError(f"cannot create {path}.crt: {done.stderr}")


def client_context(path: Path) -> ssl.SSLContext:
    context = ssl.create_default_context(cafile=path.with_name("ca.crt"))
    context.load_cert_chain(f"{path}.crt", f"{path}.key")
    return context
