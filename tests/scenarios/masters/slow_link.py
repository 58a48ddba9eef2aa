"""A TCP relay on loopback with the bandwidth and the latency of a slow link.

slow_link.py PORT TARGET_PORT MBIT ROUND_TRIP_MS COUNT_FILE

All connections share the bandwidth towards the target. COUNT_FILE holds the bytes that were sent towards it.
"""

import asyncio
import contextlib
import pathlib
import sys
import time


class Link:
    def __init__(self, target, mbit, round_trip_ms):
        self.target = target
        self.rate = mbit * 125_000
        self.delay = round_trip_ms / 2000
        self.free_at = 0.0
        self.sent = 0

    async def carry(self, source, sink, limited):
        in_flight = asyncio.Queue()

        async def deliver():
            with contextlib.closing(sink):
                while item := await in_flight.get():
                    due, data = item
                    await asyncio.sleep(due - time.monotonic())
                    sink.write(data)
                    await sink.drain()

        delivering = asyncio.create_task(deliver())
        with contextlib.suppress(OSError):
            while data := await source.read(16384):
                if limited:
                    self.sent += len(data)
                    self.free_at = max(self.free_at, time.monotonic() - 0.005) + len(data) / self.rate
                    await asyncio.sleep(self.free_at - time.monotonic())
                in_flight.put_nowait((time.monotonic() + self.delay, data))
        in_flight.put_nowait(None)
        await delivering

    async def relay(self, reader, writer):
        try:
            far_reader, far_writer = await asyncio.open_connection("127.0.0.1", self.target)
        except OSError:
            writer.close()
            return
        both = self.carry(reader, far_writer, True), self.carry(far_reader, writer, False)
        await asyncio.gather(*both, return_exceptions=True)


async def main():
    port, target, mbit, round_trip_ms = map(int, sys.argv[1:5])
    link, count = Link(target, mbit, round_trip_ms), pathlib.Path(sys.argv[5])
    await asyncio.start_server(link.relay, "127.0.0.1", port)
    while True:
        draft = count.with_suffix(".tmp")
        draft.write_text(str(link.sent))
        draft.replace(count)
        await asyncio.sleep(0.1)


asyncio.run(main())
