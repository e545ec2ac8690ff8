"""Network clients and servers that tests evaluate in a guest's main process, which costs far less than starting programs."""

import errno
import os
import resource
import socket
import struct
import threading
import time

ECHO_PORT = 7
TIMEOUT_S = 40


def connect(host, port=ECHO_PORT, timeout=TIMEOUT_S, kind=socket.SOCK_STREAM, protocol=0):
    client = socket.socket(socket.AF_INET, kind, protocol)
    client.settimeout(timeout)
    try:
        client.connect((host, port))
    except OSError:
        client.close()
        raise
    return client


def tcp(host, port, timeout, kind=socket.SOCK_STREAM):
    """Returns whether an echo server responds."""
    try:
        with connect(host, port, timeout, kind) as client:
            client.send(b"hello")
            return client.recv(5) == b"hello"
    except OSError:
        return False


def udp(host, port, timeout):
    return tcp(host, port, timeout, socket.SOCK_DGRAM)


def ping(host, _port, timeout):
    identifier = int.from_bytes(os.urandom(2), "big") >> 1
    request = struct.pack("!HHHH", 0x0800, 0xFFFF - 0x0800 - identifier, identifier, 0)
    try:
        with connect(host, 0, timeout, socket.SOCK_RAW, socket.IPPROTO_ICMP) as client:
            client.send(request)
            while True:
                message = client.recv(256)[20:]
                if message[0] == 0 and message[4:] == request[4:]:
                    return True
    except OSError:
        return False


def connect_error(host, port):
    try:
        connect(host, port).close()
    except OSError as error:
        return errno.errorcode.get(error.errno, "timeout")


def own_address(towards):
    with connect(towards, kind=socket.SOCK_DGRAM) as client:
        return client.getsockname()[0]


def resolve(name):
    """Returns the addresses of a name, separated by spaces."""
    try:
        records = socket.getaddrinfo(name.encode(), None, socket.AF_INET, socket.SOCK_STREAM)
    except OSError:
        return ""
    return " ".join(sorted(record[4][0] for record in records))


def query(server, name):
    """Asks a DNS server for a name. Returns the last address, or else the response code."""
    labels = b"".join(bytes([len(label)]) + label for label in name.encode().split(b"."))
    with connect(server, 53, kind=socket.SOCK_DGRAM) as client:
        client.send(struct.pack("!6H", 1, 0x0100, 1, 0, 0, 0) + labels + b"\0\0\1\0\1")
        response = client.recv(512)
    return socket.inet_ntoa(response[-4:]) if response[7] else response[3] & 15


def read_to_end(client):
    return b"".join(iter(lambda: client.recv(1 << 16), b""))


def http(method, host, path):
    """Returns the whole response."""
    with connect(host, 80) as client:
        client.sendall(f"{method} {path} HTTP/1.1\r\nHost: {host}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n".encode())
        return read_to_end(client).decode()


def transfer(host, size, stall_s=0):
    """Sends bytes to an echo server and half-closes. Returns whether all came back, to a reader that starts after a stall."""
    sent = os.urandom(4099) * (size // 4099)
    with connect(host) as client:

        def send():
            client.sendall(sent)
            client.shutdown(socket.SHUT_WR)

        threading.Thread(target=send).start()
        time.sleep(stall_s)
        return read_to_end(client) == sent


def hold_many(host, count):
    """Opens connections, and uses them once all are open. Returns how many echoed their own number."""
    resource.setrlimit(resource.RLIMIT_NOFILE, (count + 100, count + 100))
    clients = [connect(host) for _ in range(count)]
    for number, client in enumerate(clients):
        client.send(b"%d" % number)

    echoed = sum(client.recv(16) == b"%d" % number for number, client in enumerate(clients))
    for client in clients:
        client.close()
    return echoed


def close_many(host, count):
    """Opens and closes connections, every second one with a reset. Returns how many echoed."""
    echoed = 0
    for number in range(count):
        with connect(host) as client:
            client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", number % 2, 0))
            client.send(b"x")
            echoed += client.recv(1) == b"x"
    return echoed


def serve():
    """Starts echo servers for TCP and UDP."""
    listener = socket.create_server(("", ECHO_PORT))
    datagrams = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    datagrams.bind(("", ECHO_PORT))

    def echo(client):
        with client:
            while data := client.recv(1 << 16):
                client.sendall(data)

    def accept():
        while True:
            threading.Thread(target=echo, args=[listener.accept()[0]]).start()

    def echo_datagrams():
        while True:
            datagrams.sendto(*datagrams.recvfrom(1 << 16))

    threading.Thread(target=accept).start()
    threading.Thread(target=echo_datagrams).start()


class Reader:
    """A connection to an echo server, with a thread that is blocked in `read`."""

    def __init__(self, host):
        self.client = connect(host, timeout=None)
        self.events = []
        self.arrived = threading.Semaphore(0)
        threading.Thread(target=self.read).start()
        assert self.send() == "echo"

    def read(self):
        try:
            while self.client.recv(1):
                self.note("echo")
            self.note("EOF")
        except OSError as error:
            self.note(errno.errorcode[error.errno])

    def note(self, event):
        self.events.append(event)
        self.arrived.release()

    def wait(self):
        """Returns the outcome of the next read: `echo`, `EOF`, or the name of an error."""
        return self.events.pop(0) if self.arrived.acquire(timeout=TIMEOUT_S) else "blocked"

    def send(self):
        """Sends a byte, and returns the outcome of the next read."""
        try:
            self.client.send(b"x")
        except OSError as error:
            return errno.errorcode[error.errno]
        return self.wait()


class Stream:
    """Sends numbered blocks to an echo server without a break, and checks that each comes back once and in order."""

    def __init__(self, host):
        self.client = connect(host, timeout=None)
        self.count = 0
        self.error = None
        threading.Thread(target=self.run).start()

    def run(self):
        echoed = self.client.makefile("rb")
        try:
            while not self.error:
                block = (b"%015d\n" % self.count) * 64
                self.client.sendall(block)
                if echoed.read(len(block)) != block:
                    self.error = f"block {self.count} is wrong"
                self.count += 1
        except OSError as error:
            self.error = errno.errorcode[error.errno]

    def state(self, timeout=TIMEOUT_S):
        """Waits for ten more blocks. Returns `flowing`, `stalled`, or an error."""
        goal = self.count + 10
        deadline = time.monotonic() + timeout
        while self.count < goal and not self.error and time.monotonic() < deadline:
            time.sleep(0.01)
        return self.error or ("flowing" if self.count >= goal else "stalled")
