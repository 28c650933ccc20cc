"""Make the package's Python use the system's CAs and time zones. It may have paths of the build machine instead."""

import os

os.environ.setdefault("SSL_CERT_FILE", "/etc/ssl/certs/ca-certificates.crt")
os.environ.setdefault("SSL_CERT_DIR", "/etc/ssl/certs")
os.environ.setdefault("OPENSSL_CONF", "/etc/ssl/openssl.cnf")
os.environ.setdefault("PYTHONTZPATH", "/usr/share/zoneinfo")
