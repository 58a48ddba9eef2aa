"""A proxy in front of Garage. It adds TLS, a slow link, and the behaviour of other providers."""

import contextlib
import http.client
import http.server
import ssl
import threading
import time

from harness.basics import need, run
from harness.garage import ENDPOINT

PORT = 3910
PIECE = 16 << 10


def certificate(directory, name, issuer=None, names="IP:127.0.0.1"):
    """Returns a PEM file, beside which is its key. Without an issuer it is a self-signed CA."""
    need("openssl")
    path = directory / f"{name}.pem"
    run(
        *("openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"),
        *("-subj", f"/CN={name}", "-addext", f"subjectAltName={names}"),
        *("-out", path, "-keyout", path.with_suffix(".key")),
        *(["-CA", issuer, "-CAkey", issuer.with_suffix(".key")] if issuer else []),
        *(["-addext", "basicConstraints=CA:FALSE"] if issuer else []),
    )
    return path


class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def log_message(self, *_):
        pass

    def forward(self):
        proxy = self.server
        proxy.hosts.add(self.headers["host"])
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        if refusal := proxy.refuse(self):
            status, code = refusal
            self.respond(status, {}, f"<Error><Code>{code}</Code></Error>".encode())
            return

        garage = http.client.HTTPConnection(ENDPOINT.removeprefix("http://"), timeout=60)
        with contextlib.closing(garage):
            garage.request(self.command, self.path, body, dict(self.headers))
            response = garage.getresponse()
            self.respond(response.status, dict(response.headers), response.read())

    def respond(self, status, headers, body):
        self.send_response_only(status)
        headers.pop("transfer-encoding", None)
        for name, value in (headers | self.server.added_headers | {"content-length": len(body)}).items():
            self.send_header(name, value)
        self.end_headers()

        for start in range(0, len(body), PIECE):
            piece = body[start : start + PIECE]
            self.server.pass_link(len(piece))
            self.wfile.write(piece)

    do_GET = do_PUT = do_DELETE = forward  # noqa: N815


class Proxy(http.server.ThreadingHTTPServer):
    """A test may change its attributes at any time."""

    request_queue_size = 256

    def __init__(self, sandbox, garage):
        super().__init__(("127.0.0.1", PORT), Handler)
        self.keys = garage.home / "keys"
        self.host = "127.0.0.1"
        self.certificate = None
        # Returns a status and an error code for a request, or nothing.
        self.refuse = lambda _: None
        self.added_headers = {}
        self.connection_delay = 0
        self.bytes_per_second = float("inf")
        self.downloaded = 0
        self.hosts = set()
        # Whoever holds it stops all downloads.
        self.link = threading.Lock()
        self.link_free_at = 0

        threading.Thread(target=self.serve_forever, daemon=True).start()
        sandbox.cleanup.callback(self.server_close)
        sandbox.cleanup.callback(self.shutdown)

    @property
    def options(self):
        scheme = "https" if self.certificate else "http"
        return ["--endpoint", f"{scheme}://{self.host}:{PORT}", "--keys-file", self.keys]

    def pass_link(self, length):
        with self.link:
            now = time.monotonic()
            self.downloaded += length
            self.link_free_at = max(self.link_free_at, now) + length / self.bytes_per_second
            delay = self.link_free_at - now
        time.sleep(delay)

    def finish_request(self, stream, address):
        time.sleep(self.connection_delay)
        with contextlib.suppress(OSError):
            if self.certificate:
                context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
                context.load_cert_chain(self.certificate, self.certificate.with_suffix(".key"))
                stream = context.wrap_socket(stream, server_side=True)
            with stream:
                super().finish_request(stream, address)
