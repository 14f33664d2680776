"""The certificates and the password of a cluster, and the flags that pass them to members and tools."""

import ssl
import subprocess
from pathlib import Path

PASSWORD = "secret"


class Security:
    """With TLS, all members and clients share one certificate, and both ports demand it."""

    def __init__(self, tls: bool, auth: bool, root: Path, addresses: list[str]) -> None:
        self.auth = auth
        self.scheme = "https" if tls else "http"
        self.context: ssl.SSLContext | None = None
        self.server_flags = ["--bcrypt-cost=4"] * auth
        self.client_flags = ["--user=root", f"--password={PASSWORD}"] * auth
        if tls:
            self.enable_tls(root, addresses)
        self.join_flags = [flag.replace("--", "--discovery-", 1) for flag in self.client_flags]

    def enable_tls(self, root: Path, addresses: list[str]) -> None:
        authority, authority_key = create_certificate(root / "ca", "-addext", "keyUsage=keyCertSign")
        # A member checks the source address of a peer, which is 127.0.0.1 on the loopback interface.
        names = ",".join(f"IP:{address}" for address in ["127.0.0.1", *addresses])
        certificate, key = create_certificate(
            root / "member",
            *["-CA", authority, "-CAkey", authority_key],
            *["-addext", f"subjectAltName={names}", "-addext", "basicConstraints=CA:FALSE"],
        )

        self.context = ssl.create_default_context(cafile=authority)
        self.context.load_cert_chain(certificate, key)
        self.client_flags += [f"--cacert={authority}", f"--cert={certificate}", f"--key={key}"]
        settings = [f"trusted-ca-file={authority}", f"cert-file={certificate}", f"key-file={key}", "client-cert-auth"]
        self.server_flags += [prefix + setting for prefix in ("--", "--peer-") for setting in settings]


def create_certificate(stem: Path, *options: str) -> tuple[str, str]:
    """Returns the paths of certificate and key. There is no common name, which the JSON gateway would reject."""
    certificate = f"{stem}.crt"
    key = f"{stem}.key"
    command = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"]
    command += ["-subj", f"/O={stem.name}", "-out", certificate, "-keyout", key, *options]
    subprocess.run(command, check=True, capture_output=True)
    return certificate, key
