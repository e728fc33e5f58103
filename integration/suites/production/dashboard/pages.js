// What the pages show, empty and filled, at the width of a phone.
const { TAG, assert, inBrowser, sh } = require("./support.js");

inBrowser(async ({ page, see, texts, follow }) => {
  const fits = async () => assert.ok(await page.evaluate("document.documentElement.scrollWidth <= innerWidth"));
  await page.setViewportSize({ width: 360, height: 740 });

  // The plots have what happened before the first link.
  sh('mkdir "$MNT"/{app,team}; head -c 4M /dev/zero > "$MNT/big"; echo key > "$MNT/app/.env"');
  const services = sh("nexus service ls");
  await page.goto(sh("nexus ui"));
  await see(".tiles", "4.0 MiB");
  assert.doesNotMatch(page.url(), /login/);
  assert.match(await page.getAttribute("svg", "aria-label"), /^Throughput .* peak of [\d.]+ [KM]iB\/s/);
  assert.match(await page.getAttribute("[aria-label^=Latency] g path", "d"), /^M[\d. ]+L/);
  await fits();
  const background = () => page.evaluate("getComputedStyle(document.body).backgroundColor");
  const light = await background();
  await page.emulateMedia({ colorScheme: "dark" });
  assert.notEqual(await background(), light);

  const advice = { Storage: "store add", Snapshots: "branch create", Jobs: "job submit", Agents: "run --agent" };
  for (const [section, command] of Object.entries(advice)) {
    await follow(section);
    await see(".empty", `nexus-fuse ${command}`);
  }
  assert.equal(sh("nexus service ls"), services, "looking has loaded a service");

  // The feed fills without a reload, and its filters find events that have scrolled out.
  sh(`cd "$MNT/app"; nexus run --agent fixer --write . --hide .env -- sh -c 'touch "$0"; ! cat .env' "$TAG"`);
  await see("#feed tr:has(.bad)", /agent:fixer.*denied.*\/app\/\.env/);
  await see("#feed code", TAG);
  await fits();
  sh('mkdir "$MNT"/dir{1..250}');
  await see("#feed", "/dir250");
  assert.equal((await texts("#feed tbody tr")).length, 100);
  await page.selectOption("[name=op]", "denied");
  await see("#feed", "/app/.env");
  assert.deepEqual(new Set(await texts("#feed .badge")), new Set(["denied"]));
  await page.fill("[name=search]", TAG);
  await see("#feed", "No recent events match");
  assert.equal(await page.evaluate("document.activeElement.value"), TAG);
  await follow("fixer");
  await see("#feed code", TAG);
  assert.deepEqual(new Set(await texts("#feed [data-label=Who]")), new Set(["agent:fixer"]));

  sh(`cd "$MNT/app"
      nexus job submit --retries 1 --backoff 1s -- sh -c 'echo "try $NEXUS_ATTEMPT $0"; [ $NEXUS_ATTEMPT = 2 ]' "$TAG"
      nexus job wait 1`);
  await follow("Jobs");
  await follow("Job 1");
  await see("pre", `try 2 ${TAG}`);
  await follow("Attempt 1");
  await see("pre", `try 1 ${TAG}`);
  await see("tr", /Attempt 1.*failed/);
  await fits();

  sh(`mkdir bucket; nexus store add archive "file://$PWD/bucket"; nexus migrate "$MNT/big" archive; nexus flush "$MNT"
      nexus share "$MNT/team"; echo 123 > "$MNT/dir1/file"; nexus quota set "$MNT/dir1" --size 1M --inodes 1`);
  await follow("Storage");
  await see(".card", /Store archive.*Upload backlog0 B/);
  await see("[data-label=PUT]", /^[1-9]/);
  await see(".card", /Zone team.*has quorum.*leader.*this node/);
  await see("tr", /^\/dir14 B of 1 MiB\s*1 of 1 full$/);
  await fits();

  // A snapshot in a zone is found through its directory.
  sh('nexus snapshot create "$MNT/team" daily; echo new > "$MNT/team/in-team"');
  await follow("Snapshots");
  await page.locator("tr", { hasText: "daily/team" }).getByRole("link").click();
  await see(".file", "in-team");
  await fits();
  await follow("Overview");
  await see(".note code", /^nexus-fuse zone invite team$/);

  await page.click("#logout");
  await see(".login", "You have logged out");
});
