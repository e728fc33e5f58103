//! The life of jobs on one daemon: results, failures, the queue's order, rights and limits.

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, During, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::s3::Server;
use nexus_harness::scratch::Scratch;
use nexus_harness::tool::{Tool, wait_until};
use serde_json::Value;

use crate::services::TIMEOUT;
use crate::services::dir::Dir;
use crate::services::fixture::{Volume, refuses};

pub fn cases(_: &Lab) -> Vec<Case> {
    vec![
        Case::new("a job's changes land together, once, and only if it succeeds", results),
        Case::new("a job can be cancelled, time out, conflict and be retried", endings),
        Case::new("a job conflicts if its files have moved, or have become a zone", displaced).heavy(),
        Case::new("a job reads the zones and buckets below its directory", mounted_below).heavy(),
        Case::new("the queue follows priorities, keys and its limits", queue),
        Case::new("a job has no more rights than its agent and its owner", rights),
    ]
}

/// `job submit` with these flags and a shell script.
fn submit(volume: &Volume, flags: &str, script: &str) -> Tool {
    volume.command(["job", "submit"]).args(flags.split(' ')).args(["--", "sh", "-c", script])
}

/// Waits for a job, and checks its state and the outcomes of its attempts.
fn ends_as(volume: &Volume, id: u64, state: &str, outcomes: &[&str]) -> Check {
    let ended = volume.command(["job", "wait", &id.to_string(), "--json"]).run()?;
    let job: Value = nexus_harness::status::parse(&ended.out).during(&ended.err)?;
    let attempts = job.get("attempts").and_then(Value::as_array).into_iter().flatten();
    let found: Vec<_> = attempts.filter_map(|attempt| attempt.get("outcome")?.as_str()).collect();
    ensure!(
        job.get("state").is_some_and(|found| found == state) && found == outcomes,
        "expected {state} after {outcomes:?}: {job}"
    );
    ensure!((ended.code == 0) == (state == "succeeded"), "job wait exited with {}", ended.code);
    Ok(())
}

fn await_output(volume: &Volume, id: u64, text: &str) -> Check {
    wait_until(&format!("job {id} prints {text}"), TIMEOUT, || Ok(volume.ok(&format!("job logs {id}"))?.contains(text)))
}

fn results(lab: &Lab) -> Check {
    let volume = Volume::new(lab)?;
    volume.root.create(&["app/old", "app/.gitignore"])?;
    volume.root.sh("echo built > app/.gitignore; printf '#!/bin/sh\\ncd app; echo pinned >> count; rm -f old; touch built; echo 1 >&2; echo 2; echo 3 >&2' > job.sh")?;
    volume.all(&["job config --concurrency 0", "job submit --agent fixer --write app -- ./job.sh"])?;
    volume.root.write("job.sh", "#!/bin/sh\necho edited >> app/count")?;
    volume.ok("job config --concurrency 4")?;
    ends_as(&volume, 1, "succeeded", &["merged"])?;
    volume.root.lists("app", &[".gitignore", "built", "count"])?;
    volume.prints("job logs 1", &["1\n2\n3\n"])?;
    volume.prints("job show 1", &["agent:fixer", "attempt 1: merged (3 changes)"])?;

    // As if the daemon had died between the merge and its record.
    volume.sql("UPDATE jobs SET state = 'running', record = replace(record, '\"state\":\"succeeded\"', '\"state\":\"running\"')")?;
    ends_as(&volume, 1, "succeeded", &["merged"])?;
    // As if the database had been restored from a backup.
    volume.sql(
        "UPDATE jobs SET state = 'dead', record = replace(record, '\"state\":\"succeeded\"', '\"state\":\"dead\"')",
    )?;
    volume.ok("job retry 1")?;
    ends_as(&volume, 1, "succeeded", &["merged", "merged"])?;
    volume.root.has("app/count", "pinned\n")?;
    volume.refuses("job retry 1", "job rerun")?;
    volume.ok("job rerun 1 --wait")?;
    volume.root.has("app/count", "pinned\npinned\n")?;

    let second_time = "echo $NEXUS_ATTEMPT >> tries; echo try $NEXUS_ATTEMPT >&2; test $NEXUS_ATTEMPT = 2";
    submit(&volume, "--write app --retries 1 --backoff 1s", &format!("cd app; {second_time}")).ok()?;
    submit(&volume, "--read app", "cat app/count; head -c 3000000 /dev/zero; echo end; ! touch app/new").ok()?;
    ends_as(&volume, 3, "succeeded", &["failed", "merged"])?;
    volume.root.has("app/tries", "2\n")?;
    volume.prints("job logs 3 --attempt 1", &["try 1"])?;
    ends_as(&volume, 4, "succeeded", &["finished"])?;
    let output = volume.ok("job logs 4")?;
    ensure!(output.len() == 1 << 20 && output.contains("end\n"), "{} bytes of output are kept", output.len());
    volume.prints("metrics .", &["nexus_job_failures_total", "nexus_jobs_queued"])?;
    ensure!(!volume.ok("branch ls")?.contains("nexus-task"), "a job has left its branch");

    let settings = volume.json("job config --retention 1h")?;
    ensure!(settings.get("retention_sec").and_then(Value::as_u64) == Some(3600), "the settings are {settings}");
    volume.finish()
}

