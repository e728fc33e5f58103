// Tokens, hosts, origins, the limits of requests and pages, and the flags of `ui`.
const { once } = require("node:events");
const net = require("node:net");
const { assert, logIn, request, sh } = require("./support.js");

/** Sends bytes, and returns what arrives until the dashboard closes the connection. */
function raw(link, bytes) {
  let received = "";
  const socket = net.connect(new URL(link).port, "127.0.0.1");
  // Closing with unread input resets the connection.
  socket.on("data", (data) => (received += data)).on("error", (error) => assert.match(error.code, /ECONNRESET|EPIPE/));
  socket.write(bytes);
  return new Promise((resolve) => socket.on("close", () => resolve(received)));
}

async function main() {
  const link = JSON.parse(sh("nexus ui --json")).url;
  const [{ port }, code] = [new URL(link), link.split("=")[1]];
  for (const secret of ["", code]) assert.equal((await request(link, "GET /page/home", secret)).status, 401);
  const owner = await logIn(link);
  assert.equal((await request(link, "POST /login", code)).status, 401);
  for (const [status, line, headers] of [
    [200, "GET /page/home"],
    [421, "GET /", { host: `other.test:${port}` }],
    [421, "GET /page/home", { host: `localhost.other.test:${port}` }],
    [401, "GET /page/home", { host: `localhost:${port}` }],
    [403, "POST /logout", { origin: "http://other.test" }],
    [401, "POST /login"],
    [405, "GET /action/discard?name=x"],
    [400, "GET /page/job?job=x"],
    [404, "GET /other"],
  ]) {
    const answer = await owner(line, headers);
    assert.equal(answer.status, status, `${line} ${JSON.stringify(headers)}`);
    assert.match(answer.headers["content-security-policy"], /^default-src 'none'; script-src 'self';/);
  }

  assert.match(await raw(link, "\x16 no request\r\n\r\n"), /^HTTP\S+ 400/);
  assert.match(await raw(link, "GET / HTTP/1.1\r\nX: ".padEnd(8192, "x")), /^HTTP\S+ 431/);
  assert.match(await raw(link, "POST /login HTTP/1.1\r\nContent-Length: 1000000000\r\n\r\n"), /^HTTP\S+ 413/);
  const slow = Array.from({ length: 80 }, () => raw(link, "GET / HT"));
  assert.equal((await owner("GET /page/home")).status, 200);
  sh('nexus snapshot create "$MNT" start; seq 100000 > "$MNT/long"');
  assert.deepEqual(new Set(await Promise.all(slow)), new Set([""]));
  const diff = (await owner("GET /page/snapshot?name=start")).text;
  assert.ok(diff.includes("Only the start of this diff") && diff.length < 1 << 20);

  // A refused address leaves the current one in place.
  const taken = net.createServer().listen(0, "127.0.0.1").unref();
  await once(taken, "listening");
  const tls = '--tls-cert "$CERT" --tls-key "$KEY"';
  for (const [flags, error] of [
    [taken.address().port, /already in use/],
    ["0.0.0.0:0", /needs TLS/],
    [`0.0.0.0:0 ${tls}`, /name with --host/],
    [`0 --host a/b ${tls}`, /invalid host/],
    ['0 --tls-cert "$KEY" --tls-key "$KEY"', /no certificate/],
    ['0 --tls-cert "$CERT" --tls-key missing', /cannot read the PEM file/],
    ['0 --tls-cert "$NODE_EXTRA_CA_CERTS" --tls-key "$KEY"', /cannot use --tls-cert/],
  ]) {
    assert.throws(() => sh(`nexus ui --listen ${flags}`), error);
  }
  assert.equal((await owner("POST /logout")).status, 200);
  assert.equal((await owner("GET /page/home")).status, 401);

  const secure = sh(`nexus ui --listen 0 --host Files.test ${tls}`);
  assert.match(secure, /^https:\/\/files\.test:/);
  assert.equal((await request(secure, "GET /", "", { host: new URL(secure).host })).status, 200);
  assert.doesNotMatch(await raw(secure, "GET / HTTP/1.1\r\nHost: localhost\r\n\r\n"), /HTTP/);
  assert.equal(await raw(secure, "\x16"), "");

  sh("nexus ui --stop");
  const fresh = sh("nexus ui");
  assert.match(fresh, /^http:\/\/127\.0\.0\.1:/);
  assert.equal((await request(fresh, "POST /login", secure.split("=")[1])).status, 401);
}

main();
