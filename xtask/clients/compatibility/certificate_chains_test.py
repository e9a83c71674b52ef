"""Compares which chains of certificates kvd and etcd admit: at both ports, and as the chain of a server.

Each program runs as one node whose file of authorities has the trusted certificate of each kind. A chain of a
server is shown to etcdctl and to kvctl, which verify it with the code of their nodes.
"""

import contextlib
import functools
import itertools
import socket
import ssl
import subprocess
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from etcd_json import until
from harness.repository import ROOT
from nodes import free_address

LIMIT = 60
DAY = 24 * 3600
MANUAL = ROOT / "docs/security-reference.md"
NEWEST = ssl.TLSVersion.TLSv1_3
PLACES = ("client", "peer", "server")
KEYS = {
    "P-256": "EC -pkeyopt ec_paramgen_curve:P-256",
    "P-384": "EC -pkeyopt ec_paramgen_curve:P-384",
    "P-521": "EC -pkeyopt ec_paramgen_curve:P-521",
    "RSA": "RSA -pkeyopt rsa_keygen_bits:2048",
    "RSA-1024": "RSA -pkeyopt rsa_keygen_bits:1024",
    "Ed25519": "ED25519",
}


@dataclass(frozen=True)
class Certificate:
    """Without extensions, openssl before 3.2 creates X.509 version 1."""

    extensions: tuple = ()
    key: str = "P-256"
    options: str = ""
    days: tuple = (-1, 1)
    has_name_of_issuer: bool = False
    is_forged: bool = False
    # Further parts of the subject, such as "/unusual=a".
    names: str = ""
    # Whether it has version 1 despite its extensions.
    lacks_version: bool = False
    # Flawed certificates with the same subject, which the chain sends before this one.
    twins: tuple["Certificate", ...] = ()
    has_former_key: bool = False


def with_defaults(defaults, extensions, more):
    merged = dict(line.split("=", 1) for line in (*defaults, *extensions))
    return Certificate(tuple(f"{name}={value}" for name, value in merged.items() if value), **more)


def ca(*extensions, **more):
    return with_defaults(["basicConstraints=critical,CA:TRUE", "keyUsage=keyCertSign"], extensions, more)


def leaf(*extensions, **more):
    return with_defaults(["basicConstraints=CA:FALSE", f"subjectAltName={HOSTS}"], extensions, more)


HOSTS = "IP:127.0.0.1,DNS:node.etcd.test"
CA, LEAF, VERSION_1 = ca(), leaf(), Certificate()
EXPIRED, EARLY = (-2, -1), (1, 2)
UNKNOWN = "1.2.3.4=critical,DER:0500"
POLICY = "certificatePolicies=critical,1.2.3"
ANY_POLICY = "certificatePolicies=2.5.29.32.0"
EXPLICIT = "policyConstraints=requireExplicitPolicy:0"
LONG_ID = "1.3.6.1.4.1.311.21.8" + ".12345678" * 8
UNUSUAL_IDS = {"id below 2.999": "2.999.1", "long id": LONG_ID}
WILDCARD = "subjectAltName=IP:127.0.0.1,DNS:*.etcd"