fn endings(lab: &Lab) -> Check {
    let volume = Volume::new(lab)?;
    volume.root.create(&["app/shared", "signals/first"])?;
    volume.ok("job config --slots 4")?;
    let flags = "--write app --read signals";
    let until_told = "echo ready; until test -e signals/go; do sleep 0.05; done";
    submit(&volume, flags, &format!("touch app/cancelled; {until_told}")).ok()?;
    submit(&volume, &format!("{flags} --timeout 1s"), "touch app/late; sleep 600").ok()?;
    submit(&volume, flags, &format!("echo job > app/shared; touch app/with-it; {until_told}")).ok()?;
    volume.ok("job submit --write app -- no-such-program")?;
    await_output(&volume, 1, "ready")?;
    ensure!(volume.command("job wait 1 --timeout 1s".split(' ')).run()?.code == 124, "job wait has not timed out");
    volume.ok("job cancel 1")?;
    ends_as(&volume, 1, "cancelled", &["cancelled"])?;
    ends_as(&volume, 2, "dead", &["timed_out"])?;
    ends_as(&volume, 4, "dead", &["failed"])?;
    await_output(&volume, 3, "ready")?;
    volume.root.write("app/shared", "owner")?;
    volume.root.create(&["signals/go"])?;
    ends_as(&volume, 3, "dead", &["conflict"])?;
    volume.root.lists("app", &["shared"])?;
    volume.root.has("app/shared", "owner")?;
    volume.refuses("job cancel 3", "its state is dead")?;

    volume.all(&["job retry 1", "job retry 3"])?;
    ends_as(&volume, 1, "succeeded", &["cancelled", "merged"])?;
    ends_as(&volume, 3, "succeeded", &["conflict", "merged"])?;
    volume.root.lists("app", &["cancelled", "shared", "with-it"])?;
    volume.finish()
}

fn displaced(lab: &Lab) -> Check {
    let address = nexus_harness::ports::address()?;
    let volume = Volume::with(lab, |mount| mount.with_arguments(&["--listen", &address]))?;
    volume.root.create(&["app/draft", "app/approved/first", "app/data/first", "app/dir/first", "signals/first"])?;
    volume.ok("job config --slots 4")?;
    let changes = ["echo edit > app/draft", "touch app/dir/new", "touch app/data/new", "touch app/new"];
    for (id, change) in (1..).zip(changes) {
        let script = format!("{change}; echo ready; until test -e signals/go; do sleep 0.05; done");
        submit(&volume, "--write app --read signals --read-only approved", &script).ok()?;
        await_output(&volume, id, "ready")?;
    }
    volume.root.sh("mv app/draft app/dir app/approved")?;
    volume.ok("share app/data")?;
    volume.root.create(&["signals/go"])?;
    (1..=3).try_for_each(|id| ends_as(&volume, id, "dead", &["conflict"]))?;
    ends_as(&volume, 4, "succeeded", &["merged"])?;
    volume.root.has("app/approved/draft", "app/draft")?;
    volume.root.lists("app/approved/dir", &["first"])?;
    volume.finish()
}

