"""The control of the page stream: one process sends memory over TLS and TCP, and another writes it to a memfd."""

import mmap
import multiprocessing
import os
import socket
import ssl
import subprocess
import tempfile
import time
from multiprocessing.connection import Connection
from pathlib import Path

from . import host
from .cluster import Sample
from .guest import MIB, GuestHeap
from .heap import ProofError
from .steps import elapsed_ms

TIMEOUT_S = 600
# The copy is compared with its source at every byte whose offset is a multiple of this prime.
PROOF_STRIDE = 4093


def measure(size_mib: int) -> Sample:
    """Returns the time from connecting until the last byte is in the memfd, and the CPU time of the host and both processes."""
    with tempfile.TemporaryDirectory() as directory, socket.create_server(("127.0.0.1", 0)) as listener:
        certificate = create_certificate(Path(directory))
        results, senders_end = multiprocessing.Pipe(duplex=False)
        sender = multiprocessing.get_context("fork").Process(
            target=send, args=(listener, certificate, size_mib, senders_end), daemon=True
        )
        sender.start()
        senders_end.close()
        expected = results.recv()

        context = ssl.create_default_context(cafile=certificate)
        with open(os.memfd_create("copy"), "r+b", buffering=0) as memfd:
            began = time.perf_counter()
            began_cpu_s = time.process_time()
            began_busy_s = host.busy_seconds()
            connection = socket.create_connection(listener.getsockname())
            with context.wrap_socket(connection, server_hostname="localhost") as stream:
                receive(stream, memfd.fileno(), size_mib)
            time_ms = elapsed_ms(began)
            busy_s = host.busy_seconds() - began_busy_s
            cpu_s = time.process_time() - began_cpu_s + results.recv()

            sender.join()
            with mmap.mmap(memfd.fileno(), 0) as copy:
                if copy[::PROOF_STRIDE] != expected:
                    raise ProofError("the copy over TLS differs from its source")
    return {"arrival_ms": time_ms, "cpu_ms": busy_s * 1000, "attributed_cpu_ms": cpu_s * 1000}


def send(listener: socket.socket, certificate: Path, size_mib: int, results: Connection) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, certificate.with_suffix(".key"))
    data = GuestHeap(size_mib).data
    results.send(data[::PROOF_STRIDE].tobytes())

    listener.settimeout(TIMEOUT_S)
    began_cpu_s = time.process_time()
    with context.wrap_socket(listener.accept()[0], server_side=True) as stream:
        for start in range(0, len(data), MIB):
            stream.sendall(data[start : start + MIB])
    results.send(time.process_time() - began_cpu_s)


def receive(stream: ssl.SSLSocket, memfd: int, size_mib: int) -> None:
    buffer = memoryview(bytearray(MIB))
    for _ in range(size_mib):
        filled = 0
        while filled < MIB:
            count = stream.recv_into(buffer[filled:])
            if not count:
                raise ConnectionError("the sender closed the connection early")
            filled += count
        os.write(memfd, buffer)


def create_certificate(directory: Path) -> Path:
    certificate = directory / "localhost.pem"
    subject = ["-subj", "/CN=localhost", "-addext", "subjectAltName=DNS:localhost"]
    files = ["-out", str(certificate), "-keyout", str(certificate.with_suffix(".key"))]
    subprocess.run(
        ["openssl", "req", "-x509", "-newkey", "ed25519", "-nodes", *subject, *files], check=True, capture_output=True
    )
    return certificate
