// The buttons, and the diffs that they are next to.
const { spawn } = require("node:child_process");
const { once } = require("node:events");
const { TAG, assert, inBrowser, sh } = require("./support.js");

const DIRTY_MAPPING = `
import mmap, os, sys
pages = mmap.mmap(os.open(os.environ["MNT"] + "/app/notes", os.O_RDWR), 0)
pages[:3] = b"MAP"
print(flush=True)
sys.stdin.read()`;

inBrowser(async ({ page, see, texts, follow }) => {
  const notes = () => sh('xargs < "$MNT/app/notes"');
  const confirm = async (name, result) => {
    await page.locator("main").getByRole("button", { name, exact: true }).click();
    await page.click("#confirm");
    await see("#result", result);
  };
  sh(`mkdir "$MNT/app"; printf 'one\ntwo\n' > "$MNT/app/notes"
      nexus snapshot create "$MNT/app" start
      for name in fix rival; do nexus branch create "$MNT/app" $name --at $name; printf "one\n$name\n" > $name/notes; done
      echo '</td><script>alert(3)</script>' > "fix/$TAG"`);
  await page.goto(sh("nexus ui"));
  await follow("Snapshots");
  await follow("fix");
  await see("h1", "Branch fix");
  assert.deepEqual(await texts(".file summary code"), [TAG, "notes"]);
  assert.deepEqual(await texts(".added td"), ["", "1", "+</td><script>alert(3)</script>", "", "2", "+fix"]);
  assert.deepEqual(await texts(".deleted td"), ["2", "", "-two"]);
  assert.deepEqual(await texts("main script, main img"), []);

  // By keyboard, the default answer to Discard is to cancel.
  for (const key of ["Tab", "Tab", "Enter"]) await page.keyboard.press(key);
  await see("dialog", "Discard the branch fix?");
  await page.keyboard.press("Enter");
  await confirm("Merge", "Merged 2 changes from fix");
  assert.equal(notes(), "one fix");
  sh('test -f "$MNT/app/$TAG"');

  await follow("rival");
  await see(".card", /Conflicts.*notes/);
  await confirm("Merge, prefer the branch", "Merged 1 change from rival");
  assert.equal(notes(), "one rival");

  await follow("fix");
  await confirm("Discard", "Discarded the branch fix");
  assert.deepEqual(sh("nexus branch ls").match(/^(fix|rival)/gm), ["rival"]);
  await follow("rival");
  await see("h1", "Branch rival");
  sh("nexus branch rm rival");
  await confirm("Discard", "there is no branch named rival");

  // A page that is dirty during a restore belongs to the previous state.
  await follow("Snapshots");
  await follow("start");
  const mapper = spawn("python3", ["-c", DIRTY_MAPPING]);
  await once(mapper.stdout, "data");
  await confirm("Restore", "Restored start");
  mapper.stdin.end();
  await once(mapper, "exit");
  assert.deepEqual([notes(), sh('ls "$MNT/app"')], ["one two", "notes"]);
  await page.click("#result a");
  await confirm("Restore", "Restored before-restore");
  assert.equal(notes(), "MAP rival");

  sh('cd "$MNT/app"; nexus run --agent fixer --write . -- rm notes; echo mine > later');
  await follow("Agents");
  await follow("Review and undo");
  await see(".card", /To restore.*\/app\/notes/);
  await confirm("Undo", "Restored 1 path from 1 run");
  assert.deepEqual([notes(), sh('cat "$MNT/app/later"')], ["MAP rival", "mine"]);
});
