"""A load balancer that loses and delays responses by a fixed pattern, so that no fault depends on luck.

Like HAProxy with its defaults, it does not tell the gateway when a caller disconnects.
"""

import contextlib
import itertools
import json
import sys
import threading
import time
from collections import Counter, defaultdict
from http.client import HTTPException
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

# The fate of each route's successful responses, repeated. The first call of every route has to be retried.
PATTERN = ("drop", "pass", "delay", "pass", "bad gateway", "pass", "pass")
DELAY_S = 0.1
BAD_GATEWAY = 502, b"<html>Bad Gateway</html>"


class FaultProxy(ThreadingHTTPServer):
    """Passes the requests of one client to the `gateways` in turn. The caller may replace a gateway.

    Attributes:
        removes: what to remove from each request: `Idempotency-Key`, `once` or nothing.
        understate_ms: subtracted from each `valid_ms`, so that a lease lasts longer than its holder thinks.
        stall_requests: by route, how many of the next requests are kept from the gateways until `reset`.
        stall_responses: likewise for successful responses.
        seen: counts `(route, what)`, which is a fate of `PATTERN`, "stalled" or an error code.
    """

    request_queue_size = 128

    def __init__(self, gateways):
        super().__init__(("127.0.0.1", 0), _Forwarder)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.gateways, self.turns = gateways, itertools.count()
        self.lock, self.stall_ended = threading.Lock(), threading.Event()
        self.reset()
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()

    def __exit__(self, *error):
        self.shutdown()
        self.reset()
        self.server_close()

    def reset(self):
        """Let stalled requests and responses continue, and start the pattern and the counts again."""
        with self.lock:
            self.removes, self.understate_ms = (), 0
            self.stall_requests, self.stall_responses, self.seen = Counter(), Counter(), Counter()
            self.fates = defaultdict(lambda: itertools.cycle(PATTERN))
            self.stall_ended.set()
            self.stall_ended = threading.Event()

    def handle_error(self, request, client_address):
        if not isinstance(sys.exception(), ConnectionError):  # a caller may hang up at any time
            raise

    def exchange(self, route, body, headers):
        """Return the status and body for the caller, or None to close its connection instead."""
        self._stall(self.stall_requests, route)
        key = None if "Idempotency-Key" in self.removes else headers["Idempotency-Key"]
        if "once" in self.removes:
            body = {field: value for field, value in json.loads(body).items() if field != "once"}
        gateway = self.gateways[next(self.turns) % len(self.gateways)]
        try:
            reply = gateway.post(route, body, key=key, headers={"Authorization": headers["Authorization"]})
        except OSError, HTTPException:
            return BAD_GATEWAY
        if reply.status == 200:
            self._stall(self.stall_responses, route)
            if "valid_ms" in reply.body:
                reply.body["valid_ms"] -= self.understate_ms
        with self.lock:
            fate = next(self.fates[route]) if reply.status == 200 else reply.body["error"]
            self.seen[route, fate] += 1
        if fate == "delay":
            time.sleep(DELAY_S)
        response = reply.status, json.dumps(reply.body).encode()
        return {"drop": None, "bad gateway": BAD_GATEWAY}.get(fate, response)

    def _stall(self, counts, route):
        with self.lock:
            if counts[route] <= 0:
                return
            counts[route] -= 1
            self.seen[route, "stalled"] += 1
            ended = self.stall_ended
        ended.wait()


class _Forwarder(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"  # HTTP libraries treat a failure on a reused connection differently
    disable_nagle_algorithm = True

    def do_POST(self):
        length = int(self.headers["Content-Length"])
        body, response = self.rfile.read(length), None
        if len(body) == length:
            response = self.server.exchange(self.path.removeprefix("/v1/"), body, self.headers)
        if response is None:
            self.close_connection = True
            return
        status, data = response
        with contextlib.suppress(OSError):
            self.send_response(status)
            self.send_header("Content-Length", str(len(data)))
            self.end_headers()
            self.wfile.write(data)

    def log_message(self, *arguments):
        pass
