//! Guards that are commands and webhooks.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;

use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::mount::signal;
use nexus_harness::status;
use nexus_harness::tool::{Tool, wait_until};
use rustix::process::Signal;

use super::{add, add_rule, last_denial, vetoed};
use crate::services::TIMEOUT;
use crate::services::events::text;
use crate::services::fixture::{Volume, refuses};

/// Vetoes a file that contains "virus", with its event as the reason.
const SCAN: &str = r#"#!/bin/sh
if touch written 2>/dev/null || cat ../private/f 2>/dev/null; then echo escaped; exit 1; fi
content=$(cat "$NEXUS_PATH") || exit 2
case $content in *virus*) cat; exit 1;; esac
"#;

/// Prints the signature of the message on standard input.
const SIGN: &str = "import base64, hmac, os, sys
key = base64.b64decode(os.environ['SECRET'].removeprefix('whsec_'))
print('v1,' + base64.b64encode(hmac.digest(key, sys.stdin.buffer.read(), 'sha256')).decode())";

pub fn commands(lab: &Lab) -> Check {
    let mut volume = Volume::new(lab)?;
    let hostile = "app/$(reboot) \"'\n;.txt";
    volume.root.create(&["app/clean", "private/f", "rules/list", "other/f"])?;
    volume.root.write(hostile, "virus")?;
    volume.ok("agent add fixer --write app --write other")?;
    let view = volume.view("agent:fixer")?;
    let script = volume.outside("scan.sh");
    fs::write(&script, SCAN)?;
    add(&volume, "scan --on pre-open --path app --timeout 1m --", &[]).arg(&script).ok()?;
    fs::write(&script, "#!/bin/sh\n")?;
    view.shows(&["app/clean"])?;
    vetoed(view.open(hostile))?;
    last_denial(&volume, &["hook scan", r#""principal":"agent:fixer""#, "$(reboot)", r#""size":5"#])?;

    // The file is harmless outside the branch.
    volume.ok("hook rm scan")?;
    fs::write(&script, SCAN)?;
    add(&volume, "scan --on pre-delete --path app --timeout 1m --", &[]).arg(&script).ok()?;
    let run = volume.command("run --agent tester --write app --branch try -- sh -c".split(' '));
    refuses(run.arg("echo virus > app/clean; rm app/clean"), "not permitted")?;
    last_denial(&volume, &[r#""branch":"try""#])?;

    add(&volume, "lookup --on pre-open --path other --read rules --timeout 1m -- cat f ../rules/list", &[]).ok()?;
    view.shows(&["other/f"])?;
    add_rule(&volume, "closed --on pre-open --path rules", "true")?;
    vetoed(view.open("other/f"))?;
    last_denial(&volume, &["hook lookup", "not permitted"])?;
    volume.logged("--op denied --path rules", &["hook:lookup denied rules/list"])?;

    volume.root.create(&["other/0/f", "other/1/f", "other/2/f", "other/3/f"])?;
    volume.ok("hook rm lookup")?;
    for (this, next) in [(0, 1), (1, 2), (2, 3), (3, 0)] {
        let hook = format!("nested{this} --on pre-open --path other/{this} --read other --timeout 1m");
        add(&volume, &format!("{hook} -- cat ../{next}/f"), &[]).ok()?;
    }
    vetoed(view.open("other/0/f"))?;
    volume.prints("log --op denied --path other/3", &["hook:nested2", "nested more than 3 deep"])?;
    volume.ok("hook rm nested3")?;
    view.shows(&["other/0/f"])?;

    for (name, command, reason) in [
        ("crash", &["1m", "--", "sh", "-c", "kill -KILL $$"][..], "exited with status 137"),
        ("missing", &["1m", "--", "no-such-program"], "no-such-program"),
        ("late", &["1s", "--", "sleep", "600"], "timed out"),
    ] {
        add(&volume, &format!("{name} --on pre-create --path other/{name} --timeout"), command).ok()?;
        vetoed(fs::create_dir(view.path("other").join(name)))?;
        last_denial(&volume, &[reason])?;
    }
    refuses(add(&volume, "x --on pre-open --path app --write app -- true", &[]), "cannot write")?;
    volume.finish()
}

pub fn slow(lab: &Lab) -> Check {
    /// More than the guards of one user may keep waiting.
    const CALLERS: usize = 60;
    let mut volume = Volume::new(lab)?;
    volume.root.create(&["app/slow/f", "app/free"])?;
    volume.ok("agent add fixer --write app")?;
    let view = volume.view("agent:fixer")?;
    add(&volume, "slow --on pre-open --path app/slow --timeout 5m -- sleep 600", &[]).ok()?;
    std::thread::scope(|scope| {
        let callers: Vec<_> = (0..CALLERS).map(|_| scope.spawn(|| view.open("app/slow/f"))).collect();
        let refused = || callers.iter().filter(|caller| caller.is_finished()).count();
        let others_go_on = wait_until("the last callers are refused", TIMEOUT, || Ok(refused() == CALLERS - 48))
            .and_then(|()| last_denial(&volume, &["too many operations"]))
            .and_then(|()| view.create(&["app/new"]))
            .and_then(|()| view.shows(&["app/free"]));
        signal(volume.mount.pid()?, Signal::TERM)?;
        let ended = volume.mount.ended();
        ended.is_err().then(|| volume.kill()).transpose()?;
        ensure!(callers.into_iter().all(|caller| matches!(caller.join(), Ok(Err(_)))), "an open was allowed");
        others_go_on.and(ended)
    })?;
    volume.mount.check_log()
}

/// Answers one request, and returns its lines up to the body, and the body.
fn answer(listener: &TcpListener, reply: &str) -> Check<(Vec<String>, String)> {
    let mut accepted = None;
    wait_until("the webhook is called", TIMEOUT, || {
        accepted = listener.accept().ok();
        Ok(accepted.is_some())
    })?;
    let Some((mut stream, _)) = accepted else { return Ok(Default::default()) };
    let (mut reader, mut body) = (BufReader::new(stream.try_clone()?), String::new());
    let head: Vec<_> = reader.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
    reader.take(header(&head, "content-length").parse()?).read_to_string(&mut body)?;
    stream.write_all(format!("HTTP/1.1 {reply}").as_bytes())?;
    Ok((head, body))
}

fn header<'a>(head: &'a [String], name: &str) -> &'a str {
    head.iter().find_map(|line| line.strip_prefix(name)?.strip_prefix(": ")).unwrap_or_default()
}

pub fn webhooks(lab: &Lab) -> Check {
    let (listener, proxy) = (TcpListener::bind("127.0.0.1:0")?, TcpListener::bind("127.0.0.1:0")?);
    listener.set_nonblocking(true)?;
    let (url, proxy_url) =
        (format!("http://{}/hidden", listener.local_addr()?), format!("http://{}", proxy.local_addr()?));
    let mut volume = Volume::with(lab, |mount| {
        mount.with_variable("http_proxy", &proxy_url).with_variable("no_proxy", "none.invalid")
    })?;
    volume.root.create(&["app/f", "late/f"])?;
    volume.ok("agent add fixer --write app --write late")?;
    let view = volume.view("agent:fixer")?;
    let added = volume.json(&format!("hook add ask --on pre-open --path app --timeout 1m --webhook {url}"))?;
    let secret = text(&added, "/secret");
    let open = |reply: &str| {
        std::thread::scope(|scope| {
            let opening = scope.spawn(|| view.open("app/f"));
            let request = answer(&listener, reply);
            request.map(|request| (request, opening.join().unwrap_or_else(|_| Err(std::io::Error::other("panic")))))
        })
    };
    let is_signed = |(head, body): &(Vec<String>, String)| -> Check {
        let message = format!("{}.{}.{body}", header(head, "webhook-id"), header(head, "webhook-timestamp"));
        let expected = Tool::python(SIGN).env("SECRET", secret).input(message.into_bytes()).ok()?;
        ensure!(header(head, "webhook-signature") == expected.trim(), "expected {expected}, got {head:?}");
        Ok(())
    };

    let (request, opened) = open("204 No Content\r\n\r\n")?;
    drop::<File>(opened?);
    is_signed(&request)?;
    ensure!(volume.root.path("app/f").to_str() == Some(text(&status::parse(&request.1)?, "/path")), "{request:?}");
    vetoed(open(&format!("307 Moved\r\nlocation: {url}\r\ncontent-length: 0\r\n\r\n"))?.1)?;
    last_denial(&volume, &["answered 307"])?;

    let file = volume.outside("secret");
    fs::write(&file, format!("\u{feff}{secret}\r\n"))?;
    volume.ok("hook rm ask")?;
    let words = format!("ask --on pre-open --path app --timeout 1m --webhook {url} --secret-file");
    let output = add(&volume, &words, &[]).arg(&file).ok()?;
    let (request, opened) = open("403 Forbidden\r\ncontent-length: 9\r\n\r\nnot today")?;
    vetoed(opened)?;
    is_signed(&request)?;
    last_denial(&volume, &["not today"])?;

    volume.ok(&format!("hook add late --on pre-open --path late --timeout 1s --webhook {url}"))?;
    vetoed(view.open("late/f"))?;
    last_denial(&volume, &["timed out"])?;
    let shown = [output, volume.ok("hook ls --json")?, volume.ok("log")?, volume.mount.log()?].concat();
    ensure!(!shown.contains(secret.trim_start_matches("whsec_")) && !shown.contains("hidden"), "{shown}");
    volume.finish()
}
