"""Both ends of the benchmark of --secret.

serve HOST                        writes server.pem, prints its port, and serves until standard input ends
kept|new HOST:PORT COUNT          prints the mean nanoseconds of a request, on one connection or each on a new one
"""

import os
import ssl
import subprocess
import sys
import threading
import time
from http.client import HTTPSConnection
from http.server import BaseHTTPRequestHandler, HTTPServer

BODY = b"some text\n" * 100


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_GET(self) -> None:
        status = 200 if self.headers["X-Api-Key"] == os.environ["KEY"] else 401
        self.wfile.write(f"HTTP/1.1 {status} -\r\nContent-Length: {len(BODY)}\r\n\r\n".encode() + BODY)


def serve(host: str) -> None:
    issue = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout server.key -out server.pem"
    issue += f" -subj /CN=bench -addext subjectAltName=DNS:{host} -addext basicConstraints=CA:FALSE"
    subprocess.run(issue.split(), check=True, capture_output=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain("server.pem", "server.key")
    server = HTTPServer((host, 0), Handler)
    server.socket = context.wrap_socket(server.socket, server_side=True)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    print(server.server_port, flush=True)
    sys.stdin.read()


def request(server: str, count: int, keeps_connection: bool) -> None:
    connection = HTTPSConnection(server, timeout=30)
    start = time.perf_counter_ns()
    for _ in range(count):
        connection.request("GET", "/", headers={"X-Api-Key": os.environ["KEY"]})
        response = connection.getresponse()
        if response.read() != BODY or response.status != 200:
            sys.exit(f"the request failed with status {response.status}")
        if not keeps_connection:
            connection.close()
    print((time.perf_counter_ns() - start) // count)


if sys.argv[1] == "serve":
    serve(sys.argv[2])
else:
    request(sys.argv[2], int(sys.argv[3]), keeps_connection=sys.argv[1] == "kept")
