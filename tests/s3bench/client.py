"""An S3 client that costs little CPU time: it signs its requests before the clock starts."""

import asyncio
import hashlib
import hmac
import re
import time
from dataclasses import dataclass

CONNECTIONS = 16
PHASE_SECONDS = 600


@dataclass
class Client:
    port: int
    access_key: str
    secret_key: str

    def sign(self, method, path, body=b""):
        now = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
        payload = hashlib.sha256(body).hexdigest()
        headers = [f"host:127.0.0.1:{self.port}", f"x-amz-content-sha256:{payload}", f"x-amz-date:{now}"]
        names = ";".join(header.partition(":")[0] for header in headers)

        scope = f"{now[:8]}/us-east-1/s3/aws4_request"
        canonical = "\n".join([method, path, "", *headers, "", names, payload])
        text = "\n".join(["AWS4-HMAC-SHA256", now, scope, hashlib.sha256(canonical.encode()).hexdigest()])
        mac = f"AWS4{self.secret_key}".encode()
        for part in [*scope.split("/"), text]:
            mac = hmac.digest(mac, part.encode(), "sha256")

        fields = f"Credential={self.access_key}/{scope}, SignedHeaders={names}, Signature={mac.hex()}"
        headers += [f"authorization:AWS4-HMAC-SHA256 {fields}", f"content-length:{len(body)}"]
        return "\r\n".join([f"{method} {path} HTTP/1.1", *headers, "", ""]).encode() + body

    def put(self, objects):
        return self.rate([(self.sign("PUT", path, body), b"") for path, body in objects])

    def get(self, objects):
        return self.rate([(self.sign("GET", path), body) for path, body in objects])

    def rate(self, exchanges):
        """Requests a second. Each must get the status 200 and its expected body."""
        pending = iter(exchanges)

        async def converse():
            reader, writer = await asyncio.open_connection("127.0.0.1", self.port)
            for request, expected in pending:
                writer.write(request)
                head = await reader.readuntil(b"\r\n\r\n")
                body = await reader.readexactly(int(re.search(rb"(?i)content-length: (\d+)", head)[1]))
                assert head.startswith(b"HTTP/1.1 200") and body == expected, head + body[:500]
            writer.close()

        async def run_all():
            await asyncio.wait_for(asyncio.gather(*(converse() for _ in range(CONNECTIONS))), PHASE_SECONDS)

        began = time.monotonic()
        asyncio.run(run_all())
        return len(exchanges) / (time.monotonic() - began)
