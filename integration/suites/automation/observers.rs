//! Observers: which events they get, in which order, and what happens when they fail.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::servers::Postgres;
use nexus_harness::tool::{Tool, wait_until};
use nexus_harness::{ports, status};
use serde_json::Value;

use super::merge_hooks::with_script;
use crate::services::TIMEOUT;
use crate::services::fixture::{RECORD_STORE, Volume};

const SECRET: &str = "whsec_MDEyMzQ1Njc4OTAxMjM0NTY3ODkwMTIz";

pub fn cases(lab: &Lab) -> Vec<Case> {
    let mut cases = vec![
        Case::new("observers get the events of their phase in order, and none of hooks or branches", phases),
        Case::new("observers are retried, also after SIGKILL, and delay nobody else", failures),
        Case::new("observers get a merge of thousands of files as one event", large_merge).long(),
    ];
    if !lab.servers {
        cases.push(Case::new("observers of a zone are served by one member at a time", members).heavy().long());
    }
    cases
}

/// A request that the [`Receiver`] has got.
#[derive(Clone)]
struct Delivery {
    headers: Vec<String>,
    body: String,
    event: Value,
}

impl Delivery {
    fn header(&self, name: &str) -> &str {
        self.headers.iter().find_map(|line| line.strip_prefix(name)?.strip_prefix(": ")).unwrap_or_default()
    }

    fn text(&self, key: &str) -> &str {
        self.event.get(key).and_then(Value::as_str).unwrap_or_default()
    }

    /// The operation, and the last names of its paths.
    fn line(&self) -> String {
        let name = |key| self.text(key).rsplit('/').next().unwrap_or_default();
        format!("{} {} {}", self.text("op"), name("path"), name("target")).trim_end().to_owned()
    }

    fn changes(&self) -> &[Value] {
        self.event.get("changes").and_then(Value::as_array).map_or(&[], Vec::as_slice)
    }
}

#[derive(Default)]
struct Inbox {
    deliveries: Mutex<Vec<Delivery>>,
    is_healed: AtomicBool,
    is_closed: AtomicBool,
}

impl Inbox {
    fn lock(&self) -> MutexGuard<'_, Vec<Delivery>> {
        self.deliveries.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Refuses files named `poison`. Until it is healed, it refuses `flaky`, and never answers the hook `hangs`.
    fn serve(&self, mut stream: TcpStream) -> Check<Option<TcpStream>> {
        let mut reader = BufReader::new(&stream);
        let headers = reader.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
        let mut delivery = Delivery { headers, body: String::new(), event: Value::Null };
        reader.take(delivery.header("content-length").parse()?).read_to_string(&mut delivery.body)?;
        delivery.event = status::parse(&delivery.body)?;
        let (is_sick, path) = (!self.is_healed.load(Ordering::SeqCst), delivery.text("path"));
        let fails = path.ends_with("poison") || is_sick && path.ends_with("flaky");
        let hangs = is_sick && delivery.text("hook") == "hangs";
        self.lock().push(delivery);
        if !hangs {
            write!(stream, "HTTP/1.1 {} X\r\ncontent-length: 0\r\n\r\n", if fails { 503 } else { 200 })?;
        }
        Ok(hangs.then_some(stream))
    }
}

/// A server for webhooks on the loopback interface.
struct Receiver {
    address: String,
    inbox: Arc<Inbox>,
    thread: Option<JoinHandle<()>>,
}

impl Receiver {
    fn start() -> Check<Receiver> {
        let (address, inbox) = (ports::address()?, Arc::<Inbox>::default());
        let (listener, shared) = (TcpListener::bind(&address)?, inbox.clone());
        let thread = thread::spawn(move || {
            let streams = listener.incoming().flatten().take_while(|_| !shared.is_closed.load(Ordering::SeqCst));
            let _unanswered: Vec<_> = streams.filter_map(|stream| shared.serve(stream).ok().flatten()).collect();
        });
        Ok(Receiver { address, inbox, thread: Some(thread) })
    }

    /// Adds a webhook. `line` has its name and further arguments.
    fn observe(&self, volume: &Volume, line: &str) -> Check {
        let secret = volume.outside("secret");
        std::fs::write(&secret, SECRET)?;
        let line = format!("hook add {line} --webhook http://{}/ --secret-file", self.address);
        volume.command(line.split(' ')).arg(secret).ok().map(drop)
    }

    /// Waits until a hook has got `count` events that are described as `line`, and returns all of its events.
    fn after(&self, hook: &str, line: &str, count: usize) -> Check<Vec<Delivery>> {
        let all = || Vec::from_iter(self.inbox.lock().iter().filter(|one| one.text("hook") == hook).cloned());
        let has_arrived = || Ok(all().iter().filter(|one| one.line() == line).count() >= count);
        wait_until(&format!("{hook} gets {line}"), TIMEOUT, has_arrived).map(|()| all())
    }

