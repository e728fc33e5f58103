// A run's timeline, in a volume and in a tracked directory.
const { TAG, assert, inBrowser, logIn, sh } = require("./support.js");

inBrowser(async ({ page, see, texts, follow }) => {
  const confirm = async (button, tone, result) => {
    await button.click();
    await page.click("#confirm");
    await see(`#result.${tone}`, result);
  };
  const state = `${process.cwd()}/state`;
  for (const dir of [`${process.env.MNT}/app`, `${process.cwd()}/app`]) {
    const there = (script) => sh(`export XDG_STATE_HOME=${state} NEXUS_PRIVATE_IDLE=60; mkdir -p ${dir}; cd ${dir}\n${script}`);
    there('seq 5 > lines; echo old > old; echo text > "$TAG"; "$PROGRAM" run --project . --detach box');
    try {
      there(`step() { "$PROGRAM" checkpoint box --label "$1"; "$PROGRAM" exec box -- sh -ec "$2" sh "$TAG"; }
             step first 'sed -i s/1/one/ lines'
             step "$TAG" 'sed -i s/3/three/ lines; rm old "$1"'
             step third 'sed -i s/one/ONE/ lines'`);
      await page.goto(there('"$PROGRAM" ui'));
      await follow("Runs");
      await follow("Run 1");
      await follow("Step 2");
      await see(".diff .added", "three");
      assert.deepEqual(await texts("#steps q"), ["third", TAG, "first"]);
      assert.deepEqual(await texts("#files [data-label=Programs]"), ["rm", "sed", "rm"]);

      await confirm(page.locator("#files tr", { hasText: TAG }).getByRole("button"), "good", "Restored 1 path from step 2");
      assert.equal(there('test ! -e old; cat "$TAG"'), "text");
      const undoStep = page.locator("main").getByRole("button", { name: "Undo step" });
      await confirm(undoStep, "good", "Restored 2 paths from step 2");
      await see("#steps .badge", "undone");
      await follow("Step 1");
      await see("h2", "Step 1");
      await confirm(undoStep, "bad", "Later changes are in the way");
      assert.equal(there("cat lines old | xargs"), "ONE 2 3 4 5 old");
      await confirm(page.locator("main").getByRole("button", { name: "Rewind" }), "good", "from step 1 and later");
      assert.equal(there("cat lines old | xargs"), "1 2 3 4 5 old");
      await confirm(page.locator("main").getByRole("button", { name: "Redo" }), "good", "from before the last undo");
      assert.equal(there("cat lines old | xargs"), "ONE 2 3 4 5 old");

      const reader = await logIn(there('"$PROGRAM" ui --read-only'));
      const preview = (await reader("GET /page/run?run=1&step=3")).text;
      assert.ok(preview.includes("+ONE") && !preview.includes("<button"), preview);
      assert.match((await reader("POST /action/revert?run=1&step=3")).text, /read-only/);
    } finally {
      there(`"$PROGRAM" stop box
             pid=$("$PROGRAM" status --json ${state}/nexus/.private/volume | grep -oP '"pid": *\\K\\d+') || exit 0
             kill "$pid"; while [ -e "/proc/$pid/exe" ]; do sleep 0.02; done`);
    }
  }
});
