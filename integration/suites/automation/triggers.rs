//! Close events and triggers. Most cases pause the queue, and look at the jobs that it gets.

use std::fs::{self, File};
use std::io::Write;

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, During, ensure};
use nexus_harness::lab::{ASYNC, Lab};
use nexus_harness::ports;
use nexus_harness::remote::Server;
use nexus_harness::servers::Postgres;
use nexus_harness::tool::wait_until;
use serde_json::Value;

use crate::services::TIMEOUT;
use crate::services::dir::Dir;
use crate::services::fixture::{RECORD_STORE, Volume, refuses};

const PAUSE: &str = "job config --concurrency 0";

pub fn cases(lab: &Lab) -> Vec<Case> {
    let mut cases = vec![
        Case::new("a trigger fires once when the last writer closes, in a plain mount and a view", closes),
        Case::new("a trigger misses nothing across a full queue, a restart and SIGKILL", outages),
        Case::new("triggers run jobs with their event, and never for their own merges", chains),
        Case::new("a trigger reveals nothing, and bad triggers are refused", rights),
    ];
    if !lab.servers {
        cases.push(Case::new("a trigger's jobs that append to one list all get through", one_list));
        cases.push(Case::new("a trigger fires for the files of remote clients", clients));
        cases.push(Case::new("a trigger fires for a member that has no services", member_without_services).heavy());
        cases.push(
            Case::new("a trigger fires once across the members of a zone", |lab| members(lab, "")).heavy().long(),
        );
        cases.push(Case::new("a trigger fires once with zone_commit=async", |lab| members(lab, ASYNC)).heavy().long());
    }
    cases
}

/// The value of a variable in a job.
fn value(job: &Value, variable: &str) -> String {
    job.pointer(&format!("/variables/{variable}")).and_then(Value::as_str).unwrap_or_default().to_owned()
}

/// The jobs of a trigger, oldest first.
fn jobs(volume: &Volume, trigger: &str) -> Check<Vec<Value>> {
    let all = volume.json("job ls --limit 200")?;
    Ok(all.as_array().into_iter().flatten().rev().filter(|job| job["trigger"] == trigger).cloned().collect())
}

/// The values of a variable in the jobs of a trigger, sorted.
fn values(volume: &Volume, trigger: &str, variable: &str) -> Check<Vec<String>> {
    let mut found: Vec<_> = jobs(volume, trigger)?.iter().map(|job| value(job, variable)).collect();
    found.sort();
    Ok(found)
}

/// Waits until a trigger has fired for the names in `expected`, and checks that it has for no others.
fn fired(volume: &Volume, trigger: &str, expected: &str) -> Check {
    let mut expected: Vec<_> = expected.split(' ').collect();
    expected.sort_unstable();
    let mut found = Vec::new();
    let has_all = wait_until("the trigger fires", TIMEOUT, || {
        found = values(volume, trigger, "event.name")?;
        Ok(found.len() >= expected.len())
    });
    ensure!(found == expected, "{trigger}: expected {expected:?}, got {found:?}");
    has_all
}

fn await_listed(volume: &Volume, line: &str) -> Check {
    wait_until(&format!("trigger ls says {line:?}"), TIMEOUT, || Ok(volume.ok("trigger ls")?.contains(line)))
}

/// Writes files in the usual ways to a new directory, which the trigger of the same name watches.
fn write_files(volume: &Volume, mount: &Dir, name: &str) -> Check {
    let dir = Dir(mount.path(name));
    let mut slow = File::create(dir.path("slow.pdf"))?;
    slow.write_all(b"first half")?;
    drop(slow.try_clone()?);
    dir.open_to_write("slow.pdf")?.write_all(b"other writer")?;
    dir.sh("cat old.pdf; chmod 600 old.pdf; echo x > a.txt; echo x > .tmp; mv .tmp moved.pdf; cp a.txt copied.pdf")?;
    fired(volume, name, "moved.pdf copied.pdf")?;
    slow.write_all(b"second half")?;
    drop(slow);
    dir.sh("touch empty.pdf; : > old.pdf; ln a.txt linked.pdf; echo x >> copied.pdf")?;
    fired(volume, name, "moved.pdf copied.pdf slow.pdf empty.pdf old.pdf linked.pdf copied.pdf")
}

