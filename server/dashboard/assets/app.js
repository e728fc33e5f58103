// Logs in, fetches the pages that the daemon renders, keeps them current, and confirms actions.

// Unlike a cookie, session storage is not shared with other ports of the host.
const TOKEN = "token";
const RETRY_MS = 5000;
const TYPING_MS = 200;

const main = find("main");
const dialog = /** @type {HTMLDialogElement} */ (find("dialog"));
let paused = false;
let timer = 0;
/** Identifies the latest load, so that a slow answer cannot replace a newer one. */
let latest = 0;

/** @param {string} selector @param {ParentNode} root */
function find(selector, root = document) {
  return /** @type {HTMLElement} */ (root.querySelector(selector));
}

/**
 * Sends a request. The status is 0 if there was no answer.
 * @param {"GET" | "POST"} method @param {string} path @param {string | null} secret
 */
async function send(method, path, secret = sessionStorage.getItem(TOKEN)) {
  try {
    const response = await fetch(path, { method, headers: { Authorization: `Bearer ${secret}` } });
    return { status: response.status, text: await response.text() };
  } catch {
    return { status: 0, text: "The daemon does not answer. If it was restarted, get a new link with nexus-fuse ui." };
  }
}

/** Parses the daemon's HTML, and puts its times in the local time zone. @param {string} html */
function parse(html) {
  const { body } = new DOMParser().parseFromString(html, "text/html");
  for (const time of body.querySelectorAll("time")) {
    const date = new Date(time.dateTime);
    const isToday = date.toDateString() === new Date().toDateString();
    time.textContent = date.toLocaleString([], { dateStyle: isToday ? undefined : "medium", timeStyle: "medium" });
    time.title = time.dateTime;
  }
  return body;
}

/** Replaces the children that differ, and keeps the keyboard focus. @param {Element} target @param {Element} source */
function update(target, source) {
  const [old, fresh, focused] = [[...target.children], [...source.children], document.activeElement];
  fresh.forEach((child, index) => {
    const current = old[index];
    if (!current) target.append(child);
    else if (!current.isEqualNode(child) && !(current.matches("form") && current.contains(focused))) {
      current.replaceWith(child);
    }
  });
  old.slice(fresh.length).forEach((child) => child.remove());
  if (focused && !focused.isConnected) {
    const candidates = [...target.querySelectorAll("a"), ...target.querySelectorAll("h1")];
    candidates.find((candidate) => candidate.isEqualNode(focused))?.focus({ preventScroll: true });
  }
}

/** @param {string} reason */
function showLogin(reason) {
  latest++;
  clearTimeout(timer);
  sessionStorage.removeItem(TOKEN);
  for (const selector of ["nav", "#caller", "#problem", "#result"]) find(selector).replaceChildren();
  main.replaceChildren(/** @type {HTMLTemplateElement} */ (find("template")).content.cloneNode(true));
  main.inert = false;
  find("#reason").textContent = reason;
  document.title = "Log in · Nexus";
}

/** Shows the page of the current address. @param {boolean} isNew Whether it replaces another page. */
async function load(isNew) {
  clearTimeout(timer);
  const id = ++latest;
  if (isNew) main.inert = true;
  const { status, text } = await send("GET", `/page/${location.hash.match(/^#\/(\w+(\?.*)?)$/)?.[1] ?? "home"}`);
  if (id !== latest) return;
  if (status === 401) return showLogin(text);
  find("#problem").textContent = status === 200 ? "" : text;
  if (status !== 200) {
    if (status === 0 || status >= 500) schedule(RETRY_MS, isNew);
    return;
  }
  const page = parse(text);
  const seconds = Number(find("main", page).dataset.refresh);
  if (isNew) main.replaceChildren();
  for (const selector of ["nav", "#caller", "main"]) update(find(selector), find(selector, page));
  main.inert = false;
  document.title = `${find("h1").textContent} · Nexus`;
  find("#pause").hidden = !seconds;
  if (isNew) {
    find("h1").focus();
    scrollTo(0, 0);
  }
  if (seconds) schedule(seconds * 1000, false);
}

/** Loads again later, but not while that is useless or in the way. @param {number} ms @param {boolean} isNew */
function schedule(ms, isNew) {
  timer = setTimeout(() => {
    if (paused || document.hidden || getSelection()?.isCollapsed === false) schedule(ms, isNew);
    else load(isNew);
  }, ms);
}

async function navigate() {
  dialog.close();
  find("#result").replaceChildren();
  const code = location.hash.match(/^#login=(.*)/)?.[1];
  if (code !== undefined) {
    latest++;
    clearTimeout(timer);
    history.replaceState(null, "", "/");
    const { status, text } = await send("POST", "/login", code);
    if (status !== 200) return showLogin(text);
    sessionStorage.setItem(TOKEN, text);
  }
  if (sessionStorage.getItem(TOKEN)) await load(true);
  else showLogin("This tab is not logged in.");
}

/** @param {string} tone @param {(Node | string)[]} content */
function report(tone, ...content) {
  find("#result").className = `note ${tone}`;
  find("#result").replaceChildren(...content);
}

/**
 * Asks for confirmation, performs a button's action, and returns to the section's list unless the page stays.
 * @param {HTMLElement} button
 */
async function act(button) {
  find("#question").textContent = button.dataset.confirm ?? "";
  Object.assign(find("#confirm"), { textContent: button.textContent, className: button.className });
  dialog.returnValue = "";
  dialog.showModal();
  await new Promise((resolve) => dialog.addEventListener("close", resolve, { once: true }));
  if (dialog.returnValue !== "confirm" || main.inert) return;
  const id = latest;
  main.inert = true;
  report("plain", "Working…");
  const { status, text } = await send("POST", `/action/${button.dataset.action}`);
  if (id === latest) {
    const leaves = status === 200 && !main.querySelector("[data-stays]");
    if (leaves) history.pushState(null, "", find("nav [aria-current]").getAttribute("href"));
    await load(true);
  }
  if (status === 200) report("good", ...parse(text).childNodes);
  else report("bad", status ? text : "There was no answer. The action may still complete: check before you repeat it.");
}

main.addEventListener("click", ({ target }) => {
  if (target instanceof HTMLElement && target.dataset.action) act(target);
});
main.addEventListener("submit", (event) => event.preventDefault());
main.addEventListener("input", () => {
  const form = /** @type {HTMLFormElement} */ (find("form", main));
  const fields = [...new FormData(form)].filter(([, value]) => value).map(([name, value]) => [name, String(value)]);
  history.replaceState(null, "", `#/${form.dataset.page}?${new URLSearchParams(fields)}`);
  latest++;
  clearTimeout(timer);
  timer = setTimeout(() => load(false), TYPING_MS);
});
find("#pause").addEventListener("click", () => {
  paused = !paused;
  Object.assign(find("#pause"), { textContent: paused ? "Resume" : "Pause", className: paused ? "primary" : "" });
});
find("#logout").addEventListener("click", async () => {
  await send("POST", "/logout");
  showLogin("You have logged out.");
});
addEventListener("hashchange", navigate);
navigate();
