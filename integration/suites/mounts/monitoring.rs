//! `mount --http`, the alert rules, `top` and `trace`.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Lines, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, During, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::mount::{Mount, is_mount_point};
use nexus_harness::ports;
use nexus_harness::scratch::Scratch;
use nexus_harness::tool::{Tool, needs_feature, wait_until};
use serde_json::Value;

use super::{Fixture, TIMEOUT};

const ALERTS: &str = include_str!("../../../scripts/packaging/alerts.yml");
const ALERT_TESTS: &str = include_str!("alerts_test.yml");
const STORE_METRICS: &str = "the first scrape after `store add` has the store";

pub fn cases() -> Vec<Case> {
    vec![
        Case::new("the HTTP endpoint counts the operations of all mounts", endpoint),
        Case::new("promtool accepts the metrics and the alert rules", promtool)
            .requires(|_| needs_feature("promtool", "command -v promtool")),
        Case::new(STORE_METRICS, store_metrics),
        Case::new("a shell's append takes one request, and no sync", appends),
        Case::new(
            "a store is added to the test's volume, even if the machine has a default one",
            beside_default_volume,
        ),
        Case::new("an HTTP port in use is refused before anything is mounted", port_in_use),
        Case::new("trace shows the process, agent, path and result of each request", trace),
        Case::new("a slow trace loses requests and holds up nothing", slow_trace),
        Case::new("top adds up by operation, process, agent and path", top),
    ]
}

/// A daemon whose endpoint is at the returned port.
fn with_endpoint(lab: &Lab, scratch: &Scratch) -> Check<(Mount, u16)> {
    let (port, zones) = (ports::own()?, ports::address()?);
    let mount = lab.mount_on(&scratch.subdir("volume")?.join("data"), scratch)?;
    let mut mount = mount.with_arguments(&["--http", &port.to_string(), "--listen", &zones]);
    mount.start()?;
    wait_until("the daemon is ready", TIMEOUT, || Ok(request(port, "/readyz")?.starts_with("HTTP/1.1 200")))?;
    Ok((mount, port))
}

fn request(port: u16, path: &str) -> Check<String> {
    let (mut stream, mut response) = (TcpStream::connect(("127.0.0.1", port))?, String::new());
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(format!("GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n").as_bytes())?;
    stream.read_to_string(&mut response)?;
    Ok(response)
}

/// The body of a successful response. A loaded machine may miss the endpoint's deadlines.
fn get(port: u16, path: &str) -> Check<String> {
    let mut response = String::new();
    wait_until(path, TIMEOUT, || {
        response = request(port, path)?;
        Ok(response.starts_with("HTTP/1.1 200"))
    })?;
    Ok(response.split_once("\r\n\r\n").unwrap_or_default().1.to_owned())
}

fn value(metrics: &str, name: &str, labels: &str) -> Check<f64> {
    let line = metrics.lines().find(|line| line.starts_with(&format!("{name}{{")) && line.contains(labels));
    line.unwrap_or_default().rsplit(' ').next().unwrap_or_default().parse().during(format!("{name} in {metrics}"))
}

