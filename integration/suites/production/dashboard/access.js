// Levels, views, revocation and reused links, over TLS.
const { assert, inBrowser, logIn, sh } = require("./support.js");

inBrowser(async ({ page, see, texts, follow }) => {
  sh(`nexus user add bob --level operator; nexus user add eve
      for dir in open secret; do
        mkdir "$MNT/$dir"; nexus snapshot create "$MNT/$dir" $dir-snapshot; echo text > "$MNT/$dir/file"
        nexus branch create "$MNT/$dir" $dir-branch --at $dir-branch; echo new > $dir-branch/new
      done
      nexus agent add secret-agent --read "$MNT/secret"
      for user in bob eve; do nexus grant $user viewer "$MNT/open"; (umask 077; nexus token create $user > $user); done`);
  const reader = await logIn(sh('nexus ui --read-only --listen 0 --tls-cert "$CERT" --tls-key "$KEY"'));
  const preview = (await reader("GET /page/branch?name=open-branch")).text;
  assert.ok(preview.includes("Branch open-branch") && !preview.includes("<button"), preview);
  assert.match((await reader("POST /action/discard?name=open-branch")).text, /read-only/);

  const link = sh("nexus --token-file bob ui");
  assert.match(link, /^https:/);
  await page.goto(link);
  await see("#caller", "user:bob");
  for (const [section, shown] of [["Agents", "/open/file"], ["Snapshots", "open-snapshot"]]) {
    await follow(section);
    await see("main", shown);
    assert.doesNotMatch(await page.content(), /secret/);
  }
  await page.goto(link);
  await see(".login", "already been used");

  await page.goto(sh("nexus --token-file eve ui"));
  await see("#feed", "/open/file");
  assert.deepEqual(await texts("nav a"), ["Agents", "Runs", "Snapshots"]);
  await follow("Snapshots");
  await see(".empty", "No snapshots");
  assert.equal(sh("nexus log --op denied"), "", "the dashboard itself has caused denials");

  // Naming a page or action directly gets no further.
  const [bob, eve] = [await logIn(sh("nexus --token-file bob ui")), await logIn(sh("nexus --token-file eve ui"))];
  assert.match((await eve("GET /page/overview")).text, /needs the level operator/);
  assert.match((await bob("GET /page/snapshot?name=secret-snapshot")).text, /there is no snapshot/);
  for (const action of ["discard?name=secret-branch", "discard?name=open-branch", "restore?name=open-snapshot"]) {
    for (const user of [bob, eve]) assert.match((await user(`POST /action/${action}`)).text, /^permission denied/);
  }
  assert.match((await bob("POST /action/merge?name=open-branch")).text, /you may not change "new"/);
  assert.match((await eve("POST /action/merge?name=open-branch")).text, /^permission denied/);
  assert.equal(sh('ls "$MNT/open"'), "file");
  for (const flags of ["--listen 0", "--stop"]) {
    assert.throws(() => sh(`nexus --token-file bob ui ${flags}`), /needs the level admin/);
  }

  sh(`nexus token revoke "$(nexus token ls | awk '/user:eve/ { print $1 }')"`);
  assert.equal((await eve("GET /page/agents")).status, 401);
  await see(".login", "Your login has ended");
});
