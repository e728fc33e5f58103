"""Makes a bucket, makes or deletes an object or tells the objects' names, in a server that speaks S3.

usage: bucket.py make|lock|list|put|delete ENDPOINT KEY SECRET BUCKET [NAME]
       bucket.py download|upload ENDPOINT KEY SECRET BUCKET NAME FILE
       bucket.py configure ENDPOINT KEY SECRET BUCKET SETTING XML
"""
import base64
import hashlib
import hmac
import sys
import urllib.parse
import urllib.request
import xml.etree.ElementTree
from datetime import datetime, timezone
from pathlib import Path

what, endpoint, key, secret, bucket = sys.argv[1:6]
HOST = urllib.parse.urlsplit(endpoint).netloc
SPACE = "{http://s3.amazonaws.com/doc/2006-03-01/}"


def request(method: str, path: str, query: dict[str, str], body: bytes = b"", lock: bool = False) -> bytes:
    """One request, signed as version 4 has it."""
    now = datetime.now(timezone.utc)
    day, moment = now.strftime("%Y%m%d"), now.strftime("%Y%m%dT%H%M%SZ")
    digest = hashlib.sha256(body).hexdigest()
    asked = "&".join(f"{name}={urllib.parse.quote(value, safe='')}" for name, value in sorted(query.items()))
    names = "host;x-amz-content-sha256;x-amz-date"
    headers = f"host:{HOST}\nx-amz-content-sha256:{digest}\nx-amz-date:{moment}\n"
    path = "/" + urllib.parse.quote(path)
    canonical = f"{method}\n{path}\n{asked}\n{headers}\n{names}\n{digest}"
    scope = f"{day}/us-east-1/s3/aws4_request"
    text = f"AWS4-HMAC-SHA256\n{moment}\n{scope}\n{hashlib.sha256(canonical.encode()).hexdigest()}"
    mark = f"AWS4{secret}".encode()
    for part in [*scope.split("/"), text]:
        mark = hmac.new(mark, part.encode(), hashlib.sha256).digest()
    sent = urllib.request.Request(f"{endpoint}{path}?{asked}", data=body or None, method=method, headers={
        "x-amz-date": moment, "x-amz-content-sha256": digest,
        "Content-MD5": base64.b64encode(hashlib.md5(body).digest()).decode(),
        "Content-Type": "application/octet-stream",
        **({"x-amz-bucket-object-lock-enabled": "true"} if lock else {}),
        "Authorization": f"AWS4-HMAC-SHA256 Credential={key}/{scope}, SignedHeaders={names}, Signature={mark.hex()}"})
    with urllib.request.urlopen(sent, timeout=30) as answer:
        return answer.read()


if what == "make":
    request("PUT", bucket, {})
elif what == "lock":
    # Object Lock is enabled when a bucket is made.
    request("DELETE", bucket, {})
    request("PUT", bucket, {}, lock=True)
elif what in ("put", "delete"):
    request(what.upper(), f"{bucket}/{sys.argv[6]}", {})
elif what == "download":
    Path(sys.argv[7]).write_bytes(request("GET", f"{bucket}/{sys.argv[6]}", {}))
elif what == "upload":
    request("PUT", f"{bucket}/{sys.argv[6]}", {}, Path(sys.argv[7]).read_bytes())
elif what == "configure":
    request("PUT", bucket, {sys.argv[6]: ""}, sys.argv[7].encode())
else:
    after = {}
    while after is not None:
        listed = xml.etree.ElementTree.fromstring(request("GET", bucket, {"list-type": "2", **after}))
        for found in listed.iter(f"{SPACE}Contents"):
            print(found.findtext(f"{SPACE}Key"), found.findtext(f"{SPACE}Size"))
        token = listed.findtext(f"{SPACE}NextContinuationToken")
        after = {"continuation-token": token} if token else None
