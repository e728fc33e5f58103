//! Pre-merge hooks: what they see, whose rights they have, and what goes on while they run.

use std::thread;

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::tool::{Tool, wait_until};

use crate::services::TIMEOUT;
use crate::services::fixture::{Volume, refuses};

pub fn cases(_: &Lab) -> Vec<Case> {
    vec![
        Case::new("pre-merge hooks test the merged result, and a veto changes nothing", vetoes),
        Case::new("a pre-merge command has the rights of both the branch's agent and its adder", rights),
        Case::new("guarded merges queue up, block nothing else, and leave nothing after a crash", queue),
        Case::new("a pre-merge hook runs cargo test", cargo)
            .requires(|_| Tool::new("cargo").arg("--version").ok().map(drop))
            .long(),
    ]
}

/// Runs `line` followed by a shell command.
pub fn with_script(volume: &Volume, line: &str, script: &str) -> Check<String> {
    volume.command(line.split(' ').chain(["--", "sh", "-c", script])).ok()
}

/// Lets the agent `fixer` run a script in a new branch of `app`.
fn work(volume: &Volume, branch: &str, script: &str) -> Check {
    let line = format!("run --agent fixer --write app --read gate --hide .env --branch {branch}");
    with_script(volume, &line, &format!("cd {}/app && {script}", volume.root.0.display())).map(drop)
}

fn start(lab: &Lab) -> Check<Volume> {
    let volume = Volume::new(lab)?;
    volume.root.create(&["app/src/main", "app/docs/index", "app/.env", "gate/shut", "secret/key"])?;
    Ok(volume)
}

fn has_temporary_branch(volume: &Volume) -> Check<bool> {
    Ok(volume.ok("branch ls")?.contains("nexus-task-"))
}