# Each chain starts with the trusted certificate. Another library validates a leaf with CA:TRUE, so each of these
# chains also runs with one.
AUTHORITIES = {
    "usual": [CA],
    "root without key usage": [ca("keyUsage=")],
    "root with CA:FALSE": [ca("basicConstraints=CA:FALSE")],
    "root without basic constraints": [ca("basicConstraints=")],
    "root that may not sign": [ca("keyUsage=digitalSignature")],
    "root of version 1": [VERSION_1],
    "expired root": [ca(days=EXPIRED)],
    "early root": [ca(days=EARLY)],
    "root for servers": [ca("extendedKeyUsage=serverAuth")],
    "root for clients": [ca("extendedKeyUsage=clientAuth")],
    "root for any usage": [ca("extendedKeyUsage=anyExtendedKeyUsage")],
    "root with an unknown critical extension": [ca(UNKNOWN)],
    "root with a critical policy": [ca(POLICY)],
    "root signed with SHA-1": [ca(options="-md sha1")],
    "root that permits the names": [ca("nameConstraints=critical,permitted;DNS:etcd.test")],
    "root that permits other names": [ca("nameConstraints=critical,permitted;DNS:other.test")],
    "root that excludes the name": [ca("nameConstraints=excluded;DNS:etcd.test")],
    "root that permits a leading dot": [ca("nameConstraints=permitted;DNS:.etcd.test")],
    "root that excludes a leading dot": [ca("nameConstraints=excluded;DNS:.etcd.test")],
    "intermediate that excludes all names": [CA, ca("nameConstraints=DER:3006a10430028200")],
    "root that permits the address": [ca("nameConstraints=permitted;IP:127.0.0.0/255.0.0.0")],
    "root that permits other addresses": [ca("nameConstraints=permitted;IP:10.0.0.0/255.0.0.0")],
    "root that excludes the address": [ca("nameConstraints=excluded;IP:127.0.0.0/255.0.0.0")],
    "root with critical directory names": [ca("nameConstraints=critical,excluded;dirName:directory")],
    "root with path length 0": [ca("basicConstraints=CA:TRUE,pathlen:0")],
    "path too long for the root": [ca("basicConstraints=CA:TRUE,pathlen:0"), CA],
    "path too long for the intermediate": [CA, ca("basicConstraints=CA:TRUE,pathlen:0"), CA],
    "two intermediates": [ca("basicConstraints=CA:TRUE,pathlen:2"), CA, CA],
    "intermediate without key usage": [CA, ca("keyUsage=")],
    "intermediate with CA:FALSE": [CA, ca("basicConstraints=CA:FALSE")],
    "intermediate that may not sign": [CA, ca("keyUsage=digitalSignature")],
    "intermediate of version 1": [CA, VERSION_1],
    "expired intermediate": [CA, ca(days=EXPIRED)],
    "forged intermediate": [CA, ca(is_forged=True)],
    "intermediate for servers": [CA, ca("extendedKeyUsage=serverAuth")],
    "intermediate with an unknown critical extension": [CA, ca(UNKNOWN)],
    "intermediate with a critical policy": [CA, ca(POLICY)],
    "intermediate that permits other names": [CA, ca("nameConstraints=permitted;DNS:other.test")],
    "intermediate that requires a policy": [CA, ca(EXPLICIT)],
    "intermediate of version 1 with CA:TRUE": [CA, ca(lacks_version=True)],
    "root with an unusual id in its subject": [ca(names="/unusual=a")],
    "intermediate with an unusual id in its subject": [CA, ca(names="/unusual=a")],
}
TWINS = {
    "an expired one": ca(days=EXPIRED),
    "one of another authority": ca(days=(-1, 2), is_forged=True),
    "one with a former key": ca(days=(-1, 2), has_former_key=True),
    "one for other names": ca("nameConstraints=permitted;DNS:other.test", days=(-1, 2)),
}
AUTHORITIES |= {f"intermediate after {name}": [CA, ca(twins=(twin,))] for name, twin in TWINS.items()}
AUTHORITIES["intermediate after eight others"] = [CA, ca(twins=2 * tuple(TWINS.values()))]


def unusual_extensions(oid: str) -> dict[str, tuple[str, ...]]:
    return {
        "as an extension": (f"{oid}=DER:0500",),
        "as a critical extension": (f"{oid}=critical,DER:0500",),
        "in extensions": (
            f"certificatePolicies={oid}",
            f"extendedKeyUsage=serverAuth,clientAuth,{oid}",
            f"subjectAltName={HOSTS},RID:{oid},otherName:{oid};UTF8:a",
            f"authorityInfoAccess={oid};URI:http://a.test",
        ),
    }


