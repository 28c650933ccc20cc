"""Make the package's Python use the system's CAs, OpenSSL configuration and time zones.

Its built-in paths may be those of the build machine. Python calls `use` at its start, because of the `.start` file of the
same name. A `sitecustomize` module would be hidden by one in PYTHONPATH.
"""

import os


def use() -> None:
    """Set the variables that the operator hasn't set.

    Child processes inherit them, so each value must be what the system's own programs use without the variable.
    """
    os.environ.setdefault("SSL_CERT_FILE", "/etc/ssl/certs/ca-certificates.crt")
    os.environ.setdefault("SSL_CERT_DIR", "/etc/ssl/certs")
    os.environ.setdefault("OPENSSL_CONF", "/etc/ssl/openssl.cnf")
    os.environ.setdefault("PYTHONTZPATH", "/usr/share/zoneinfo")