fn closes(lab: &Lab) -> Check {
    let mut volume = Volume::new(lab)?;
    volume.ok(PAUSE)?;
    volume.root.create(&["plain/old.pdf", "view/old.pdf", "names/keep"])?;
    volume.all(&["user add bob", "grant bob editor view"])?;
    volume.logged("--op close", &[])?;
    for name in ["plain", "view"] {
        volume.ok(&format!("trigger add {name} --on closed --path {name}/*.pdf -- true"))?;
    }
    write_files(&volume, &volume.root, "plain").during("the plain mount")?;
    let bob = volume.view("bob")?;
    write_files(&volume, &bob, "view").during("a view")?;
    let principals = values(&volume, "view", "event.principal")?;
    ensure!(principals.iter().all(|principal| principal == "user:bob"), "{principals:?}");

    for event in ["created", "renamed", "deleted"] {
        volume.ok(&format!("trigger add {event} --on {event} --path names -- true"))?;
    }
    volume.ok("trigger add merged --on closed --path names -- true")?;
    let branch = volume.outside("branch");
    volume.command(["branch", "create", "names", "work", "--at"]).arg(&branch).ok()?;
    Dir(branch).sh("echo x > new; echo x >> keep; mv keep kept; mkdir dir; touch gone; rm gone")?;
    volume.all(&["merge work --all", "branch rm work"])?;
    volume.root.sh("cd names; mkdir a; mv a b; rmdir b; echo x > last")?;
    fired(&volume, "merged", "new kept last")?;
    fired(&volume, "created", "new kept dir a last")?;
    fired(&volume, "renamed", "b")?;
    fired(&volume, "deleted", "keep b")?;
    volume.finish()
}

fn clients(lab: &Lab) -> Check {
    let server = Server::start(lab)?;
    let token = server.admin("ada")?;
    server.ok(PAUSE)?;
    server.remote_command(&token, "trigger add t --on closed --path /*.pdf -- true".split(' ')).ok()?;
    let await_names = |expected: &[&str]| {
        let mut names = Vec::new();
        wait_until("the trigger fires", TIMEOUT, || {
            let jobs = server.json("job ls")?;
            names = jobs.as_array().into_iter().flatten().rev().map(|job| value(job, "event.name")).collect();
            Ok(names.len() >= expected.len())
        })?;
        ensure!(names == expected, "expected {expected:?}, got {names:?}");
        Check::Ok(())
    };
    let client = server.client(&token)?;
    let mut slow = File::create(client.point().join("slow.pdf"))?;
    slow.write_all(b"first half")?;
    drop(slow.try_clone()?);
    server.remote_command(&token, ["cp", "-", "nexus:/copied.pdf"]).input(b"text".to_vec()).ok()?;
    await_names(&["copied.pdf"])?;
    drop(slow);
    await_names(&["copied.pdf", "slow.pdf"])?;
    server.finish([client])
}

fn outages(lab: &Lab) -> Check {
    let mut volume = Volume::new(lab)?;
    fs::create_dir(volume.root.path("in"))?;
    volume.all(&["job config --concurrency 0 --max-queued 2", "trigger add t --on closed --path in -- true"])?;
    let nested = format!("{}c{}", "{a,b".repeat(90), "}".repeat(90));
    volume.refuses(&format!("trigger add nested --on closed --path in/{nested} -- true"), "at most 32 braces")?;
    volume.root.create(&["in/a"])?;
    fired(&volume, "t", "a")?;
    // The file is still open when it gets a second name.
    volume.root.sh("exec 3> in/b; echo text >&3; ln in/b elsewhere")?;
    fired(&volume, "t", "a b")?;
    volume.root.create(&["in/c"])?;
    await_listed(&volume, "t is waiting: the queue is full")?;
    fired(&volume, "t", "a b")?;
    volume.root.create(&["in/d"])?;
    volume.restart()?;
    volume.ok("job config --max-queued 100")?;
    fired(&volume, "t", "a b c d")?;

    // The journal has one entry for both writes of `e`, if they fall into the same second.
    volume.root.create(&["in/e"])?;
    fired(&volume, "t", "a b c d e")?;
    volume.root.open_to_write("in/e")?.write_all(b"again")?;
    File::create(volume.root.path("in/f"))?;
    volume.kill()?;
    volume.mount.start()?;
    volume.root.create(&["in/g"])?;
    fired(&volume, "t", "a b c d e e f g")?;

    volume.all(&["service unload event-log", "service load scheduler"])?;
    await_listed(&volume, "t: 1 gap in the audit log")?;
    volume.ok("trigger rm t")?;
    volume.root.create(&["in/h"])?;
    volume.ok("trigger add t --on closed --path in -- true")?;
    volume.root.create(&["in/i"])?;
    fired(&volume, "t", "a b c d e e f g i")?;
    volume.finish()
}