    /// Checks the events of a hook, apart from repetitions.
    fn gets(&self, hook: &str, expected: &[&str]) -> Check<Vec<Delivery>> {
        let mut all = self.after(hook, expected.last().unwrap_or(&""), 1)?;
        all.dedup_by(|one, other| one.header("webhook-id") == other.header("webhook-id"));
        let lines: Vec<_> = all.iter().map(Delivery::line).collect();
        ensure!(lines == expected, "{hook}: expected {expected:?}, got {lines:?}");
        Ok(all)
    }
}

impl Drop for Receiver {
    fn drop(&mut self) {
        self.inbox.is_closed.store(true, Ordering::SeqCst);
        let _ = TcpStream::connect(&self.address).map(|_| self.thread.take().map(JoinHandle::join));
    }
}

fn phases(lab: &Lab) -> Check {
    let (mut volume, receiver) = (Volume::new(lab)?, Receiver::start()?);
    volume.root.create(&["in/old", "elsewhere/file"])?;
    volume.all(&["user add bob", "grant bob editor in"])?;
    volume.root.create(&["in/earlier"])?;
    for phase in ["post-open", "post-create", "post-delete", "post-rename", "post-setattr", "closed", "post-merge"] {
        receiver.observe(&volume, &format!("{phase} --on {phase} --path in"))?;
    }
    receiver.observe(&volume, "bobs --on post-create --path in --principal bob")?;
    with_script(&volume, "hook add copies --on closed --path in --write in", r#"cp "$NEXUS_PATH" "$NEXUS_PATH.copy""#)?;

    volume.root.sh("cat in/old; touch elsewhere/new; echo text > 'in/$(a b)'; mkdir in/dir")?;
    // The link's target is what the log records for a merge of bob's work.
    volume.root.sh("ln -s 'merge branch fake for user:bob' in/link")?;
    volume.root.await_file("in/$(a b).copy")?;
    volume.root.sh("chmod 700 in/dir; mv in/dir elsewhere/gone; rm in/link")?;
    volume.view("bob")?.sh("cat in/earlier; mkdir in/bobs")?;
    let work = "mkdir scratch; rmdir scratch; echo > merged; rm old; echo saved > new; mv new earlier";
    let script = format!("cd {}/in; {work}", volume.root.0.display());
    with_script(&volume, "run --agent fixer --write in --branch work", &script)?;
    volume.ok("merge work")?;
    volume.root.await_file("in/merged.copy")?;
    volume.root.sh("echo > in/last")?;

    receiver.gets(
        "post-create",
        &["create $(a b)", "mkdir dir", "symlink link", "mkdir bobs", "create merged", "create last"],
    )?;
    receiver.gets("closed", &["close $(a b)", "write earlier", "create merged", "close last"])?;
    receiver.gets("post-delete", &["unlink link", "unlink old"])?;
    receiver.gets("post-rename", &["rename dir gone"])?;
    receiver.gets("post-setattr", &["setattr dir"])?;
    receiver.gets("bobs", &["mkdir bobs"])?;
    let opens = receiver.after("post-open", "open earlier", 1)?;
    ensure!(opens.first().is_some_and(|open| open.text("principal") == "user:bob"), "an open of the owner or a hook");
    for merge in receiver.gets("post-merge", &["merge in"])? {
        let facts = (merge.text("branch"), merge.text("principal"), merge.changes().len());
        ensure!(facts == ("work", "agent:fixer", 3), "{}", merge.body);
        let sign = "import base64, hmac, sys; key = base64.b64decode(sys.argv[1][6:])
print('v1,' + base64.b64encode(hmac.digest(key, '.'.join(sys.argv[2:]).encode(), 'sha256')).decode())";
        let signed = [SECRET, merge.header("webhook-id"), merge.header("webhook-timestamp"), &merge.body];
        ensure!(Tool::python(sign).args(signed).ok()?.trim() == merge.header("webhook-signature"), "a wrong signature");
    }
    volume.root.await_file("in/last.copy")?;
    volume.root.hides(&["in/$(a b).copy.copy", "in/merged.copy.copy"])?;
    volume.finish()
}

fn failures(lab: &Lab) -> Check {
    let (mut volume, receiver) = (Volume::new(lab)?, Receiver::start()?);
    volume.root.sh("mkdir in")?;
    for name in ["hangs --timeout 1h", "retried"] {
        receiver.observe(&volume, &format!("{name} --on post-create --path in"))?;
    }
    receiver.observe(&volume, "healthy --on post-create --path in/[ab]")?;
    volume.root.sh("mkdir in/flaky in/a in/b")?;
    receiver.gets("healthy", &["mkdir a", "mkdir b"])?;
    receiver.after("retried", "mkdir flaky", 2)?;
    receiver.gets("retried", &["mkdir flaky"])?;
    receiver.gets("hangs", &["mkdir flaky"])?;
    volume.prints("hook ls", &["503"])?;
    ensure!(volume.json("hook ls")?.to_string().contains(r#""backlog":3"#), "{}", volume.ok("hook ls")?);

    volume.root.sh("mkdir in/unlogged")?;
    volume.kill()?;
    receiver.inbox.is_healed.store(true, Ordering::SeqCst);
    volume.mount.start()?;
    let mut expected = vec!["mkdir flaky", "mkdir a", "mkdir b", "mkdir unlogged"];
    receiver.gets("retried", &expected)?;
    receiver.gets("hangs", &expected)?;

    volume.ok("hook rm hangs")?;
    volume.root.sh("mkdir in/poison in/next")?;
    receiver.after("retried", "mkdir poison", 1)?;
    // Skips the four minutes of backoff.
    wait_until("the event is given up", TIMEOUT, || {
        volume.sql("update hook_queue set tries = 9, due_ms = 0 where node = '' and tries > 0")?;
        Ok(volume.ok("log --op dropped")?.contains("after 10 tries"))
    })?;
    expected.extend(["mkdir poison", "mkdir next"]);
    receiver.gets("retried", &expected)?;
    let metrics = volume.command(["metrics"]).arg(&volume.root.0).ok()?;
    let is_counted = |line: &str| line.starts_with("nexus_hook_dropped_events_total") && line.ends_with(" 1");
    ensure!(metrics.lines().any(is_counted), "{metrics}");
    let status = volume.command(["status", "--json"]).arg(&volume.root.0).run()?;
    ensure!(status.out.contains("hook_events_dropped"), "status does not show the dropped event: {status:?}");
    volume.finish()
}

fn large_merge(lab: &Lab) -> Check {
    let (volume, receiver) = (Volume::new(lab)?, Receiver::start()?);
    volume.root.sh("mkdir in")?;
    receiver.observe(&volume, "merges --on post-merge --path in")?;
    for (name, count) in [("a", 1500), ("b", 1500), ("c", 4500), ("d", 1)] {
        let script = format!("cd {}/in; seq -f {name}%g {count} | xargs mkdir", volume.root.0.display());
        with_script(&volume, &format!("run --agent fixer --write in --branch {name}"), &script)?;
    }
    volume.all(&[
        "service unload hooks",
        "merge a",
        "merge b",
        "merge c",
        "merge d",
        "log --verify",
        "service load hooks",
    ])?;
    let merges = receiver.after("merges", "merge in", 4)?;
    let is_cut = |merge: &Delivery| merge.event.get("truncated") == Some(&Value::Bool(true));
    let found: Vec<_> =
        merges.iter().map(|merge| (merge.text("branch"), merge.changes().len(), is_cut(merge))).collect();
    ensure!(found == [("a", 1500, false), ("b", 1500, false), ("c", 2000, true), ("d", 1, false)], "{found:?}");
    volume.finish()
}

fn members(lab: &Lab) -> Check {
    let (postgres, receiver) = (Postgres::start()?, Receiver::start()?);
    let start = || {
        let address = ports::address()?;
        Volume::with(lab, |mount| {
            mount.with_variable(RECORD_STORE, &postgres.url()).with_arguments(&["--listen", &address])
        })
    };
    let (one, other, stranger) = (start()?, start()?, start()?);
    one.root.sh("mkdir zone")?;
    other.join(&one.ok("share zone")?, "mine").ok()?;
    receiver.observe(&one, "shared --on post-create --path zone")?;
    other.ok("service load hooks")?;
    stranger.ok("service load hooks")?;
    let expected: Vec<_> = (1..=40).map(|number| format!("mkdir {number}")).collect();
    one.root.sh("cd zone; mkdir {1..20}")?;
    other.root.sh("cd mine; mkdir {21..40}")?;
    let lines: Vec<_> = receiver.after("shared", "mkdir 40", 1)?.iter().map(Delivery::line).collect();
    ensure!(lines == expected, "{lines:?}");

    one.ok("service unload hooks")?;
    one.root.sh("mkdir zone/later")?;
    let last = receiver.after("shared", "mkdir later", 1)?.pop();
    ensure!(last.is_some_and(|last| one.root.path("zone/later").as_os_str() == last.text("path")), "another path");

    // Guards hold on every member, and the merge of a replicated zone is rehearsed too.
    with_script(&one, "hook add tests --on pre-merge --path zone", "grep -q good result")?;
    for (branch, is_merged) in [("bad", false), ("good", true)] {
        let script = format!("echo {branch} > {}", other.root.path("mine/result").display());
        with_script(&other, &format!("run --agent fixer --write mine --branch {branch}"), &script)?;
        let ended = other.command(["merge", branch]).run()?;
        ensure!((ended.code == 0) == is_merged, "{ended:?}");
    }
    one.root.has("zone/result", "good\n")?;
    [stranger, other, one].into_iter().try_for_each(Volume::finish)
}
