// What the scenarios share: a shell, an HTTP client and a browser.
const assert = require("node:assert/strict");
const { execFileSync } = require("node:child_process");
const { once } = require("node:events");
const { text } = require("node:stream/consumers");

/** A file name that would run if it were not escaped. Scripts have it in $TAG. */
const TAG = `<script>alert(1)<script>"><img src=x onerror=alert(2)>é`;

/** Runs a script, in which `nexus` is the program on the volume under test. */
function sh(script) {
  const prelude = 'nexus() { "$PROGRAM" --mount "$MNT" "$@"; }\n';
  const options = { encoding: "utf8", stdio: "pipe", env: { ...process.env, TAG } };
  return execFileSync("bash", ["-euc", prelude + script], options).trim();
}

/** Sends a request such as "GET /" to the dashboard of a link. */
async function request(link, line, secret = "", headers = {}) {
  const [{ protocol, port }, [method, path]] = [new URL(link), line.split(" ")];
  const options = { host: "127.0.0.1", servername: "", port, method, path };
  const sent = require(protocol.slice(0, -1)).request({ ...options, headers: { authorization: `Bearer ${secret}`, ...headers } });
  const [response] = await once(sent.end(), "response");
  return { status: response.statusCode, headers: response.headers, text: await text(response) };
}

/** Uses up a link, and returns a function that sends requests with its token. */
async function logIn(link) {
  const token = await request(link, "POST /login", link.split("=")[1]);
  assert.equal(token.status, 200);
  return (line, headers) => request(link, line, token.text, headers);
}

/** Runs a scenario in a tab. It fails on a script error, an alert, a policy violation or a cookie. */
async function inBrowser(scenario) {
  const browser = await require("playwright-core").chromium.launch({
    executablePath: sh("command -v chromium"),
    env: { ...process.env, HOME: process.cwd() },
    args: [
      "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking", "--disable-component-update",
      "--disable-sync", "--no-proxy-server", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
    ],
  });
  try {
    // The browser does not know the test's authority. `request` verifies the certificate.
    const [page, problems] = [await browser.newPage({ ignoreHTTPSErrors: true }), []];
    page.setDefaultTimeout(60_000);
    page.on("pageerror", (error) => problems.push(error));
    page.on("dialog", (alert) => problems.push(alert.message()) && alert.dismiss());
    page.on("console", (message) => /Content Security Policy/i.test(message.text()) && problems.push(message.text()));
    await scenario({
      page,
      see: (selector, hasText) => page.locator(selector, { hasText }).first().waitFor(),
      texts: (selector) => page.locator(selector).allTextContents(),
      follow: (name) => page.getByRole("link", { name, exact: true }).first().click(),
    }).catch(async (error) => {
      throw new Error(`${error.stack}\n${problems}\nThe page shows: ${JSON.stringify(await page.innerText("body"))}`);
    });
    assert.deepEqual([problems, await page.context().cookies()], [[], []]);
  } finally {
    await browser.close();
  }
}

module.exports = { TAG, assert, inBrowser, logIn, request, sh };
