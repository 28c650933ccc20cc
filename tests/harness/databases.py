"""Run PostgreSQL and InfluxDB, and kill and restart them on the same data."""

import asyncio
import os
import pwd
import shutil
import signal
import subprocess
import tempfile
from abc import ABC, abstractmethod
from pathlib import Path
from types import TracebackType
from typing import Any, Self
from urllib.parse import urlencode

import pytest

from tests.harness import http
from tests.harness.broker_process import free_port, wait_until
from tests.harness.timing import PATIENCE_S


class _Database(ABC):
    """A server in a process group of its own. Its directory is readable for the user that the server runs as."""

    user: str | None = None

    def __init__(self) -> None:
        self.port = free_port()
        self.directory = Path(tempfile.mkdtemp(prefix="highway-database-"))
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def pid(self) -> int:
        assert self._process is not None
        return self._process.pid

    def _run(self, *command: object) -> subprocess.Popen[bytes]:
        with (self.directory / "stderr").open("ab") as stderr:
            return subprocess.Popen(
                [*map(str, command)],
                cwd=self.directory,
                user=self.user,
                stdout=subprocess.DEVNULL,
                stderr=stderr,
                start_new_session=True,
            )

    @abstractmethod
    def _command(self) -> list[object]: ...

    @abstractmethod
    def is_ready(self) -> bool: ...

    def start(self) -> Self:
        self._process = self._run(*self._command())
        try:
            wait_until(self.is_ready, what="the start of the database")
        except AssertionError as error:
            raise AssertionError((self.directory / "stderr").read_text()[-3000:]) from error
        return self

    def kill(self) -> None:
        """Kill all processes of the server with SIGKILL."""
        if self._process is not None:
            os.killpg(self._process.pid, signal.SIGKILL)
            self._process.wait()
            self._process = None

    def stop_answering(self) -> None:
        """Stop all processes of the server with SIGSTOP. Only `kill` ends this."""
        assert self._process is not None
        os.killpg(self._process.pid, signal.SIGSTOP)

    def restart(self) -> Self:
        self.kill()
        return self.start()

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.kill()
        shutil.rmtree(self.directory)


class Postgresql(_Database):
    """PostgreSQL with the user `highway` and its password."""

    def __init__(self) -> None:
        binaries = sorted(Path("/usr/lib/postgresql").glob("*/bin"), key=lambda path: int(path.parent.name))
        found = shutil.which("initdb", path=str(binaries[-1]) if binaries else None)
        if found is None:
            pytest.skip("PostgreSQL is not installed (Debian: postgresql)")
        super().__init__()
        self._binaries = Path(found).parent
        self._data = self.directory / "data"
        self.password = self.directory / "password"
        self.password.write_text("secret\n")
        self.password.chmod(0o600)
        if os.getuid() == 0:  # PostgreSQL refuses to run as root
            self.user = "postgres"
            account = pwd.getpwnam(self.user)
            for path in (self.directory, self.password):
                os.chown(path, account.pw_uid, account.pw_gid)
        options = ("-U", "highway", "-A", "scram-sha-256", f"--pwfile={self.password}", "--no-sync", "-E", "UTF8")
        assert self._run(self._binaries / "initdb", "-D", self._data, *options).wait(PATIENCE_S) == 0
        self.url = f"postgresql://highway@127.0.0.1:{self.port}/postgres"

    def _command(self) -> list[object]:
        (self._data / "postmaster.pid").unlink(missing_ok=True)  # the next start could take another process for it
        # A killed process loses nothing that it has written, so the tests need no sync.
        options = [
            "fsync=off",
            f"port={self.port}",
            "listen_addresses=127.0.0.1",
            f"unix_socket_directories={self.directory}",
        ]
        return [self._binaries / "postgres", "-D", self._data, *(word for one in options for word in ("-c", one))]

    def is_ready(self) -> bool:
        options = ("-q", "-h", "127.0.0.1", "-p", str(self.port), "-U", "highway")
        return subprocess.run([str(self._binaries / "pg_isready"), *options], check=False).returncode == 0

    def query(self, sql: str) -> list[tuple[Any, ...]]:
        """Run one statement, and return its rows."""
        return _query(self.url, sql)


class Pgbouncer(_Database):
    """PgBouncer, whose clients all share one connection to a PostgreSQL, a transaction at a time."""

    def __init__(self, database: Postgresql, *more_settings: str) -> None:
        self._program = shutil.which("pgbouncer") or shutil.which("pgbouncer", path="/usr/sbin")
        if self._program is None:
            pytest.skip("PgBouncer is not installed (Debian: pgbouncer)")
        super().__init__()
        self.user = database.user
        self.url = f"postgresql://highway@127.0.0.1:{self.port}/postgres"
        settings = ["[databases]", f"postgres = host=127.0.0.1 port={database.port} user=highway password=secret"]
        settings += ["[pgbouncer]", "listen_addr = 127.0.0.1", f"listen_port = {self.port}", "unix_socket_dir ="]
        settings += ["auth_type = any", "pool_mode = transaction", "default_pool_size = 1", *more_settings]
        self.directory.chmod(0o755)
        (self.directory / "pgbouncer.ini").write_text("\n".join(settings))

    def _command(self) -> list[object]:
        return [self._program, self.directory / "pgbouncer.ini"]

    def is_ready(self) -> bool:
        try:
            return bool(self.query("SELECT 1"))
        except OSError:
            return False

    def query(self, sql: str) -> list[tuple[Any, ...]]:
        """Run one statement, and return its rows."""
        return _query(self.url, sql)


def _query(url: str, sql: str) -> list[tuple[Any, ...]]:
    import asyncpg

    async def run() -> list[tuple[Any, ...]]:
        connection = await asyncpg.connect(url, password="secret", statement_cache_size=0)
        try:
            return [tuple(row) for row in await connection.fetch(sql)]
        finally:
            await connection.close()

    return asyncio.run(run())


class Influxdb(_Database):
    """InfluxDB 1 with the database `plant`. `data_settings` are further lines for the section `[data]`."""

    def __init__(self, *data_settings: str) -> None:
        if shutil.which("influxd") is None:
            pytest.skip("InfluxDB is not installed (Debian 12: influxdb)")
        super().__init__()
        self.url = f"http://127.0.0.1:{self.port}/write?db=plant"
        settings = [f'bind-address = "127.0.0.1:{free_port()}"', "reporting-disabled = true"]
        settings += ["reporting-enabled = false"]  # the key in Debian's build
        settings += [f'[meta]\ndir = "{self.directory}/meta"']
        settings += [f'[data]\ndir = "{self.directory}/data"\nwal-dir = "{self.directory}/wal"', *data_settings]
        settings += [f'[http]\nbind-address = "127.0.0.1:{self.port}"\nlog-enabled = false']
        settings += ["[monitor]\nstore-enabled = false", f'[coordinator]\nwrite-timeout = "{PATIENCE_S:.0f}s"']
        (self.directory / "influxdb.conf").write_text("\n".join(settings))

    def _command(self) -> list[object]:
        return ["influxd", "-config", self.directory / "influxdb.conf"]

    def is_ready(self) -> bool:
        try:
            self.query("CREATE DATABASE plant")
        except OSError:
            return False
        return True

    def query(self, text: str) -> list[list[Any]]:
        """Run an InfluxQL query, and return the rows of the first series."""
        answer = http.request(self.port, f"/query?{urlencode({'db': 'plant', 'q': text})}", method="POST")
        assert answer.status == 200, answer.body
        (result,) = answer.json()["results"]
        rows: list[list[Any]] = result.get("series", [{"values": []}])[0]["values"]
        return rows
