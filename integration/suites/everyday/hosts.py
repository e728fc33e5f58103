"""An HTTPS proxy that connects nowhere: it serves https://HOST/PATH from the file or git repository ROOT/HOST/PATH."""

import gzip
import re
import ssl
import subprocess
import threading
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer

from machine import CERTIFICATE, PROXY_PORT, SCRATCH

ROOT = SCRATCH / "hosts"
NAMES = ["github.com", "registry.npmjs.org", "files.pythonhosted.org", "forge.example"]
GIT_REQUEST = re.compile(r"(?P<repository>.*?)/(info/refs\?service=)?git-(?P<service>upload-pack|receive-pack)")
TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)


class Handler(BaseHTTPRequestHandler):
    def log_message(self, *_: object) -> None:
        pass


class Proxy(Handler):
    def do_CONNECT(self) -> None:
        self.wfile.write(b"HTTP/1.1 200 OK\r\n\r\n")
        with TLS.wrap_socket(self.request, server_side=True) as tunnel:
            Origin(tunnel, self.client_address, self.server)


class Origin(Handler):
    def do_GET(self) -> None:
        host = ROOT / self.headers["Host"]
        path = self.path.lstrip("/")
        if request := GIT_REQUEST.fullmatch(path):
            self.serve_git(request["service"], str(host / request["repository"]))
        elif (host / path).is_file():
            self.send("application/octet-stream", (host / path).read_bytes())
        else:
            self.send_error(404)

    do_POST = do_GET

    def serve_git(self, service: str, repository: str) -> None:
        """Answers one request of git's smart HTTP protocol."""
        command = ["git", "-c", "receive.autogc=false", service, "--stateless-rpc", repository]
        if self.command == "GET":
            title = f"# service=git-{service}\n"
            refs = subprocess.check_output([*command, "--advertise-refs"])
            self.send(f"application/x-git-{service}-advertisement", f"{len(title) + 4:04x}{title}0000".encode() + refs)
            return
        body = self.rfile.read(int(self.headers["Content-Length"]))
        if self.headers["Content-Encoding"] == "gzip":
            body = gzip.decompress(body)
        # In a shallow clone, upload-pack reports an error after its complete reply to the first request.
        ended = subprocess.run(command, input=body, capture_output=True, check=False)
        self.send(f"application/x-git-{service}-result", ended.stdout)

    def send(self, content_type: str, body: bytes) -> None:
        self.send_response(200)
        self.send_header("Content-Type", content_type)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


def start() -> None:
    key = SCRATCH / "hosts.key"
    command = ["openssl", "req", "-x509", "-nodes", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256"]
    command += ["-subj", "/CN=hosts", "-addext", "subjectAltName=" + ",".join(f"DNS:{name}" for name in NAMES)]
    subprocess.run([*command, "-keyout", key, "-out", CERTIFICATE], capture_output=True, check=True)
    TLS.load_cert_chain(CERTIFICATE, key)
    server = ThreadingTCPServer(("127.0.0.1", PROXY_PORT), Proxy)
    server.daemon_threads = True
    threading.Thread(target=server.serve_forever, daemon=True).start()