fn endpoint(lab: &Lab) -> Check {
    let scratch = Scratch::new(&lab.scratch, "http")?;
    let (mut mount, port) = with_endpoint(lab, &scratch)?;
    let (first, second) = (mount.point().to_owned(), scratch.path().join("second"));
    let note = format!("http://127.0.0.1:{port}/metrics");
    wait_until("the address is announced", TIMEOUT, || Ok(mount.log()?.contains(&note)))?;
    ensure!(get(port, "/healthz")? == "ok\n", "wrong body");
    let refusal = mount.add(&second, "http=1").err().map(|stop| stop.reason().to_owned());
    ensure!(refusal.as_ref().is_some_and(|text| text.contains("http applies to the whole volume")), "{refusal:?}");
    mount.add(&second, "")?;

    for (point, name) in [(&first, "a"), (&second, "b")] {
        fs::create_dir(point.join(name))?;
        let mut file = File::create(point.join(name).join("file"))?;
        file.write_all(&[1; 100_000])?;
        file.sync_all()?;
        ensure!(fs::remove_dir(point.join(name)).is_err(), "a full directory was removed");
    }
    let metrics = get(port, "/metrics")?;
    for (name, labels, wanted) in [
        ("nexus_healthy", "", 1.0),
        ("nexus_operation_duration_seconds_count", r#"operation="mkdir""#, 2.0),
        ("nexus_operation_duration_seconds_bucket", r#"operation="mkdir",le="+Inf""#, 2.0),
        ("nexus_operations_in_flight", r#"operation="mkdir""#, 0.0),
        ("nexus_operation_bytes_total", r#"operation="write""#, 200_000.0),
        ("nexus_operation_errors_total", r#"operation="rmdir",errno="ENOTEMPTY""#, 2.0),
        ("nexus_operation_errors_total", r#"operation="rmdir",errno="EIO""#, 0.0),
    ] {
        ensure!(value(&metrics, name, labels)? == wanted, "{name} {labels} is not {wanted}: {metrics}");
    }
    ensure!(value(&metrics, "nexus_wal_syncs_total", "")? >= 2.0, "no sync was counted: {metrics}");

    // Sealed content counts as freed once its blob is deleted.
    mount.program().arg("gc").arg(&first).ok()?;
    for name in ["a", "b"] {
        File::create(first.join(name).join("file"))?;
    }
    wait_until("garbage is freed", TIMEOUT, || {
        mount.program().arg("gc").arg(&first).ok()?;
        Ok(value(&get(port, "/metrics")?, "nexus_gc_freed_bytes_total", "")? >= 200_000.0)
    })?;
    let printed = mount.program().arg("metrics").arg(&first).ok()?;
    ensure!(value(&printed, "nexus_gc_passes_total", "")? >= 2.0, "no pass was counted: {printed}");
    ensure!(value(&printed, "nexus_operation_duration_seconds_count", "mkdir")? == 2.0, "{printed}");
    mount.stop()?;
    mount.check_log()
}

fn appends(lab: &Lab) -> Check {
    const LINES: f64 = 500.0;
    let scratch = Scratch::new(&lab.scratch, "appends")?;
    let mut mount = lab.mount_on(&scratch.subdir("volume")?.join("data"), &scratch)?;
    mount.start()?;
    let metrics = || mount.program().arg("metrics").arg(mount.point()).ok();
    let before = metrics()?;
    Tool::shell(&format!("for line in $(seq {LINES}); do echo $line >>log; done")).within(mount.point()).ok()?;
    let after = metrics()?;
    let added = |name: &str| {
        let sum = |metrics: &str| -> f64 {
            let lines = metrics.lines().filter(|line| line.starts_with(name));
            lines.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum()
        };
        sum(&after) - sum(&before)
    };
    let requests = added("nexus_operation_duration_seconds_count");
    ensure!((LINES..1.1 * LINES).contains(&requests), "{requests} requests for {LINES} lines");
    let syncs = added("nexus_wal_syncs_total");
    ensure!(syncs < 0.1 * LINES, "{syncs} syncs for {LINES} lines");
    mount.stop()?;
    mount.check_log()
}

fn promtool(lab: &Lab) -> Check {
    let scratch = Scratch::new(&lab.scratch, "promtool")?;
    let (mut mount, port) = with_endpoint(lab, &scratch)?;
    let script = "mkdir zone; $N share zone; echo x > zone/file; $N store add far file://$STORE; $N user add bob";
    let tool = Tool::shell(script).env("N", &lab.binary).env("STORE", scratch.subdir("store")?);
    tool.within(mount.point()).ok()?;
    let metrics = get(port, "/metrics")?;
    for name in ["nexus_zone_is_leader", "nexus_zone_term", "nexus_service_loaded", "nexus_store_healthy"] {
        ensure!(value(&metrics, name, "")? >= 1.0, "{name}: {metrics}");
    }
    Tool::new("promtool").args(["check", "metrics"]).input(metrics.into_bytes()).ok()?;
    fs::write(scratch.path().join("alerts.yml"), ALERTS)?;
    fs::write(scratch.path().join("test.yml"), ALERT_TESTS)?;
    Tool::shell("promtool check rules --lint-fatal alerts.yml; promtool test rules test.yml")
        .within(scratch.path())
        .ok()?;
    mount.program().arg("umount").arg(mount.point()).ok()?;
    mount.ended()
}

/// Stands in for a machine whose default volume is mounted, by running a case in a process that inherits one.
fn beside_default_volume(lab: &Lab) -> Check {
    let default = Fixture::new(lab)?;
    let inner = Tool::new(&lab.runner).args(["mounts", STORE_METRICS, "--binary"]).arg(&lab.binary);
    inner.arg("--scratch").arg(&lab.scratch).env("NEXUS_DATA", default.mount.data()).ok()?;
    let stores = default.mount.program().args(["store", "ls", "--json", "--mount"]).arg(&default.first).ok()?;
    ensure!(!stores.contains("far"), "the store was added to the default volume: {stores}");

    // Without the harness, a user in that place is told.
    let other = Fixture::new(lab)?;
    let listing = Tool::new(&lab.binary).args(["store", "ls"]).env("NEXUS_DATA", default.mount.data());
    let listed = listing.within(&other.first).run()?;
    ensure!(listed.err.contains(&format!("give --mount {}", other.first.display())), "{listed:?}");
    other.finish()?;
    default.finish()
}

fn store_metrics(lab: &Lab) -> Check {
    let scratch = Scratch::new(&lab.scratch, "http")?;
    let (mut mount, port) = with_endpoint(lab, &scratch)?;
    Tool::new(&lab.binary).args(["store", "add", "far", "memory://"]).within(mount.point()).ok()?;
    ensure!(value(&get(port, "/metrics")?, "nexus_store_healthy", "far")? == 1.0, "the store is not healthy");
    mount.stop()
}

fn port_in_use(lab: &Lab) -> Check {
    let (scratch, taken) = (Scratch::new(&lab.scratch, "http")?, TcpListener::bind("127.0.0.1:0")?);
    let (point, data, address) = (scratch.path().join("m"), scratch.path().join("d"), taken.local_addr()?.to_string());
    let tool = Tool::new(&lab.binary).arg("mount").arg(&point).arg("--data").arg(&data);
    let ended = tool.args(["--http", &address]).run()?;
    ensure!(ended.code == 1 && ended.err.contains(&address) && ended.err.contains("in use"), "{ended:?}");
    ensure!(!is_mount_point(&point)? && !point.exists() && !data.exists(), "something was left behind");
    Ok(())
}

/// A running `top --json` or `trace --json`.
struct Watch {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Watch {
    /// Returns once the daemon reports every request.
    fn start(lab: &Lab, fixture: &Fixture, words: &[&str]) -> Check<Watch> {
        let errors = fixture.scratch.path().join(words.join(""));
        // The time limit ends a wait for a line that never comes.
        let mut command = Command::new("timeout");
        command.arg((2 * TIMEOUT.as_secs()).to_string()).arg(&lab.binary).args(words).arg("--json");
        command.arg(fixture.mount.data()).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(File::create(&errors)?);
        let mut child = command.spawn()?;
        let Some(out) = child.stdout.take() else { fail!("there is no pipe") };
        wait_until("it watches", TIMEOUT, || Ok(fs::read_to_string(&errors)?.contains("watching")))?;
        Ok(Watch { child, lines: BufReader::new(out).lines() })
    }

    /// Returns the lines up to and including the first for which `is_last`.
    fn until(&mut self, mut is_last: impl FnMut(&Value) -> bool) -> Check<Vec<Value>> {
        let mut all = Vec::new();
        while !all.last().is_some_and(&mut is_last) {
            let Some(line) = self.lines.next() else { fail!("the output ended after {:?}", all.last()) };
            all.push(line?.parse()?);
        }
        Ok(all)
    }

    /// Reads to the end, which must be a success.
    fn finish(mut self) -> Check {
        self.lines.by_ref().for_each(drop);
        let status = self.child.wait()?;
        ensure!(status.success(), "the watcher ended with {status}");
        Ok(())
    }
}

/// Mounts the view of the operator bob, and returns its mount point.
fn add_view(fixture: &mut Fixture) -> Check<PathBuf> {
    for line in ["user add bob --level operator", "grant bob editor ."] {
        fixture.mount.program().args(line.split(' ')).within(&fixture.first).ok()?;
    }
    fixture.add("bob", "as=bob")
}

fn field<'a>(value: &'a Value, key: &str) -> &'a str {
    value.get(key).and_then(Value::as_str).unwrap_or_default()
}

fn number(value: &Value, key: &str) -> u64 {
    value.get(key).and_then(Value::as_u64).unwrap_or_default()
}

fn trace(lab: &Lab) -> Check {
    let mut fixture = Fixture::new(lab)?;
    let root = fixture.first.clone();
    fixture.nest(&root)?;
    let deep = (0..4).fold(root.clone(), |path, _| path.join("d".repeat(200)));
    fs::create_dir_all(&deep)?;
    fs::create_dir_all(root.join("old/dir"))?;
    // Linux will send no lookup for these, and the zone has no name index yet.
    let (early, removed) = (File::create(root.join("old/dir/early"))?, File::create(root.join("removed"))?);
    fs::remove_file(root.join("removed"))?;

    let mut watch = Watch::start(lab, &fixture, &["trace"])?;
    let mut expect = |operation: &str, path: &Path| -> Check<Value> {
        let mut seen = watch.until(|line| field(line, "operation") == operation && number(line, "pid") > 0)?;
        let line = seen.pop().unwrap_or_default();
        ensure!(Path::new(field(&line, "path")) == path, "{line} is not about {}", path.display());
        Ok(line)
    };
    early.write_all_at(b"12345", 7)?;
    let line = expect("write", &root.join("old/dir/early"))?;
    let figures = ["pid", "offset", "bytes"].map(|key| number(&line, key));
    ensure!(figures == [std::process::id().into(), 7, 5] && field(&line, "agent") == "owner", "{line}");
    ensure!(field(&line, "process") == fs::read_to_string("/proc/self/comm")?.trim_end(), "{line}");
    removed.write_all_at(b"1", 0)?;
    expect("write", &root.join("removed (deleted)"))?;

    fs::rename(root.join("old"), root.join("new\n\x1b[2J"))?;
    let (line, escaped) = (expect("rename", &root.join("old"))?, root.join(r"new\n\x1b[2J"));
    ensure!(Path::new(field(&line, "to")) == escaped, "{line}");
    early.write_all_at(b"1", 0)?;
    expect("write", &escaped.join("dir/early"))?;
    drop((early, removed));

    ensure!(fs::remove_dir(root.join("above")).is_err(), "a full directory was removed");
    ensure!(field(&expect("rmdir", &root.join("above"))?, "error") == "ENOTEMPTY", "the error is missing");
    fs::create_dir(deep.join("end"))?;
    let long = deep.join("end").to_string_lossy().into_owned();
    expect("mkdir", Path::new(&format!("...{}", long.get(long.len() - 509..).unwrap_or_default())))?;
    for dir in ["above/zone/made", "over/bucket/made"] {
        fs::create_dir(root.join(dir))?;
        expect("mkdir", &root.join(dir))?;
    }

    let view = add_view(&mut fixture)?;
    fs::create_dir(view.join("above/zone/by-bob"))?;
    ensure!(field(&expect("mkdir", &view.join("above/zone/by-bob"))?, "agent") == "user:bob", "the agent is wrong");
    let run = fixture.mount.program().args(["run", "--agent", "fixer", "--write", "above", "--", "mkdir", "above/run"]);
    run.within(&root).ok()?;
    let line = expect("mkdir", &root.join("above/run"))?;
    ensure!([field(&line, "agent"), field(&line, "process")] == ["agent:fixer", "(sandbox)"], "{line}");
    let token = fixture.mount.program().args(["token", "create", "bob"]).within(&root).ok()?;
    for command in ["trace", "top"] {
        let ended = fixture.command(&[command], &root).env("NEXUS_TOKEN", token.trim()).run()?;
        ensure!(ended.code == 1 && ended.err.contains("needs the level admin") && ended.out.is_empty(), "{ended:?}");
    }
    fixture.command(&["umount"], &view).ok()?;
    fixture.finish_with(&root)?;
    watch.finish()
}

fn slow_trace(lab: &Lab) -> Check {
    /// More than the queue, the socket and the pipe hold.
    const WRITES: u64 = 25_000;
    let fixture = Fixture::new(lab)?;
    let file = File::create(fixture.first.join("file"))?;
    let mut watch = Watch::start(lab, &fixture, &["trace"])?;
    (0..WRITES).try_for_each(|_| file.write_all_at(b"x", 0))?;
    drop(file);
    let (mut shown, mut lost) = (0, 0);
    watch.until(|line| {
        shown += u64::from(field(line, "operation") == "write");
        lost += number(line, "lost");
        shown > 0 && shown + lost >= WRITES
    })?;
    ensure!(lost > 0, "{shown} requests were shown and {lost} lost");
    fixture.finish()?;
    watch.finish()
}

fn top(lab: &Lab) -> Check {
    let mut fixture = Fixture::new(lab)?;
    let view = add_view(&mut fixture)?;
    let (path, process) = (view.join("file"), format!("[{}]", std::process::id()));
    let mut watch = Watch::start(lab, &fixture, &["top", "--interval", "100ms", "--rows", "100"])?;
    let file = File::create(&path)?;
    (0..10).try_for_each(|block| file.write_all_at(&[1; 4096], block * 4096))?;
    drop(file);
    let mut total = 0;
    let reports = watch.until(|report| {
        total += report.get("total").map_or(0, |load| number(load, "written_bytes"));
        total >= 40_960
    })?;
    let path = path.to_string_lossy();
    for (table, name) in [("operations", "write"), ("processes", &process), ("agents", "user:bob"), ("paths", &path)] {
        let rows = reports.iter().filter_map(|report| report.get(table)?.as_array()).flatten();
        let rows = rows.filter(|row| field(row, "name").ends_with(name) && number(row, "max_ns") > 0);
        ensure!(rows.map(|row| number(row, "written_bytes")).sum::<u64>() == 40_960, "{name}: {reports:?}");
    }
    let text = fixture.command(&["top", "--interval", "100ms", "--count", "2"], &fixture.first).ok()?;
    ensure!(text.matches("total\n").count() == 2 && !text.contains('\x1b'), "{text}");
    fixture.finish()?;
    watch.finish()
}