UNUSUAL = {
    f"{name} {place}": extensions
    for name, oid in UNUSUAL_IDS.items()
    for place, extensions in unusual_extensions(oid).items()
}
PERMITTED = "nameConstraints=permitted;DNS:etcd.test"
AUTHORITIES |= {f"root with {name}": [ca(PERMITTED, *more)] for name, more in UNUSUAL.items()}
AUTHORITIES |= {f"intermediate with {name}": [ca(PERMITTED), ca(*more)] for name, more in UNUSUAL.items()}
KINDS = {name: [*chain, LEAF] for name, chain in AUTHORITIES.items()}
KINDS |= {
    f"CA:TRUE, {name}": [*chain, leaf("basicConstraints=CA:TRUE")] for name, chain in AUTHORITIES.items()
}
for flag in "CA:FALSE", "CA:TRUE":
    BASIC = f"basicConstraints={flag}"
    KINDS |= {f"{flag} with {name}": [ca(PERMITTED), leaf(BASIC, *more)] for name, more in UNUSUAL.items()}
    KINDS[f"{flag} with an unusual id in its subject"] = [CA, leaf(BASIC, names="/unusual=a")]
    KINDS[f"{flag} with a UUID as an extension"] = [CA, leaf(BASIC, f"2.25.{2**127}=DER:0500")]
    KINDS[f"{flag} with an unusual policy that is required"] = [
        CA,
        ca(EXPLICIT, "certificatePolicies=2.999.1"),
        leaf(BASIC, "certificatePolicies=2.999.1"),
    ]
    KINDS[f"{flag} with another unusual policy than the required one"] = [
        CA,
        ca(EXPLICIT, "certificatePolicies=2.999.1"),
        leaf(BASIC, "certificatePolicies=2.999.2"),
    ]