fn chains(lab: &Lab) -> Check {
    const SCRIPT: &str = "#!/bin/sh\ncp \"$NEXUS_EVENT_PATH\" \"$NEXUS_EVENT_PATH.$1\"\n";
    const NAME: &str = "$(claim);88";
    let volume = Volume::new(lab)?;
    volume.root.write("copy.sh", SCRIPT)?;
    fs::create_dir(volume.root.path("inbox"))?;
    volume.ok("trigger add ping --on closed --path inbox/*.pdf --agent clerk --retries 3 -- ./copy.sh txt")?;
    volume.ok("trigger add pong --on closed --path inbox/*.txt -- ./copy.sh pdf")?;
    volume.root.write(&format!("inbox/{NAME}.pdf"), "claim")?;
    let last = format!("inbox/{NAME}.pdf.txt.pdf");
    volume.root.await_file(&last)?;
    volume.root.has(&last, "claim")?;
    volume.ok(PAUSE)?;
    volume.root.create(&["inbox/last.pdf"])?;
    fired(&volume, "ping", &format!("{NAME}.pdf last.pdf"))?;
    fired(&volume, "pong", &format!("{NAME}.pdf.txt"))?;
    volume.finish()
}

/// Adds a trigger for every second, and checks that its first runs have one job each.
fn ticks(volume: &Volume, dir: &str) -> Check {
    let add = ["trigger", "add", "tick", "--cron", "* * * * * *", "--timezone", "Asia/Kolkata", "--write", dir];
    volume.command(add).args(["--", "true"]).ok()?;
    wait_until("the schedule runs", TIMEOUT, || Ok(jobs(volume, "tick")?.len() >= 2))?;
    volume.ok("trigger rm tick")?;
    let times = values(volume, "tick", "event.time")?;
    ensure!(
        times.is_sorted_by(|one, next| one < next) && times.iter().all(|time| time.ends_with("+05:30")),
        "{times:?}"
    );
    Ok(())
}

fn rights(lab: &Lab) -> Check {
    let volume = Volume::new(lab)?;
    volume.root.create(&["top/open/old", "top/secret/old"])?;
    volume.all(&[PAUSE, "user add olga --level operator", "user add bob", "grant olga editor top/open"])?;
    volume.ok("trigger add broken --on closed --path top --agent clerk -- true")?;
    volume.ok("agent suspend clerk")?;
    let (olga, bob) = (volume.token("olga")?, volume.token("bob")?);
    volume.with_token(&olga, "trigger add hers --on closed --path top --write top/open --hide *.key -- true").ok()?;
    volume.root.create(&["top/secret/a", "top/open/b.key", "top/open/c"])?;
    fired(&volume, "hers", "c")?;
    await_listed(&volume, "broken is waiting")?;
    volume.ok("agent resume clerk")?;
    fired(&volume, "broken", "a b.key c")?;

    let listed = volume.with_token(&olga, "trigger ls").ok()?;
    ensure!(listed.contains("hers") && !listed.contains("broken"), "{listed}");
    refuses(volume.with_token(&olga, "trigger rm broken"), "there is no trigger")?;
    refuses(volume.with_token(&olga, "trigger add x --on closed --path top/secret -- true"), "no such file")?;
    refuses(volume.with_token(&bob, "trigger ls"), "permission denied")?;
    for (arguments, message) in [
        ("hers --on closed --path top", "there is already a trigger"),
        ("a/b --on closed --path top", "invalid trigger name"),
        ("x --on opened --path top", "expected one of closed"),
        ("x --on closed", "--path"),
        ("x --on closed --path top/[a", "invalid pattern"),
        ("x --on closed --path top/secret --write top/open", "would never fire"),
        ("x --on closed --path top --exclude [", "invalid pattern to exclude"),
        ("x --on closed --path top --settle 2h", "at most an hour"),
        ("x --cron @daily --timezone Mars", "unknown time zone"),
        ("x --cron 0\t24\t*\t*\t*", "field 2, the hour"),
    ] {
        volume.refuses(&format!("trigger add {arguments} -- true"), message)?;
    }
    ticks(&volume, "top")?;
    volume.finish()
}

