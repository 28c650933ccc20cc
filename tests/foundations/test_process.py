"""Addresses of unix sockets, and the heap."""

import os
import platform
import subprocess
import sys
from pathlib import Path

import pytest

from highway.foundations.process import socket_address


def test_only_a_long_path_of_a_socket_needs_the_proc_file_system():
    """Containers and chroots may lack it."""
    with socket_address(Path("/var/lib/highway/admin.sock")) as address:
        assert address == "/var/lib/highway/admin.sock"


_THREADS_THAT_ALLOCATE = """
import ctypes, threading
from highway.foundations.process import share_free_memory
share_free_memory()
thread = threading.Thread(target=bytearray, args=(50_000,))
thread.start()
thread.join()
ctypes.pythonapi.malloc_stats()
"""


@pytest.mark.slow
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc has a heap for each thread")
@pytest.mark.parametrize(("chosen", "heaps"), [({}, 1), ({"MALLOC_ARENA_MAX": "4"}, 2)])
def test_threads_share_one_heap_unless_the_operator_chooses_more(chosen, heaps):
    environment = {name: value for name, value in os.environ.items() if name != "MALLOC_ARENA_MAX"} | chosen
    command = [sys.executable, "-c", _THREADS_THAT_ALLOCATE]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=True)
    assert done.stderr.count("Arena ") == heaps


_A_TABLE_THAT_IS_FREED = """
import sys
from highway.foundations.process import resident_bytes, unmap_large_blocks
if sys.argv[1] == "True":
    unmap_large_blocks()
larger = bytearray(20 << 20)
del larger
table, later = bytearray(10 << 20), bytearray(1 << 20)
before = resident_bytes()
del table
print(before - resident_bytes() > 9 << 20)
"""


@pytest.mark.slow
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc raises its limit for large blocks")
@pytest.mark.parametrize("is_set", [True, False])
def test_a_large_block_goes_back_to_the_system_even_after_a_larger_one(is_set):
    command = [sys.executable, "-c", _A_TABLE_THAT_IS_FREED, str(is_set)]
    done = subprocess.run(command, capture_output=True, text=True, check=True)
    assert done.stdout == f"{is_set}\n"