fn mounted_below(lab: &Lab) -> Check {
    let (address, outside) = (nexus_harness::ports::address()?, Scratch::new(&lab.scratch, "bucket")?);
    let server = Server::start(lab, &outside)?;
    Dir(server.dir().join("bucket/shared")).create(&["dir/object"])?;
    let volume = Volume::with(lab, |mount| server.credentials(mount).with_arguments(&["--listen", &address]))?;
    volume.root.create(&["app/deep/zone/dir/file", "app/deep/zone/secret.key"])?;
    volume.root.sh("mkdir app/bucket")?;
    volume.ok("share app/deep/zone")?;
    volume.ok(&format!("attach --endpoint {} {} app/bucket", server.endpoint(), server.url("shared")))?;
    let script = "cd app; find bucket deep -type f | sort >names; (cd deep/zone/dir; cat file ../../../bucket/dir/object) >text; \
                  ! touch deep/zone/new && ! touch bucket/new && ! rm deep/zone/dir/file && ! mv deep/zone moved";
    submit(&volume, "--write app --hide *.key", script).ok()?;
    ends_as(&volume, 1, "succeeded", &["merged"])?;
    volume.root.has("app/names", "bucket/dir/object\ndeep/zone/dir/file\n")?;
    volume.root.has("app/text", "app/deep/zone/dir/filedir/object")?;
    volume.finish()
}

fn queue(lab: &Lab) -> Check {
    let mut volume = Volume::new(lab)?;
    volume.root.create(&["app/file"])?;
    volume.ok("job config --concurrency 0 --slots 4 --max-queued 4")?;
    let add = |flags: &str, word: &str| {
        submit(&volume, &format!("--write app {flags}"), &format!("echo {word} >> app/order"))
    };
    for (flags, word) in
        [("--priority low", "low"), ("--key a", "first"), ("--key b", "second"), ("--priority highest", "top")]
    {
        add(flags, word).ok()?;
    }
    ensure!(add("--key a", "again").ok()?.contains("job 2 already"), "a key has added a second job");
    refuses(add("--key c", "full"), "the queue is full")?;
    refuses(add("--retries 1000", "many"), "at most 100 retries")?;
    refuses(add("--priority soon", "bad"), "expected one of lowest")?;
    volume.refuses("job submit --write missing -- true", "no such file")?;
    volume.refuses("job show 9", "there is no job 9")?;
    volume.restart()?;
    volume.ok("job config --concurrency 1")?;
    ends_as(&volume, 1, "succeeded", &["merged"])?;
    volume.root.has("app/order", "top\nfirst\nsecond\nlow\n")?;
    volume.finish()
}

