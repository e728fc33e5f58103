"""The internet of peers.py, with an HTTPS server that demands a dummy key: an API, registries, and a forge.

A key is KEY_START and a number. The file `requests` gets a line for each request, with that number.
"""

import base64
import gzip
import json
import os
import re
import socket
import ssl
import subprocess
import threading
from pathlib import Path
from socketserver import BaseServer

import peers

# The cases search all files for this, so no file may have it in one piece.
KEY_START = "dummy real key ".replace(" ", "-")
REVOKED = "0"
LFS_LOGIN = "Bearer issued-for-lfs"
SET_UP = """
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout leaf.key -out leaf.pem -subj /CN=leaf \
        -CA tls.pem -CAkey tls.key -addext 'subjectAltName=DNS:*.example.test' -addext basicConstraints=CA:FALSE 2>&1
    for name in app other; do
        git init -q --bare -b main git/me/$name.git
        git -C git/me/$name.git config receive.advertisePushOptions true
        printf 'commit refs/heads/main\\ncommitter A <a@example.test> 0 +0000\\ndata 0\\n' |
            git -C git/me/$name.git fast-import --quiet
    done
    mkdir -p www/lfs
    echo picture >www/lfs/$(echo picture | sha256sum | cut -c -64)
"""
PARENT_POM = b"""<project><modelVersion>4.0.0</modelVersion>
    <groupId>test</groupId><artifactId>parent</artifactId><version>1</version><packaging>pom</packaging></project>"""
acknowledged = threading.Semaphore(0)


class Keyed(peers.Web):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def read_body(self) -> bytes:
        if "Transfer-Encoding" not in self.headers:
            return self.rfile.read(int(self.headers.get("Content-Length", 0)))
        body = b""
        while chunk := self.rfile.read(int(self.rfile.readline(), 16) + 2)[:-2]:
            body += chunk
        return body

    def reply(self, status: int, body: bytes, headers: dict[str, str] | None = None) -> None:
        self.send_response(status)
        for name, value in {"Content-Length": str(len(body)), **(headers or {})}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    def do_GET(self) -> None:
        body = self.read_body()
        login = self.headers.get("Authorization", self.headers.get("X-Api-Key", ""))
        if login.startswith("Basic "):
            login = base64.b64decode(login[6:]).decode()
        key = re.search(KEY_START + r"(\d+)$", login)
        peers.record("requests", f"{self.command} {self.path} {key and key[1]}")
        if self.path.startswith("/lfs/") and (key or login == LFS_LOGIN):
            self.reply(200, Path("www" + self.path).read_bytes())
        elif not key or key[1] == REVOKED:
            self.reply(401, b"no key", {"WWW-Authenticate": 'Basic realm="test"'})
        elif self.path.endswith("/locks/verify"):
            self.reply_json({"ours": [], "theirs": []})
        elif self.path.endswith("/objects/batch"):
            self.answer_batch(body)
        elif self.path == "/api/graphql" and "GitHub CLI" in self.headers.get("User-Agent", ""):
            self.answer_gh(body)
        elif self.path == "/api/v3/meta":
            self.reply_json({"installed_version": "3.17.0"})
        elif self.path.endswith("/parent-1.pom"):
            self.reply(200, PARENT_POM)
        elif self.path.startswith("/me/"):
            self.run_git(body)
        elif self.path.startswith(("/npm/", "/simple/")):
            self.path = self.path.replace("@scope%2f", "")
            super().do_GET()
        elif self.path == "/echo":
            self.reply(200, self.headers.as_bytes() + body, {"X-Echo": login, "Set-Cookie": "session=1"})
        elif self.path == "/gzip":
            self.reply(200, gzip.compress(login.encode()), {"Content-Encoding": "gzip"})
        elif self.path in ("/stream", "/cut"):
            self.stream(key[0])
        else:
            if self.path == "/acknowledge":
                acknowledged.release()
            self.reply(200, f"key {key[1]}".encode(), {"Connection": "close"} if self.path == "/close" else {})

    do_POST = do_PUT = do_DELETE = do_TRACE = do_GET

    def reply_json(self, value: object) -> None:
        self.reply(200, json.dumps(value).encode(), {"Content-Type": "application/json"})

    def answer_batch(self, body: bytes) -> None:
        """For `app` it issues a login, as GitLab does. Elsewhere it repeats the client's, as Gitea does."""
        batch = json.loads(body)
        login = LFS_LOGIN if self.path.startswith("/me/app") else self.headers["Authorization"]
        for wanted in batch["objects"]:
            path = f"/lfs/{wanted['oid']}"
            if batch["operation"] == "download" or not Path("www" + path).exists():
                action = {"href": f"https://git.example.test{path}", "header": {"Authorization": login}}
                wanted["actions"] = {batch["operation"]: action}
        self.reply_json({"objects": batch["objects"]})

    def answer_gh(self, body: bytes) -> None:
        """The file `edits` gets the input of each mutation that opens no pull request."""
        request = json.loads(body)
        query = request["query"]
        data: dict[str, object] = {}
        if "createPullRequest" in query:
            data["createPullRequest"] = {"pullRequest": {"id": "NEW", "url": "https://git.example.test/me/app/pull/7"}}
        elif query.lstrip().startswith("mutation"):
            peers.record("edits", json.dumps(request["variables"]))
        elif "labels(" in query:
            data["repository"] = {"labels": {"nodes": [{"id": "BUG", "name": "bug"}]}}
        elif "assignableUsers(" in query:
            data["repository"] = {"assignableUsers": {"nodes": [{"id": name, "login": name} for name in ("ann", "bob")]}}
        elif "defaultBranchRef" in query:
            data["repository"] = {"id": "APP", "name": "app", "owner": {"login": "me"}}
        self.reply_json({"data": data})

    def stream(self, key: str) -> None:
        """Sends the second event, which has the key in two chunks, only once the client has had the first."""
        self.wfile.write(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n6\r\nfirst\n\r\n")
        if self.path == "/cut" or not acknowledged.acquire(timeout=60):
            self.close_connection = True
            return
        for chunk in ["second " + key[:5], key[5:] + "\n", ""]:
            self.wfile.write(f"{len(chunk):x}\r\n{chunk}\r\n".encode())

    def run_git(self, body: bytes) -> None:
        path, _, query = self.path.partition("?")
        variables = {f"HTTP_{name.upper().replace('-', '_')}": value for name, value in self.headers.items()} | {
            "PATH": os.environ["PATH"],
            "GIT_PROJECT_ROOT": str(Path("git").resolve()),
            "GIT_HTTP_EXPORT_ALL": "1",
            "REMOTE_USER": "me",
            "REQUEST_METHOD": self.command,
            "PATH_INFO": path,
            "QUERY_STRING": query,
            "CONTENT_TYPE": self.headers.get("Content-Type", ""),
        }
        output = subprocess.check_output(["git", "http-backend"], input=body, env=variables)
        head, _, content = output.partition(b"\r\n\r\n")
        headers = dict(line.split(": ", 1) for line in head.decode().splitlines())
        self.reply(int(headers.pop("Status", "200")[:3]), content, headers)


def https(client: socket.socket) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain("leaf.pem", "leaf.key")
    with context.wrap_socket(client, server_side=True) as secured:
        Keyed(secured, ("", 0), BaseServer(("", 0), Keyed), directory="www")


if __name__ == "__main__":
    subprocess.check_output(["sh", "-ec", SET_UP])
    peers.internet(https)