ABOVE_VERSION_1 = {
    "a root that permits a leading dot": [ca("nameConstraints=critical,permitted;DNS:.etcd.test")],
    "a root that excludes a leading dot": [ca("nameConstraints=excluded;DNS:.etcd.test")],
    "a root that excludes all names": [ca("nameConstraints=DER:3006a10430028200")],
    "a root that permits a directory name": [ca("nameConstraints=permitted;dirName:directory")],
    "a constrained root with a critical purpose": [ca(PERMITTED, "extendedKeyUsage=critical,clientAuth")],
    "a constrained root with an unusual policy": [ca(PERMITTED, "certificatePolicies=2.999.1")],
    "an intermediate that permits a leading dot": [CA, ca("nameConstraints=permitted;DNS:.etcd.test")],
}
KINDS |= {f"version 1 below {name}": [*chain, VERSION_1] for name, chain in ABOVE_VERSION_1.items()}
KINDS |= {
    "version 1 below critical directory names": [
        ca("nameConstraints=critical,permitted;dirName:directory"),
        VERSION_1,
    ],
    "expired": [CA, leaf(days=EXPIRED)],
    "early": [CA, leaf(days=EARLY)],
    "forged": [CA, leaf(is_forged=True)],
    "forged with CA:TRUE": [CA, leaf("basicConstraints=CA:TRUE", is_forged=True)],
    "forged of version 1": [CA, Certificate(is_forged=True)],
    "name of the issuer": [CA, leaf(has_name_of_issuer=True)],
    "version 1": [CA, VERSION_1],
    "version 1 with the name of the issuer": [CA, Certificate(has_name_of_issuer=True)],
    "version 1 below an intermediate": [CA, CA, VERSION_1],
    "version 1 below CA:FALSE": [LEAF, VERSION_1],
    "for servers": [CA, leaf("extendedKeyUsage=serverAuth")],
    "for clients": [CA, leaf("extendedKeyUsage=clientAuth")],
    "for code": [CA, leaf("extendedKeyUsage=codeSigning")],
    "for any usage": [CA, leaf("extendedKeyUsage=anyExtendedKeyUsage")],
    "no host": [CA, leaf("subjectAltName=")],
    "another address": [CA, leaf("subjectAltName=IP:127.0.0.9")],
    "short wildcard": [CA, leaf(WILDCARD)],
    "short wildcard that is permitted": [ca("nameConstraints=permitted;DNS:etcd"), leaf(WILDCARD)],
    "short wildcard that is not permitted": [ca("nameConstraints=permitted;DNS:other"), leaf(WILDCARD)],
    "permitted URI": [
        ca("nameConstraints=permitted;URI:a.test"),
        leaf(f"subjectAltName={HOSTS},URI:b://a.test"),
    ],
    "root with a directory name": [ca("nameConstraints=excluded;dirName:directory"), LEAF],
    "root with a huge path length": [ca("basicConstraints=CA:TRUE,pathlen:2147483647"), LEAF],
    "root from 1969": [ca(days=(-int(time.time()) // DAY - 2, 1)), LEAF],
    "address of 5 bytes": [CA, leaf("subjectAltName=DER:300d87047f00000187050102030405")],
    "only unknown names": [CA, leaf("subjectAltName=critical,RID:1.2.3")],
    "renewed authority with another name": [
        ca("nameConstraints=permitted;DNS:etcd.test"),
        ca("subjectAltName=DNS:other.test", has_name_of_issuer=True),
        leaf("basicConstraints=CA:TRUE"),
    ],
    "CA:TRUE with a mail address in an excluded domain": [
        ca("nameConstraints=excluded;email:x.test"),
        leaf("basicConstraints=CA:TRUE", f"subjectAltName={HOSTS},email:a@sub.x.test"),
    ],
    "CA:TRUE with a URI in an excluded domain": [
        ca("nameConstraints=excluded;URI:x.test"),
        leaf("basicConstraints=CA:TRUE", f"subjectAltName={HOSTS},URI:spiffe://sub.x.test/a"),
    ],
    "CA:TRUE with a critical distribution point": [
        CA,
        leaf("basicConstraints=CA:TRUE", "crlDistributionPoints=critical,URI:http://a.test/list"),
    ],
    "CA:TRUE with an undecodable name beside one that is not permitted": [
        ca("nameConstraints=permitted;DNS:other.test"),
        leaf("basicConstraints=CA:TRUE", f"subjectAltName={HOSTS},RID:{LONG_ID}"),
    ],
    "undecodable name beside one that is not permitted": [
        ca("nameConstraints=permitted;DNS:other.test"),
        leaf(f"subjectAltName={HOSTS},RID:{LONG_ID}"),
    ],
    "undecodable name": [CA, leaf(f"subjectAltName={HOSTS},RID:{LONG_ID}")],
    "long purpose": [CA, leaf(f"extendedKeyUsage=serverAuth,clientAuth,{LONG_ID}")],
    "only a long purpose": [CA, leaf(f"extendedKeyUsage={LONG_ID}")],
    "mapping of any policy": [CA, ca(ANY_POLICY, "policyMappings=2.5.29.32.0:1.2.3.4"), LEAF],
    "mapping of a policy": [
        CA,
        ca(ANY_POLICY, "policyMappings=1.2.3.5:1.2.3.4"),
        leaf(f"extendedKeyUsage=serverAuth,clientAuth,{LONG_ID}"),
    ],
    "critical policy": [CA, leaf(POLICY)],
    "required policy": [CA, ca(EXPLICIT, POLICY), leaf(POLICY)],
    "unknown critical extension": [CA, leaf(UNKNOWN)],
    "trusted itself": [LEAF],
    "trusted itself with CA:TRUE": [leaf("basicConstraints=CA:TRUE")],
    "trusted itself and expired": [leaf(days=EXPIRED)],
    "trusted itself for code": [leaf("extendedKeyUsage=codeSigning")],
    "trusted itself with an unknown critical extension": [leaf(UNKNOWN)],
    "P-256 with SHA-512": [CA, leaf(options="-md sha512")],
    "P-384 with SHA-512": [ca(key="P-384"), leaf(key="P-384", options="-md sha512")],
    "P-521 with SHA-256": [ca(key="P-521"), LEAF],
    "P-521 with SHA-512": [ca(key="P-521"), leaf(key="P-521", options="-md sha512")],
    "forged with SHA-512": [CA, leaf(options="-md sha512", is_forged=True)],
    "Ed25519": [ca(key="Ed25519"), leaf(key="Ed25519")],
    "RSA": [ca(key="RSA"), leaf(key="RSA")],
    "RSA with PSS": [ca(key="RSA"), leaf(options="-sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:32")],
    "SHA-1": [ca(key="RSA"), leaf(options="-md sha1")],
    "short RSA key": [CA, leaf(key="RSA-1024")],
    "root with a short RSA key": [ca(key="RSA-1024"), LEAF],
}

# The kinds that only one program admits: the places, and the words of the manual that give the reason.
ONLY_KVD = {
    "address of 5 bytes": (PLACES, "ignores names that identify no caller"),
    "only unknown names": (["client"], "ignores names that identify no caller"),
    "renewed authority with another name": (PLACES, "ignores names that identify no caller"),
}
ONLY_ETCD = {
    "CA:TRUE, root that permits a leading dot": (PLACES, "below a name constraint with a leading dot"),
    "permitted URI": (PLACES, "an email address or URI under name constraints"),
    "root with a directory name": (PLACES, "constraints for directory names"),
    "root from 1969": (PLACES, "a date before 1970"),
    "short RSA key": (PLACES, "RSA with fewer than 2048 bits"),
    "root with a short RSA key": (PLACES, "RSA with fewer than 2048 bits"),
    **dict.fromkeys(
        [
            "for clients",
            "no host",
            "version 1",
            "version 1 with the name of the issuer",
            "version 1 below an intermediate",
            *(f"version 1 below {name}" for name in ABOVE_VERSION_1),
        ],
        (["peer"], "names no host or is valid only for clients"),
    ),
}


def openssl(folder, line):
    done = subprocess.run(["openssl", *line.split()], cwd=folder, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{line}: {done.stderr}"


def issue(folder, certificate, level, issuer):
    """Writes LEVEL.crt. `issuer` has the subject and the key of the level above. Returns those of this level."""
    subject = issuer[0] if certificate.has_name_of_issuer else f"/CN={folder.name}-{level}{certificate.names}"
    key = f"../{certificate.key}.{min(level, 1) if 'RSA' in certificate.key else level}"
    if certificate.has_former_key:
        key = "../P-256.forger"
    (folder / "index").write_text("")
    (folder / "settings").write_text(
        "oid_section=ids\n[ids]\nunusual=2.999.2\n"
        "[ca]\ndefault_ca=own\n[own]\ndatabase=index\nnew_certs_dir=.\nrand_serial=yes\ndefault_md=sha256\n"
        "policy=names\n[names]\ncommonName=supplied\nunusual=optional\n[directory]\nCN=other\n[extensions]\n"
        + "\n".join(certificate.extensions)
    )
    signer = f"-cert {level - 1}.crt -keyfile {issuer[1]}" if issuer else f"-selfsign -keyfile {key}"
    if certificate.is_forged:
        openssl(folder, f"req -x509 -key ../P-256.forger -subj {issuer[0]} -out forger")
        signer = "-cert forger -keyfile ../P-256.forger"
    first, last = (
        time.strftime("%Y%m%d%H%M%SZ", time.gmtime(time.time() + n * DAY)) for n in certificate.days
    )
    options = certificate.options + (" -extensions extensions" if certificate.extensions else "")
    request = f"-in {key}.request -subj {subject} -startdate {first} -enddate {last}"
    openssl(folder, f"ca -batch -notext -config settings {signer} {request} {options} -out {level}.crt")
    if certificate.lacks_version:
        remove_version(folder, level, issuer[1])
    return subject, key


def element(tag: int, contents: bytes) -> bytes:
    size = len(contents).to_bytes(2, "big").lstrip(b"\0")
    return bytes([tag]) + (size if len(contents) < 0x80 else bytes([0x80 + len(size)]) + size) + contents


def first_element(der: bytes) -> tuple[bytes, bytes]:
    """Returns the contents of the first element, and the bytes after it."""
    start = 2 + max(der[1] - 0x80, 0)
    end = start + (int.from_bytes(der[2:start], "big") or der[1])
    return der[start:end], der[end:]


def remove_version(folder: Path, level: int, signer: str) -> None:
    """Signs LEVEL.crt again without its first field. openssl creates no version 1 with extensions."""
    file = folder / f"{level}.crt"
    fields, rest = first_element(first_element(ssl.PEM_cert_to_DER_cert(file.read_text()))[0])
    signed = element(0x30, first_element(fields)[1])
    (folder / "fields").write_bytes(signed)
    openssl(folder, f"dgst -sha256 -sign {signer} -out signature fields")
    algorithm = element(0x30, first_element(rest)[0])
    signature = element(3, b"\0" + (folder / "signature").read_bytes())
    file.write_text(ssl.DER_cert_to_PEM_cert(element(0x30, signed + algorithm + signature)))


def create(folder, chain):
    """Returns the folder with the files `0.crt` (trusted), `chain` and `key`."""
    folder.mkdir()
    issuer = None
    texts = [""] * len(chain)
    for level, certificate in enumerate(chain):
        for each in (*certificate.twins, certificate):
            issued = issue(folder, each, level, issuer)
            texts[level] += (folder / f"{level}.crt").read_text()
        issuer = issued
    sent = range(len(chain) - 1, 0, -1) or [0]
    (folder / "chain").write_text("".join(texts[level] for level in sent))
    (folder / "key").symlink_to(issuer[1])
    return folder


@functools.cache
def context(protocol, files, version):
    own = ssl.SSLContext(protocol)
    own.check_hostname, own.verify_mode, own.maximum_version = False, ssl.CERT_NONE, version
    own.set_ciphers("DEFAULT:@SECLEVEL=0")
    own.load_cert_chain(files / "chain", files / "key")
    return own


class Program:
    """A node of etcd or kvd, and its program for the command line."""

    def __init__(self, stack, name, own, authorities):
        self.name, self.authorities = name, authorities
        self.addresses = {"client": free_address(), "peer": free_address()}
        client, peer = (f"https://{address}" for address in self.addresses.values())
        flags = [f"--data-dir={own}/{name}", f"--initial-cluster=default={peer}"]
        flags += [f"--listen-client-urls={client}", f"--advertise-client-urls={client}"]
        flags += [f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}"]
        for prefix in "--", "--peer-":
            flags += [f"{prefix}cert-file={own}/chain", f"{prefix}key-file={own}/key"]
            flags += [f"{prefix}trusted-ca-file={authorities}", f"{prefix}client-cert-auth"]
        command = ["etcd"] if name == "etcd" else ["kvd", "etcd"]
        node = stack.enter_context(subprocess.Popen([*command, *flags], stderr=subprocess.DEVNULL))
        stack.callback(node.kill)

    def answers(self, port, files, version):
        request, expected = b"GET /version HTTP/1.1\r\nHost: a\r\n\r\n", b"HTTP/1.1 200"
        if (self.name, port) == ("kvd", "peer"):
            # A node answers an unknown version of its protocol with its own.
            request, expected = b"RFT\xff", b"RFT"
        host, number = self.addresses[port].split(":")
        tls = context(ssl.PROTOCOL_TLS_CLIENT, files, version)
        try:
            with socket.create_connection((host, number), LIMIT) as plain, tls.wrap_socket(plain) as stream:
                stream.sendall(request)
                return stream.recv(100).startswith(expected)
        except (ssl.SSLError, ConnectionError):
            return False

    def calls(self, files):
        """Whether the program completes a handshake with a server that shows the chain."""
        tls = context(ssl.PROTOCOL_TLS_SERVER, files, NEWEST)
        with socket.create_server(("127.0.0.1", 0)) as server:
            server.settimeout(LIMIT)
            address, trusted = f"127.0.0.1:{server.getsockname()[1]}", files / "0.crt"
            command = [
                "kvctl",
                "-e",
                address,
                "--tls-verify-host",
                f"--tls-ca={trusted}",
                f"--timeout={LIMIT}s",
            ]
            if self.name == "etcd":
                command = ["etcdctl", f"--endpoints=https://{address}", f"--cacert={trusted}"]
                command += [f"--dial-timeout={LIMIT}s", f"--command-timeout={LIMIT}s"]
            with subprocess.Popen([*command, "get", "key"], stderr=subprocess.DEVNULL) as caller:
                try:
                    with server.accept()[0] as plain, tls.wrap_socket(plain, server_side=True):
                        return True
                except (ssl.SSLError, ConnectionError):
                    return False
                finally:
                    caller.kill()

    def admits(self, files):
        """Returns the places at which the chain is admitted."""
        places = {"server"} if self.calls(files) else set()
        for port in self.addresses:
            old, new = (self.answers(port, files, it) for it in (ssl.TLSVersion.TLSv1_2, NEWEST))
            assert old == new, f"{self.name}, {port} port, {files}: TLS 1.2 gives {old}, and TLS 1.3 {new}"
            places |= {port} if new else set()
        return places


def compare(scratch, stack, threads):
    for (name, kind), level in itertools.product(KEYS.items(), [0, 1, 2, 3, "forger"]):
        if "RSA" not in name or level in (0, 1):
            openssl(scratch, f"genpkey -algorithm {kind} -out {name}.{level}")
            openssl(scratch, f"req -new -key {name}.{level} -subj /CN=any -out {name}.{level}.request")
    folders = (scratch / str(number) for number in itertools.count())
    chains = dict(
        zip(KINDS, threads.map(create, list(itertools.islice(folders, len(KINDS))), KINDS.values()))
    )
    authorities = scratch / "authorities"
    authorities.write_text("".join((files / "0.crt").read_text() for files in chains.values()))
    chains["untrusted"] = create(next(folders), [CA, LEAF])
    (chains["untrusted"] / "0.crt").write_text((chains["usual"] / "0.crt").read_text())

    programs = [Program(stack, name, chains["usual"], authorities) for name in ("etcd", "kvd")]
    for program in programs:
        until(
            f"{program.name} serves", lambda it=program: it.answers("client", chains["usual"], NEWEST), LIMIT
        )
    etcd, kvd = (dict(zip(chains, threads.map(program.admits, chains.values()))) for program in programs)
    assert etcd["usual"] == set(PLACES) and not etcd["untrusted"]

    wrong, manual = [], " ".join(MANUAL.read_text().split())
    for kind in chains:
        print(f"{kind}: etcd {sorted(etcd[kind])}, kvd {sorted(kvd[kind])}")
        for listed, only in (ONLY_KVD, kvd[kind] - etcd[kind]), (ONLY_ETCD, etcd[kind] - kvd[kind]):
            places, reason = listed.get(kind, ((), ""))
            assert reason in manual, f"{MANUAL} does not explain {kind!r} (expected the words {reason!r})"
            if only != set(places):
                wrong.append(
                    f"{kind}: etcd admits it at {sorted(etcd[kind])}, and kvd at {sorted(kvd[kind])}"
                )
    assert not wrong, "\n".join(["these results differ from the lists:", *wrong])
    print(f"{len(chains)} kinds: {len(ONLY_ETCD)} only for etcd, {len(ONLY_KVD)} only for kvd")


if __name__ == "__main__":
    with (
        tempfile.TemporaryDirectory() as name,
        contextlib.ExitStack() as nodes,
        ThreadPoolExecutor(2) as pool,
    ):
        compare(Path(name), nodes, pool)
