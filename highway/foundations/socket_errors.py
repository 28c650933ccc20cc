"""The cause of a socket error, in the words of the operating system."""

import os
import re
import socket
import ssl

_ERROR_NUMBER = re.compile(r"\[Errno (\d+)\]")


def cause_of(error: OSError) -> str:
    """Return a text such as "Connection refused". asyncio replaces that text with "Connect call failed"."""
    if isinstance(error, socket.gaierror | ssl.SSLError):  # these have numbers of their own
        return error.strerror or str(error)
    if error.filename is not None:
        return f"{error.strerror}: {error.filename}"
    if error.errno:
        return os.strerror(error.errno)
    # If a host has several addresses, as `localhost` does, asyncio joins their errors into one text.
    causes = [os.strerror(int(number)) for number in _ERROR_NUMBER.findall(str(error))]
    return "; ".join(dict.fromkeys(causes)) or error.strerror or str(error)
