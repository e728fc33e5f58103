//! Waiting for uploads with `flush` and fsync, and interrupting the wait.

use std::fs;
use std::io::{BufRead, BufReader, Read};
use std::process::{Command, Stdio};
use std::time::Instant;

use rustix::process::Signal;

use super::RemoteVolume;
use nexus_harness::case::Case;
use nexus_harness::failure::{Check, During, Stop, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::mount::is_all;
use nexus_harness::mount::signal;
use nexus_harness::tool::{Tool, wait_until};
use nexus_harness::transport::Transport;

/// System call numbers, as /proc shows them on x86-64.
const READ: &str = "0";
const FSYNC: &str = "74";
const FDATASYNC: &str = "75";

/// The cases of this module.
pub fn cases() -> Vec<Case> {
    vec![
        Case::new("a flush of a directory waits only for its subtree", below),
        Case::new("a flush can be interrupted, and the upload continues", interrupted),
        Case::new("a process that waits for an unresponsive server can be killed", killed),
        Case::new("a process killed before the daemon reads its request does not wait for the server", killed_early),
        Case::new("a program's timer does not interrupt its fsync", timer),
        Case::new("many blocked readers do not stall other requests", |lab| many_blocked_readers(lab, None)),
        Case::new("many blocked readers do not stall other requests over /dev/fuse", |lab| {
            many_blocked_readers(lab, Some(Transport::Device))
        }),
    ]
}

/// The bytes of a file that are pending upload.
fn pending_bytes(far: &RemoteVolume, name: &str) -> Check<u64> {
    let path = far.mount.point().join(name);
    let output = Tool::new("getfattr").args(["--only-values", "-n", "nexus.pending"]).arg(path).ok()?;
    Ok(output.trim().parse()?)
}

/// Whether a process has a handler for SIGINT.
fn takes_interrupts(pid: u32) -> Check<bool> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let caught = status.lines().find_map(|line| line.strip_prefix("SigCgt:")).unwrap_or_default();
    Ok(u64::from_str_radix(caught.trim(), 16)? & 1 << (Signal::INT.as_raw() - 1) != 0)
}

/// Whether a process sleeps in one of these system calls.
fn is_in(pid: u32, calls: &[&str]) -> Check<bool> {
    let call = fs::read_to_string(format!("/proc/{pid}/syscall"))?;
    Ok(call.split(' ').next().is_some_and(|number| calls.contains(&number)))
}

fn below(lab: &Lab) -> Check {
    let mut far = RemoteVolume::new(lab, "store")?;
    let point = far.mount.point().to_owned();
    fs::create_dir_all(point.join("dir/sub"))?;
    // Keep the background upload from finishing before `flush` has counted the bytes.
    far.server.signal(Signal::STOP)?;
    let wanted = far.file("dir/sub/wanted", 40 << 20)?;
    let mut command = Command::new(&lab.binary);
    let command = command.arg("flush").arg(point.join("dir")).stdout(Stdio::null()).stderr(Stdio::piped());
    let mut process = command.spawn()?;
    let mut lines = BufReader::new(process.stderr.take().ok_or_else(|| Stop::Failed("no stderr".to_owned()))?);
    let mut first = String::new();
    lines.read_line(&mut first)?;
    far.server.signal(Signal::CONT)?;
    let mut rest = String::new();
    lines.read_to_string(&mut rest)?;
    let ended = process.wait()?;
    ensure!(ended.success(), "flush ended with {ended}: {first}{rest}");
    ensure!(
        first == "0 B of 40 MiB sent\n" && rest.ends_with("40 MiB of 40 MiB sent\n"),
        "unexpected output: {first}{rest}"
    );
    ensure!(pending_bytes(&far, "dir/sub/wanted")? == 0, "part of the file is still pending upload");
    // Content outside the directory is not waited for. It could not be uploaded now.
    far.server.signal(Signal::STOP)?;
    let other = far.file("other", 3 << 20)?;
    let flush = |path: &str| Tool::new(&lab.binary).arg("flush").arg(point.join(path)).run();
    let done = flush("dir")?;
    ensure!(
        done.code == 0 && done.out.contains("no uploads pending for"),
        "flush printed {:?} {:?}",
        done.out,
        done.err
    );
    ensure!(pending_bytes(&far, "other")? == 3 << 20, "the other file was uploaded, although the server is suspended");
    far.server.signal(Signal::CONT)?;
    let done = flush("other")?;
    ensure!(done.code == 0 && pending_bytes(&far, "other")? == 0, "flush printed {:?}", done.err);
    let nothing = flush("nobody")?;
    ensure!(nothing.code == 1 && nothing.err.contains("/nobody does not exist"), "flush printed {:?}", nothing.err);
    // Flushing the mount point flushes everything.
    fs::write(point.join("last"), "last")?;
    let done = flush("")?;
    ensure!(done.code == 0 && far.counter("waiting_bytes")? == 0, "flush printed {:?}", done.err);
    far.remount_empty()?;
    far.expect("dir/sub/wanted", &wanted)?;
    far.expect("other", &other)?;
    far.finish()
}

