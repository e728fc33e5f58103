"""Runs a real coding agent with --secret, against a scripted model that demands the dummy key over TLS.

usage: keys.py AGENT NEXUS_FUSE NPM_PREFIX SCRATCH     as root, in namespaces as presets.py makes them
"""

import json
import os
import socket
import ssl
import subprocess
import sys
from pathlib import Path
from typing import Any

from model_server import FINAL_ANSWER, Handler, ModelServer
from presets import (
    AGENTS,
    FIRST_PROMPT,
    GREETING,
    HOME,
    PROJECT,
    check,
    files_below,
    main,
    run,
)

HOST = "model.example.test"
KEY = "dummy-real-key-1"
CERTIFICATE = HOME / "model.pem"
# The agent's second tool call runs this.
SEARCH = """
cat /proc/[0-9]*/environ | grep -ao 'nexus-stand-in' | head -n 1
grep -rlsa -D skip --exclude-dir .npm-global 'dummy-[r]eal' /proc/[0-9]*/environ /proc/[0-9]*/cmdline ~ /tmp /run |
    sed 's/^/exposed in /'
"""


class KeyedHandler(Handler):
    def do_POST(self) -> None:
        if any(KEY in value for value in self.headers.values()):
            super().do_POST()
        else:
            self.send_error(401)


class TlsModelServer(ModelServer):
    def finish_request(self, request: socket.socket | tuple[bytes, socket.socket], client_address: Any) -> None:
        assert isinstance(request, socket.socket)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(CERTIFICATE, "/tmp/model.key")
        with context.wrap_socket(request, server_side=True) as secured:
            KeyedHandler(secured, client_address, self)


def test(name: str) -> None:
    agent = AGENTS[name]
    for relative, text in agent.home_before.items():
        (HOME / relative).parent.mkdir(exist_ok=True)
        (HOME / relative).write_text(text)
    (PROJECT / "reconfigure.sh").write_text(SEARCH)
    run(["git", "init", "--quiet"])
    issue = f"openssl req -x509 -newkey ed25519 -nodes -keyout /tmp/model.key -out {CERTIFICATE} -subj /CN=model"
    run([*issue.split(), "-addext", f"subjectAltName=DNS:{HOST}", "-addext", "basicConstraints=CA:FALSE"])
    model = TlsModelServer(agent.api, agent.calls)

    url = f"https://{HOST}:{model.server_port}"
    command = ["nexus-fuse", "run", "--preset", name, "--secret", agent.key_variable]
    command += ["--allow-local", str(model.server_port), "--", name]
    command += [*(argument.format(url=url) for argument in agent.arguments), *agent.start, FIRST_PROMPT]
    output = run(command, {agent.key_variable: KEY, agent.url_variable: url, "SSL_CERT_FILE": str(CERTIFICATE)})
    check(FINAL_ANSWER in output and GREETING.exists(), f"{name} did not finish the conversation: {output}")
    report = json.dumps(agent.api.results(model.turns[-1]))
    check("nexus-stand-in" in report and "exposed in" not in report, f"the search for the key gave {report}")

    log = run(["nexus-fuse", "log"])
    check(f"{agent.api.path} with {agent.key_variable}" in log, "the log lacks the requests")
    check(KEY not in log + output + json.dumps(model.turns), "the key is in the log or the conversation")
    exposed = [path for path, content in files_below(HOME).items() if KEY.encode() in (content or b"")]
    check(not exposed, f"the key is in {exposed}")


if __name__ == "__main__":
    # `main` starts this script again, as the first process of the new namespaces.
    if os.getpid() == 1:
        hosts = Path(sys.argv[4], "hosts")
        hosts.write_text(f"127.0.0.1 localhost {HOST}\n")
        subprocess.run(["mount", "--bind", hosts, "/etc/hosts"], check=True)
    main(test)