fn members(lab: &Lab, options: &str) -> Check {
    let postgres = Postgres::start()?;
    let start = || {
        let address = ports::address()?;
        Volume::with(lab, |mount| {
            let mount = mount.with_variable(RECORD_STORE, &postgres.url()).with_arguments(&["--listen", &address]);
            if options.is_empty() { mount } else { mount.with_options(options) }
        })
    };
    let (one, mut two, three) = (start()?, start()?, start()?);
    one.root.create(&["zone/far/old.pdf", "zone/all/old"])?;
    two.ok(&format!("join {} elsewhere", one.ok("share zone")?.trim()))?;
    three.ok(&format!("join {} zone", one.ok("zone invite zone")?.trim()))?;
    [&one, &two, &three].iter().try_for_each(|volume| volume.ok(PAUSE).map(drop))?;
    one.ok("trigger add far --on closed --path zone/far/*.pdf -- true")?;
    write_files(&one, &Dir(two.root.path("elsewhere")), "far")?;

    one.ok("trigger add all --on closed --path zone/all -- true")?;
    let names: Vec<_> = (0..12).map(|number| number.to_string()).collect();
    let dirs = [one.root.path("zone/all"), three.root.path("zone/all"), two.root.path("elsewhere/all")];
    names.iter().zip(dirs.iter().cycle()).try_for_each(|(name, dir)| fs::write(dir.join(name), name))?;
    two.kill()?;
    two.mount.start()?;
    two.root.await_file("elsewhere/all/old")?;
    two.root.create(&["elsewhere/all/last"])?;
    fired(&three, "all", &format!("{} last", names.join(" ")))?;
    let paths = values(&three, "all", "event.path")?;
    ensure!(paths.iter().all(|path| path.starts_with(&*dirs[0].to_string_lossy())), "{paths:?}");
    ticks(&one, "zone")?;

    // A job finds its file on a member that shows the zone under another path.
    let queued = one.json("job ls --limit 200")?;
    let mut ids = queued.as_array().into_iter().flatten().filter_map(|job| job.get("id"));
    ids.try_for_each(|id| one.ok(&format!("job cancel {id}")).map(drop))?;
    three.ok("job config --slots 0")?;
    one.all(&["trigger rm all", "job config --slots 0 --concurrency 1"])?;
    let copy = ["--", "sh", "-c", "cp \"$NEXUS_EVENT_PATH\" \"$NEXUS_EVENT_PATH.copy\""];
    one.command("trigger add copy --on closed --path zone/all".split(' ')).args(copy).ok()?;
    three.root.create(&["zone/all/new"])?;
    one.root.await_file("zone/all/new.copy")?;
    [three, two, one].into_iter().try_for_each(Volume::finish)
}

fn member_without_services(lab: &Lab) -> Check {
    let start = || {
        let address = ports::address()?;
        Volume::with(lab, |mount| mount.with_arguments(&["--listen", &address]))
    };
    let (mut one, plain) = (start()?, start()?);
    one.root.create(&["zone/inbox/old"])?;
    plain.ok(&format!("join {} zone", one.ok("share zone")?.trim()))?;
    one.ok(PAUSE)?;
    let inbox = Dir(plain.root.path("zone/inbox"));
    inbox.create(&["earlier"])?;
    one.root.await_file("zone/inbox/earlier")?;
    one.ok("trigger add inbox --on closed --path zone/inbox/** -- true")?;
    let mut slow = File::create(inbox.path("slow"))?;
    slow.write_all(b"first half")?;
    inbox.sh("echo x > ../part; mv ../part moved; echo x > gone; rm gone; mkdir dir; cat old")?;
    inbox.sh("mkdir ../batch; echo x > ../batch/inner; mv ../batch .")?;
    one.root.create(&["zone/inbox/own"])?;
    fired(&one, "inbox", "inner moved own")?;

    // What is pending survives a crash.
    one.kill()?;
    one.mount.start()?;
    one.root.await_file("zone/inbox/old")?;
    drop(slow);
    fired(&one, "inbox", "inner moved own slow")?;
    [plain, one].into_iter().try_for_each(Volume::finish)
}

fn one_list(lab: &Lab) -> Check {
    let volume = Volume::new(lab)?;
    volume.ok("job config --slots 4")?;
    for (name, option) in [("serial", "--concurrency=1"), ("retrying", "--retry-conflicts")] {
        volume.root.sh(&format!("mkdir {name}; touch {name}/list"))?;
        let add = format!("trigger add {name} --on closed --path {name}/*.pdf --retries 0 {option} -- sh -c");
        let script = format!("sleep 0.2; echo $NEXUS_EVENT_NAME >>{name}/list");
        volume.command(add.split(' ').chain([script.as_str()])).ok()?;
        volume.root.sh(&format!("for number in 1 2 3 4 5; do echo text >{name}/$number.pdf; done"))?;
        wait_until("all jobs have succeeded", TIMEOUT, || {
            Ok(jobs(&volume, name)?.iter().filter(|job| job["state"] == "succeeded").count() == 5)
        })?;
        volume.root.sh(&format!("[ $(sort -u {name}/list | wc -l) = 5 ]"))?;
    }
    volume.finish()
}