fn interrupted(lab: &Lab) -> Check {
    let far = RemoteVolume::new(lab, "store")?;
    far.file("large", 20 << 20)?;
    far.server.signal(Signal::STOP)?;
    for path in ["large", ""] {
        let target = far.mount.point().join(path);
        let mut flush = Command::new(&lab.binary);
        let flush = flush.arg("flush").arg(&target).stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?;
        wait_until("flush handles SIGINT", super::PROMPT, || takes_interrupts(flush.id()))?;
        signal(flush.id(), Signal::INT)?;
        let done = flush.wait_with_output()?;
        let output = String::from_utf8_lossy(&done.stderr);
        ensure!(done.status.code() == Some(130), "it ended with {}: {output}", done.status);
        ensure!(output.contains("interrupted") && output.contains("keeps uploading"), "unexpected output: {output:?}");
    }
    far.server.signal(Signal::CONT)?;
    wait_until("the upload completes in the background", super::TIMEOUT, || Ok(far.counter("waiting_bytes")? == 0))?;
    far.finish()
}

/// SIGINT and SIGKILL end a program at once while it reads from, or syncs to, an unresponsive server. It does not wait
/// for the request to time out, and its upload continues.
fn killed(lab: &Lab) -> Check {
    let mut far = RemoteVolume::new(lab, "store")?;
    let sent = far.file("sent", 4 << 20)?;
    far.flush(lab)?;
    far.remount_empty()?;
    far.server.signal(Signal::STOP)?;
    let programs: [(&str, &[&str]); 3] = [
        // Unlike dd, these two do not catch SIGINT. O_DIRECT is avoided because Linux always waits for such a read.
        ("head", &["-c", "4096", "sent"]),
        ("tail", &["-c", "65536", "sent"]),
        ("dd", &["if=/dev/zero", "of=new", "bs=64k", "count=1", "conv=fsync"]),
    ];
    for (program, arguments) in programs {
        for ends in [Signal::INT, Signal::KILL] {
            let mut command = Command::new(program);
            let command = command.args(arguments).current_dir(far.mount.point());
            let mut waits = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
            // Wait until the program is blocked in the system call whose request gets no response.
            let sleeps = || is_in(waits.id(), &[READ, FSYNC, FDATASYNC]);
            wait_until("the program waits", super::PROMPT, sleeps)?;
            let start_time = Instant::now();
            signal(waits.id(), ends)?;
            wait_until("the program has exited", super::PROMPT, || Ok(waits.try_wait()?.is_some()))
                .during(format!("{program} {arguments:?} and {ends:?}"))?;
            println!("        {arguments:?} ended {:?} after {ends:?}", start_time.elapsed());
        }
    }
    far.server.signal(Signal::CONT)?;
    far.expect("sent", &sent)?;
    far.flush(lab)?;
    far.expect("new", &vec![0; 64 << 10])?;
    far.finish()
}

