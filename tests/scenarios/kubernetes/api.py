"""A stand-in for the Kubernetes API."""

import http.server
import json
import ssl
import threading
from pathlib import Path

from harness.basics import run

ACCOUNT = Path("/run/secrets/kubernetes.io/serviceaccount")


class Handler(http.server.BaseHTTPRequestHandler):
    def reply(self, status, value):
        body = json.dumps(value).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


def serve_api(sandbox, handler):
    """Returns the variables of a pod. The sandbox must have a /run of its own."""
    ACCOUNT.mkdir(parents=True)
    (ACCOUNT / "token").write_text("token")
    (ACCOUNT / "namespace").write_text("dfs")

    key = sandbox.work / "api.key"
    extensions = ["-addext", "subjectAltName=IP:127.0.0.1", "-addext", "basicConstraints=CA:FALSE"]
    files = ["-keyout", key, "-out", ACCOUNT / "ca.crt"]
    run("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=api", *extensions, *files)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(ACCOUNT / "ca.crt", key)

    server = http.server.HTTPServer(("127.0.0.1", 0), handler)
    server.socket = tls.wrap_socket(server.socket, server_side=True)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    sandbox.cleanup.callback(server.server_close)
    sandbox.cleanup.callback(server.shutdown)
    return {"KUBERNETES_SERVICE_HOST": "127.0.0.1", "KUBERNETES_SERVICE_PORT": str(server.server_port)}
