"""Logs in with the tokens of an OpenID Connect provider on loopback. Arguments: the program, and a mount point."""

import base64
import hmac
import json
import os
import subprocess
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler, HTTPServer

program, mount = sys.argv[1:]
documents: dict[str, object] = {}


class Provider(BaseHTTPRequestHandler):
    def do_GET(self):
        body = json.dumps(documents[self.path]).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


def openssl(*arguments, data=b""):
    return subprocess.run(["openssl", *arguments], input=data, capture_output=True, check=True).stdout


def encode(data):
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


def token(algorithm="RS256", key="good.pem", **changes):
    """A token with valid claims, except for `changes`. A claim that is None is left out."""
    claims = {"iss": issuer, "aud": "nexus", "sub": "1234", "exp": int(time.time()) + 600, **changes}
    parts = {"alg": algorithm, "kid": "one"}, {name: value for name, value in claims.items() if value is not None}
    text = ".".join(encode(json.dumps(part).encode()) for part in parts)
    signature = b""
    if algorithm == "RS256":
        signature = openssl("dgst", "-sha256", "-sign", key, data=text.encode())
    elif algorithm == "HS256":
        signature = hmac.digest(openssl("rsa", "-in", key, "-pubout"), text.encode(), "sha256")
    return f"{text}.{encode(signature)}"


def command(*arguments, **variables):
    environment = {**os.environ, **variables}
    return subprocess.run(
        [program, *arguments], cwd=mount, env=environment, capture_output=True, text=True, check=False
    )


def succeeds(*arguments, **variables):
    ended = command(*arguments, **variables)
    assert ended.returncode == 0, (arguments, ended.stderr)
    return ended.stdout


def is_refused(bearer, reason):
    ended = command("whoami", NEXUS_TOKEN=bearer)
    assert ended.returncode == 1 and reason in ended.stderr, (reason, ended)


for name in "good.pem", "other.pem":
    openssl("genrsa", "-out", name, "2048")
modulus = bytes.fromhex(openssl("rsa", "-in", "good.pem", "-noout", "-modulus").decode().partition("=")[2])
server = HTTPServer(("127.0.0.1", 0), Provider)
issuer = f"http://127.0.0.1:{server.server_port}"
documents["/.well-known/openid-configuration"] = {"issuer": issuer, "jwks_uri": f"{issuer}/keys"}
# As some providers publish it: in padded standard base64, with a leading zero, among keys of other kinds.
padded = base64.b64encode(b"\0" + modulus).decode()
published = {"kty": "RSA", "kid": "one", "alg": "RSA256", "n": padded, "e": "AQAB"}
documents["/keys"] = {"keys": [{"kty": "AKP", "kid": "new"}, {"kty": "oct", "k": "c2VjcmV0"}, published]}
threading.Thread(target=server.serve_forever, daemon=True).start()

succeeds("oidc", "add", "corp", "--issuer", issuer, "--audience", "nexus")
succeeds("user", "add", "dana", "--oidc", "corp:1234")
good = token()
assert succeeds("whoami", NEXUS_TOKEN=good) == "user:dana (agent)\n"

# These and the last are fewer than the rate limit allows.
is_refused(token(exp=int(time.time()) - 600), "expired")
is_refused(token(exp=None), "lacks")
is_refused(token(aud="other"), "audience")
is_refused(token(iss=f"{issuer}/other"), "issuer")
is_refused(token(sub="5678"), "no user")
is_refused(token(key="other.pem"), "signature")
is_refused(token("none"), "signed")
is_refused(token("HS256"), "signature")


def groups_after(bearer):
    succeeds("whoami", NEXUS_TOKEN=bearer)
    return [line.split()[0] for line in succeeds("group", "ls").splitlines() if "user:dana" in line]


succeeds("group", "add", "eng")
succeeds("group", "add", "ops")
succeeds("group", "add", "manual", "dana")
assert "no group" in command("oidc", "groups", "corp", "x=absent").stderr
succeeds("oidc", "groups", "corp", "--claim", "realm.roles", "cn=eng,dc=corp=eng", "oncall=ops")
now = int(time.time())
earlier = token(iat=now - 20, realm={"roles": ["cn=eng,dc=corp", "ops", "manual"]})
assert groups_after(earlier) == ["eng", "manual"]
assert groups_after(token(iat=now - 10, realm={"roles": "oncall"})) == ["manual", "ops"]
assert groups_after(earlier) == ["manual", "ops"]

# What takes access away says where the provider will undo that.
succeeds("grant", "group:ops", "viewer", mount)
succeeds("grant", "dana", "viewer", mount)
assert "through group:ops, whose members corp decides" in command("revoke", "dana", mount).stderr
assert "this will not last: corp decides" in command("group", "remove", "ops", "dana").stderr
assert groups_after(token(iat=now - 10, realm={"roles": "oncall"})) == ["manual", "ops"]
own_id = json.loads(succeeds("token", "create", "dana", "--json"))["token"]["id"]
assert "dana can still log in through corp" in command("token", "revoke", own_id).stderr
assert groups_after(token(iat=now - 9)) == ["manual"]
assert 'user:dana has left the mapped groups, because the last token of corp lacks the claim "realm.roles"' in succeeds(
    "status"
)
assert groups_after(token(iat=now - 8, realm={"roles": "oncall"})) == ["manual", "ops"]
assert "realm.roles" not in succeeds("status")
assert "corp still maps its users to ops" in command("group", "rm", "ops").stderr

succeeds("oidc", "groups", "corp", "--clear")
assert groups_after(earlier) == ["manual"]
succeeds("group", "add", "eng", "group:manual")
assert "cycle" in command("group", "add", "manual", "group:eng").stderr
succeeds("group", "remove", "manual", "dana")
assert groups_after(earlier) == []

# The keys are cached.
server.shutdown()
server.server_close()
succeeds("whoami", NEXUS_TOKEN=good)

succeeds("token", "create", "dana")
assert "of user:dana does not depend on corp" in command("oidc", "rm", "corp").stderr
is_refused(good, "issuer")

# Last, because the reasons of further refusals are withheld.
server = HTTPServer(("127.0.0.1", 0), Provider)
threading.Thread(target=server.serve_forever, daemon=True).start()
keys_url = f"http://127.0.0.1:{server.server_port}/keys"
succeeds("oidc", "add", "corp", "--issuer", issuer, "--audience", "nexus", "--jwks-url", keys_url)
succeeds("user", "set", "dana", "--oidc", "corp:1234")
for malformed in str(now + 600), 1e30, [now]:
    assert command("whoami", NEXUS_TOKEN=token(nbf=malformed)).returncode == 1, malformed
succeeds("whoami", NEXUS_TOKEN=token(nbf=now - 0.5))
assert good.rpartition(".")[2] not in succeeds("log")