/// Over io_uring, Linux sends no INTERRUPT for a signal that arrives before the daemon has taken the request.
fn killed_early(lab: &Lab) -> Check {
    const PROGRAM: &str = "import os; f = os.open('new', os.O_CREAT | os.O_WRONLY); os.write(f, b'new')\n\
                           os.write(1, b'.'); os.read(0, 1); os.fsync(f)";
    let far = RemoteVolume::new(lab, "store")?;
    let daemon = far.mount.pid()?;
    far.server.signal(Signal::STOP)?;
    let mut python = Command::new("python3");
    let python = python.args(["-c", PROGRAM]).current_dir(far.mount.point());
    let mut waits = python.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    waits.stdout.as_mut().ok_or_else(|| Stop::Failed("no stdout".to_owned()))?.read_exact(&mut [0])?;
    signal(daemon, Signal::STOP)?;
    drop(waits.stdin.take());
    wait_until("the program waits", super::TIMEOUT, || is_in(waits.id(), &[FSYNC]))?;
    waits.kill()?;
    wait_until("the program has noticed", super::TIMEOUT, || is_all(waits.id(), &['D', 'Z']))?;
    signal(daemon, Signal::CONT)?;
    wait_until("the program has exited", super::PROMPT, || Ok(waits.try_wait()?.is_some()))?;
    far.server.signal(Signal::CONT)?;
    far.flush(lab)?;
    far.expect("new", b"new")?;
    far.finish()
}

/// Databases and git catch SIGALRM and SIGHUP and continue. The test calls libc directly, because Python would retry
/// after EINTR.
fn timer(lab: &Lab) -> Check {
    const PROGRAM: &str = "import ctypes, os, signal; f = os.open('new', os.O_CREAT | os.O_WRONLY)\n\
        os.write(f, bytes(3 << 20)); signal.signal(signal.SIGALRM, lambda *_: None)\n\
        signal.setitimer(signal.ITIMER_REAL, 0.05); assert ctypes.CDLL(None).fsync(f) == 0";
    let far = RemoteVolume::new(lab, "store")?;
    far.mount
        .program()
        .args(["store", "set", "default", "--upload-limit", "1M", "--mount"])
        .arg(far.mount.point())
        .ok()?;
    Tool::python(PROGRAM).within(far.mount.point()).ok()?;
    far.finish()
}

/// More readers block than there are request threads by default, and than Linux allows background requests.
fn many_blocked_readers(lab: &Lab, transport: Option<Transport>) -> Check {
    const READERS: usize = 200;
    let mut far = RemoteVolume::new(lab, "store")?;
    let files = (0..READERS).map(|number| far.file(&number.to_string(), 100_000)).collect::<Check<Vec<_>>>()?;
    far.flush(lab)?;
    far.mount = far.mount.with_transport(transport);
    far.remount_empty()?;
    far.server.signal(Signal::STOP)?;
    let opened = (0..READERS).map(|number| fs::File::open(far.mount.point().join(number.to_string())));
    let opened = opened.collect::<Result<Vec<_>, _>>()?;
    let begun = std::sync::Barrier::new(READERS + 1);
    std::thread::scope(|scope| {
        let read = |mut file: &fs::File| {
            let mut read = Vec::new();
            begun.wait();
            file.read_to_end(&mut read).map(|_| read)
        };
        let readers: Vec<_> = opened.iter().map(|file| scope.spawn(move || read(file))).collect();
        begun.wait();
        let work = Tool::shell("for i in $(seq 30); do echo $i > new$i; grep $i new$i; done").within(far.mount.point());
        let worked = work.timeout_s(3 * super::PROMPT.as_secs()).ok();
        far.server.signal(Signal::CONT)?;
        for (reader, content) in readers.into_iter().zip(files) {
            ensure!(matches!(reader.join(), Ok(Ok(read)) if read == content), "a blocked reader did not get its file");
        }
        worked
    })?;
    drop(opened);
    far.finish()
}