fn rights(lab: &Lab) -> Check {
    let volume = Volume::new(lab)?;
    volume.root.create(&["app/.env", "app/code", "secret/key", "signals/first"])?;
    volume.all(&[
        "user add bob --level operator",
        "user add eve --level operator",
        "user add tim",
        "grant bob editor app",
    ])?;
    volume.ok("agent add fixer --write app --read signals --hide .env")?;
    let [bob, eve, tim] = ["bob", "eve", "tim"].map(|name| volume.token(name));
    let (bob, eve, tim) = (bob?, eve?, tim?);
    let hidden = "test ! -e secret && test ! -e ../secret";
    submit(&volume, "--write . --wait", &format!("{hidden} && touch app/by-bob")).env("NEXUS_TOKEN", &bob).ok()?;
    volume.root.sh("chmod 4755 app/code")?;
    let map = "import mmap; file = open('app/code', 'r+b'); mmap.mmap(file.fileno(), 0)[0] = 65";
    volume.with_token(&bob, "job submit --write . --wait -- /usr/bin/python3 -c").arg(map).ok()?;
    volume.root.sh("test ! -u app/code && grep -q ^App app/code")?;
    refuses(submit(&volume, "--write secret", "true").env("NEXUS_TOKEN", &bob), "no such file")?;
    refuses(submit(&volume, "--agent fixer", "true").env("NEXUS_TOKEN", &bob), "nor one of your agents")?;
    refuses(submit(&volume, "--agent fixer --read secret", "true"), "flags only narrow")?;
    refuses(submit(&volume, "--write app", "true").env("NEXUS_TOKEN", &tim), "operator")?;
    for line in ["job show 1", "job logs 1", "job cancel 1", "job rerun 1"] {
        refuses(volume.with_token(&eve, line), "there is no job 1")?;
    }
    ensure!(volume.with_token(&eve, "job ls").ok()?.contains("no jobs"), "eve sees bob's job");
    refuses(volume.with_token(&bob, "job config --slots 0"), "admin")?;

    // Neither a run nor another job of the agent fences this job, but a suspension does.
    let script = "exec 3> app/open; echo ready; until test -e signals/$NEXUS_JOB; do sleep 0.05; done; echo late >&3";
    submit(&volume, "--agent fixer", script).ok()?;
    await_output(&volume, 3, "ready")?;
    submit(&volume, "--agent fixer --wait", &format!("{hidden} && test ! -e app/.env && test -e app/code")).ok()?;
    volume.ok("run --agent fixer --read signals -- true")?;
    volume.root.create(&["signals/3"])?;
    ends_as(&volume, 3, "succeeded", &["merged"])?;
    volume.root.has("app/open", "late\n")?;
    submit(&volume, "--agent fixer", "touch app/suspended; echo ready; while test -e app/code; do sleep 0.05; done")
        .ok()?;
    await_output(&volume, 5, "ready")?;
    volume.ok("agent suspend fixer")?;
    ends_as(&volume, 5, "dead", &["failed"])?;
    volume.root.lists("app", &[".env", "by-bob", "code", "open"])?;

    volume.ok("agent resume fixer")?;
    submit(&volume, "--agent fixer", "touch app/resumed; echo ready; until test -e signals/6; do sleep 0.05; done")
        .ok()?;
    await_output(&volume, 6, "ready")?;
    let branches = volume.ok("branch ls")?;
    let branch = branches.split_whitespace().find(|word| word.starts_with("nexus-task")).unwrap_or_default();
    volume.refuses(&format!("merge {branch}"), "belongs to a job")?;
    ensure!(!volume.with_token(&bob, "branch ls").ok()?.contains(branch), "bob sees the branch of another's job");
    volume.all(&["agent suspend fixer", "agent resume fixer"])?;
    volume.root.create(&["signals/6"])?;
    ends_as(&volume, 6, "dead", &["failed"])?;

    volume.all(&["job config --concurrency 0", "user add ann --level admin"])?;
    submit(&volume, "--agent fixer", "true").env("NEXUS_TOKEN", volume.token("ann")?).ok()?;
    volume.all(&["user set ann --level operator", "job config --concurrency 4"])?;
    ends_as(&volume, 7, "dead", &["failed"])?;
    volume.prints("job show 7", &["not an agent of user:ann"])?;

    volume.all(&["user rm bob", "user add bob --level operator", "grant bob editor app", "job rerun 1"])?;
    ends_as(&volume, 8, "dead", &["failed"])?;
    volume.prints("job show 8", &["user:bob has been removed"])?;
    volume.finish()
}