fn vetoes(lab: &Lab) -> Check {
    let volume = start(lab)?;
    volume.all(&["branch create app plain", "merge plain"])?;
    ensure!(!volume.mount.data().join("services").exists(), "a merge has opened the record store");

    let check = "cat > event; cat ours main; ! grep -r --exclude=event BAD .";
    with_script(&volume, "hook add tests --on pre-merge --path app/src", check)?;
    with_script(&volume, "hook add second --on pre-merge --path app/src --priority=-1", "! test -e event")?;
    let rule = r#"changes.exists(c, c.endsWith("/frozen"))"#;
    volume.command("hook add keep --on pre-merge --path app --priority 5 --deny-if".split(' ')).arg(rule).ok()?;
    with_script(&volume, "hook add others --on pre-merge --path app --principal agent:other", "false")?;
    work(&volume, "bad", "echo BAD > src/main")?;
    work(&volume, "good", "echo good > src/main")?;
    work(&volume, "docs", "echo BAD > docs/index")?;
    work(&volume, "frozen", "touch docs/frozen; echo BAD > src/new")?;
    work(&volume, "moves", "echo BAD > docs/moved")?;
    volume.root.write("app/src/ours", "from the target\n")?;

    volume.ok("merge bad --dry-run")?;
    for part in [r#"hook "tests" refused it"#, "from the target", "./main:BAD"] {
        volume.refuses("merge bad", part)?;
    }
    volume.prints("log --op denied", &["merge branch bad for agent:fixer: hook tests", "main:BAD"])?;
    volume.refuses("merge frozen", r#"hook "keep""#)?;
    volume.root.shows(&["app/src/main", "app/docs/index"])?;
    volume.all(&["merge docs", "merge good"])?;
    volume.root.has("app/src/main", "good\n")?;
    volume.root.lists("app/src", &["main", "ours"])?;
    volume.refuses("merge bad", "both changed")?;

    // The branch's change follows the target's rename into the guarded directory.
    volume.root.sh("echo fine > app/docs/index; mv app/docs app/src/docs")?;
    volume.refuses("merge moves", "docs/moved:BAD")?;

    // A vetoed merge with --again keeps the record of earlier merges.
    volume.root.sh("echo BAD > app/src/ours; printf app/src/main > app/src/main")?;
    volume.refuses("merge good --again", "ours:BAD")?;
    ensure!(volume.ok("diff good")?.is_empty(), "the merge base is gone");

    with_script(&volume, "run --agent mover --write . --branch away", "mv app elsewhere")?;
    volume.refuses("merge away", r#"hook "tests""#)?;
    with_script(&volume, "run --agent other --write app --branch foreign", "touch app/new || touch new")?;
    volume.refuses("merge foreign", r#"hook "others""#)?;

    let submit = volume.command("job submit --wait --agent clerk --write app/src -- touch".split(' '));
    refuses(submit.arg(volume.root.path("app/src/job")), "")?;
    volume.prints("job show 1", &["tests", "ours:BAD"])?;
    volume.root.hides(&["app/src/job"])?;
    ensure!(!has_temporary_branch(&volume)?, "a temporary branch is left");
    volume.finish()
}

fn rights(lab: &Lab) -> Check {
    let volume = start(lab)?;
    let probe =
        r#"for f in .env src/main ../gate/shut ../secret/key; do test -r $f && printf '%s,' $f; done; echo end; false"#;
    let sees = |merge: Tool, files: &str| refuses(merge, &format!("refused it: {files}end"));
    let merge = |branch| volume.command(["merge", branch]);
    with_script(&volume, "hook add probe --on pre-merge --path app", probe)?;
    work(&volume, "first", "touch new")?;
    with_script(&volume, "run --agent fixer --write secret --branch later", "true")?;
    sees(merge("first"), "src/main,../gate/shut,")?;

    // A branch without an agent, under the name of one that had one.
    work(&volume, "reused", "true")?;
    volume.ok("branch rm reused")?;
    let point = volume.outside("reused");
    volume.command(["branch", "create", "app", "reused", "--at"]).arg(&point).ok()?;
    std::fs::write(point.join("new"), "")?;
    sees(merge("reused"), ".env,src/main,")?;
    volume.all(&["user add bob --level operator", "grant bob owner app"])?;
    let token = volume.token("bob")?;
    sees(volume.with_token(&token, "merge reused"), ".env,src/main,")?;
    volume.prints("log --op denied", &["user:bob"])?;

    volume.ok("hook rm probe")?;
    volume.with_token(&token, "hook add probe --on pre-merge --path app -- sh -c").arg(probe).ok()?;
    sees(merge("first"), "src/main,")?;
    volume.refuses("hook add wide --on pre-merge --path app --read secret -- true", "the branch's agent")?;

    volume.all(&["agent rm fixer", "agent add fixer --write ."])?;
    volume.refuses("merge first", "agent:fixer has been removed")?;
    volume.sql("alter table counters rename to away")?;
    wait_until("merges are denied", TIMEOUT, || Ok(merge("later").run()?.err.contains("the record store failed")))?;
    volume.sql("alter table away rename to counters")?;
    volume.await_success("merge later")?;
    volume.ok("branch rm reused")?;
    volume.finish()
}

fn queue(lab: &Lab) -> Check {
    let mut volume = start(lab)?;
    let slow = "mkdir running; until test -e ../../gate/open; do sleep 0.05; done; ! { test -e one && test -e two; }";
    with_script(&volume, "hook add slow --on pre-merge --path app/src", slow)?;
    for (branch, file) in [("one", "src/one"), ("two", "src/two"), ("docs", "docs/new"), ("lost", "src/lost")] {
        work(&volume, branch, &format!("touch {file}"))?;
    }
    let point = volume.outside("one");
    volume.command(["branch", "mount", "one"]).arg(&point).ok()?;
    let await_commands = |volume: &Volume, count| {
        let started = || Ok(volume.ok("log --op mkdir")?.matches("hook:slow").count() == count);
        wait_until("the command starts", TIMEOUT, started)
    };
    let background = |branch| {
        let merge = volume.command(["merge", branch]);
        thread::spawn(move || merge.run())
    };
    let ended = |merge: thread::JoinHandle<_>| merge.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    let first = background("one");
    await_commands(&volume, 1)?;
    let second = background("two");
    std::fs::write(point.join("src/untested"), "")?;
    volume.all(&["snapshot create app meanwhile", "branch create app further", "merge docs", "gc"])?;
    volume.refuses("branch rm one", "waits for its hooks")?;
    volume.refuses("merge one", "waits for its hooks")?;
    volume.root.create(&["app/src/direct", "gate/open"])?;
    ended(first)?.check()?;
    let second = ended(second)?;
    ensure!(second.err.contains(r#"hook "slow""#), "the second merge was not tested with the first: {second:?}");
    volume.root.lists("app/src", &["direct", "main", "one"])?;
    volume.ok("branch rm one")?;

    volume.root.sh("rm gate/open")?;
    let interrupted = background("lost");
    await_commands(&volume, 3)?;
    volume.kill()?;
    ensure!(ended(interrupted)?.code != 0, "the interrupted merge has succeeded");
    volume.mount.start()?;
    wait_until("the temporary branch is removed", TIMEOUT, || Ok(!has_temporary_branch(&volume)?))?;
    volume.root.hides(&["app/src/lost"])?;
    volume.root.create(&["gate/open"])?;
    volume.ok("merge lost")?;
    volume.root.lists("app/src", &["direct", "lost", "main", "one"])?;
    volume.finish()
}

fn cargo(lab: &Lab) -> Check {
    let volume = start(lab)?;
    let library = |sum| format!("#[test] fn adds() {{ assert_eq!(1 + 1, {sum}); }}");
    volume.root.write("app/Cargo.toml", "[package]\nname = \"app\"\nversion = \"0.1.0\"\nedition = \"2021\"\n")?;
    volume.root.write("app/src/lib.rs", "")?;
    volume.ok("hook add tests --on pre-merge --path app -- cargo test")?;
    work(&volume, "wrong", &format!("echo '{}' > src/lib.rs", library(3)))?;
    work(&volume, "right", &format!("echo '{}' > src/lib.rs", library(2)))?;
    refuses(volume.command(["merge", "wrong"]).timeout_s(600), "test adds ... FAILED")?;
    volume.command(["merge", "right"]).timeout_s(600).ok()?;
    volume.root.has("app/src/lib.rs", &(library(2) + "\n"))?;
    volume.root.hides(&["app/target", "app/Cargo.lock"])?;
    volume.finish()
}
