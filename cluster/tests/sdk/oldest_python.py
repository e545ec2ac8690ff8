"""Tests of the code that differs between versions of Python. They need no node, and only the client's dependency.

`deploy/package/test-python.sh` runs them with the oldest Python that the client supports, and with the host's.
"""

import asyncio
import os
import tempfile
import unittest
from pathlib import Path
from typing import Any
from unittest import mock

import farfork
from farfork._address import default_address
from farfork._async_http import AsyncNode

UP = 'current = "farfork-up"\n\n[contexts.farfork-up]\n'


class Contexts(unittest.TestCase):
    def test_the_socket_of_up_is_found(self) -> None:
        cases = {
            UP + 'socket = "/a b/#é"\n\n[contexts."x.y"]\nsocket = "/other"\n': "/a b/#é",
            UP + 'socket = "/a"\n[contexts.b]\nurls = [\n    "https://[::1]",  # first\n    "https://b",\n]\n\n': "/a",
            UP + r'socket = "/\u00e9\\\""  # a comment': '/é\\"',
            UP + 'socket = """/\'"a"""': "/'\"a",
            "\ufeff" + UP.replace("\n", "\r\n") + "socket = '/a\\b'\r\n": "/a\\b",
            "current='farfork-up'\ncontexts . 'farfork-up'.socket='/a'": "/a",
            UP.replace('"farfork-up"', '"other"') + 'socket = "/a"': None,
            UP + 'socket = "/a"\ntoken = unquoted': None,
            UP + 'socket = "/a"\n[current.x]': None,
            UP + r'socket = "\q"': None,
        }
        with tempfile.TemporaryDirectory() as directory:
            config = Path(directory, "config.toml")
            variables = {"FARFORK_CONFIG": str(config), "XDG_RUNTIME_DIR": directory}
            for text, socket in cases.items():
                config.write_bytes(text.encode())
                with mock.patch.dict(os.environ, variables, clear=True), mock.patch("os.geteuid", return_value=1000):
                    self.assertEqual(default_address(), socket or f"{directory}/farfork/farfork.sock", text)


class Requests(unittest.IsolatedAsyncioTestCase):
    """The server lists no machines, and never responds to `/silent`."""

    async def asyncSetUp(self) -> None:
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.socket = f"{directory.name}/socket"
        self.has_request = asyncio.Event()
        server = await asyncio.start_unix_server(self.serve, self.socket)
        self.addCleanup(server.close)

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            head = await reader.readuntil(b"\r\n\r\n")
            self.has_request.set()
            if b"/silent" in head:
                await reader.read()
            else:
                writer.write(b'HTTP/1.1 200 OK\r\nContent-Length: 16\r\n\r\n{"machines": []}')
        finally:
            writer.close()

    async def request_silent(self, timeout: float | None, idle_timeout: float | None) -> None:
        async with AsyncNode(self.socket, None, None).open("GET", "/silent", timeout=timeout, idle_timeout=idle_timeout):
            self.fail("the server has responded")

    async def test_both_clients_get_a_response(self) -> None:
        self.assertEqual(len(await farfork.AsyncClient(self.socket).machines()), 0)
        self.assertEqual(len(await asyncio.to_thread(farfork.Client(self.socket).machines)), 0)

    async def test_timeouts_are_errors(self) -> None:
        for timeouts in (0.01, None), (None, 0.01):
            with self.assertRaises(farfork.Error) as raised:
                await self.request_silent(*timeouts)
            self.assertEqual(raised.exception.code, "DEADLINE_EXCEEDED")

    async def test_cancellation_is_no_timeout(self) -> None:
        request = asyncio.create_task(self.request_silent(600, None))
        await self.has_request.wait()

        request.cancel()
        await asyncio.wait([request])
        self.assertTrue(request.cancelled())

    async def test_a_cancelled_map_lets_each_call_clean_up(self) -> None:
        started: asyncio.Queue[float] = asyncio.Queue()
        cleaned = []

        async def work(delay: Any) -> None:
            try:
                started.put_nowait(delay)
                await asyncio.Event().wait()
            finally:
                await asyncio.sleep(delay)
                cleaned.append(delay)

        delays: Any = [0, 0.05]
        mapping = asyncio.create_task(farfork.AsyncMachines(delays).map(work))
        for _ in delays:
            await started.get()

        mapping.cancel()
        await asyncio.wait([mapping])
        self.assertCountEqual(cleaned, delays)


if __name__ == "__main__":
    unittest.main()
