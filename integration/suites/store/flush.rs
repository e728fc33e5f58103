//! Waiting until content is in its store: of a part of a volume, of all of it, and for less long
//! than it takes.

use std::fs;
use std::io::{BufRead, BufReader, Read};
use std::process::{Command, Stdio};
use std::time::Instant;

use rustix::process::Signal;

use super::Far;
use nexus_harness::failure::{Check, During, Stop, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::mount::is_all;
use nexus_harness::mount::signal;
use nexus_harness::report::Case;
use nexus_harness::tool::{Tool, wait_until};
use nexus_harness::transport::Transport;

/// System calls, as /proc numbers them.
const READ: &str = "0";
const FSYNC: &str = "74";
const FDATASYNC: &str = "75";

/// The cases.
pub fn cases() -> Vec<Case> {
    vec![
        Case::new("a flush of a directory waits for what is below it", below),
        Case::new("a flush can be cut short, and sending goes on", cut_short),
        Case::new("whoever waits for a silent server can be killed", killed),
        Case::new("who is killed before the daemon has its request waits for no server", killed_early),
        Case::new("a program's timer does not end its fsync", timer),
        Case::new("a crowd that waits for a silent server stops nobody else", |lab| crowd(lab, None)),
        Case::new("nor does a crowd over the device", |lab| crowd(lab, Some(Transport::Device))),
    ]
}

/// Bytes of a file that are only here.
fn only_here(far: &Far, name: &str) -> Check<u64> {
    let path = far.mount.point().join(name);
    let said = Tool::new("getfattr").args(["--only-values", "-n", "nexus.pending"]).arg(path).ok()?;
    Ok(said.trim().parse()?)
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
    let mut far = Far::new(lab, "store")?;
    let point = far.mount.point().to_owned();
    fs::create_dir_all(point.join("dir/sub"))?;
    // Nothing is sent by itself before it was counted.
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
    ensure!(first == "0 B of 40 MiB sent\n" && rest.ends_with("40 MiB of 40 MiB sent\n"), "it said {first}{rest}");
    ensure!(only_here(&far, "dir/sub/wanted")? == 0, "a part of the file is only here");
    // What is elsewhere is not waited for, and could not be sent.
    far.server.signal(Signal::STOP)?;
    let other = far.file("other", 3 << 20)?;
    let flush = |path: &str| Tool::new(&lab.binary).arg("flush").arg(point.join(path)).run();
    let done = flush("dir")?;
    ensure!(done.code == 0 && done.out.contains("nothing of"), "flush said {:?} {:?}", done.out, done.err);
    ensure!(only_here(&far, "other")? == 3 << 20, "the other file is there, though the server is suspended");
    far.server.signal(Signal::CONT)?;
    let done = flush("other")?;
    ensure!(done.code == 0 && only_here(&far, "other")? == 0, "flush said {:?}", done.err);
    let nothing = flush("nobody")?;
    ensure!(nothing.code == 1 && nothing.err.contains("there is no /"), "flush said {:?}", nothing.err);
    // The mount point is everything.
    fs::write(point.join("last"), "last")?;
    let done = flush("")?;
    ensure!(done.code == 0 && far.counter(lab, "waiting_bytes")? == 0, "flush said {:?}", done.err);
    far.remount_empty()?;
    far.expect("dir/sub/wanted", &wanted)?;
    far.expect("other", &other)?;
    far.finish()
}

fn cut_short(lab: &Lab) -> Check {
    let far = Far::new(lab, "store")?;
    far.file("large", 20 << 20)?;
    far.server.signal(Signal::STOP)?;
    for path in ["large", ""] {
        let target = far.mount.point().join(path);
        let mut flush = Command::new(&lab.binary);
        let flush = flush.arg("flush").arg(&target).stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?;
        wait_until("flush takes signals", super::PROMPT, || takes_interrupts(flush.id()))?;
        signal(flush.id(), Signal::INT)?;
        let done = flush.wait_with_output()?;
        let said = String::from_utf8_lossy(&done.stderr);
        ensure!(done.status.code() == Some(130), "it ended with {}: {said}", done.status);
        ensure!(said.contains("not waiting any more") && said.contains("goes on sending"), "it said {said:?}");
    }
    far.server.signal(Signal::CONT)?;
    wait_until("what was flushed arrives by itself", super::PATIENCE, || Ok(far.counter(lab, "waiting_bytes")? == 0))?;
    far.finish()
}

/// Programs that read from a silent server, or wait until it has what they wrote, end by Ctrl-C and SIGKILL at
/// once, not when the request has been given up; what they left goes on.
fn killed(lab: &Lab) -> Check {
    let mut far = Far::new(lab, "store")?;
    let sent = far.file("sent", 4 << 20)?;
    far.flush(lab)?;
    far.remount_empty()?;
    far.server.signal(Signal::STOP)?;
    let programs: [(&str, &[&str]); 3] = [
        // Neither catches SIGINT, as dd does; and what reads with O_DIRECT, the kernel has wait for its answer.
        ("head", &["-c", "4096", "sent"]),
        ("tail", &["-c", "65536", "sent"]),
        ("dd", &["if=/dev/zero", "of=new", "bs=64k", "count=1", "conv=fsync"]),
    ];
    for (program, arguments) in programs {
        for ends in [Signal::INT, Signal::KILL] {
            let mut command = Command::new(program);
            let command = command.args(arguments).current_dir(far.mount.point());
            let mut waits = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
            // In the kernel, and there for long enough to be at the request that does not come back.
            let sleeps = || is_in(waits.id(), &[READ, FSYNC, FDATASYNC]);
            wait_until("the program waits", super::PROMPT, sleeps)?;
            let began = Instant::now();
            signal(waits.id(), ends)?;
            wait_until("the program has ended", super::PROMPT, || Ok(waits.try_wait()?.is_some()))
                .during(format!("{program} {arguments:?} and {ends:?}"))?;
            println!("        {arguments:?} ended {:?} after {ends:?}", began.elapsed());
        }
    }
    far.server.signal(Signal::CONT)?;
    far.expect("sent", &sent)?;
    far.flush(lab)?;
    far.expect("new", &vec![0; 64 << 10])?;
    far.finish()
}

/// Over io_uring the kernel sends no INTERRUPT for a signal that comes before the daemon has taken the request.
fn killed_early(lab: &Lab) -> Check {
    const PROGRAM: &str = "import os; f = os.open('new', os.O_CREAT | os.O_WRONLY); os.write(f, b'new')\n\
                           os.write(1, b'.'); os.read(0, 1); os.fsync(f)";
    let far = Far::new(lab, "store")?;
    let daemon = far.mount.pid()?;
    far.server.signal(Signal::STOP)?;
    let mut python = Command::new("python3");
    let python = python.args(["-c", PROGRAM]).current_dir(far.mount.point());
    let mut waits = python.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    waits.stdout.as_mut().ok_or_else(|| Stop::Failed("no stdout".to_owned()))?.read_exact(&mut [0])?;
    signal(daemon, Signal::STOP)?;
    wait_until("the daemon is suspended", super::PATIENCE, || is_all(daemon, &['T']))?;
    drop(waits.stdin.take());
    wait_until("the program waits", super::PATIENCE, || is_in(waits.id(), &[FSYNC]))?;
    waits.kill()?;
    wait_until("the program has noticed", super::PATIENCE, || is_all(waits.id(), &['D', 'Z']))?;
    signal(daemon, Signal::CONT)?;
    wait_until("the program has ended", super::PROMPT, || Ok(waits.try_wait()?.is_some()))?;
    far.server.signal(Signal::CONT)?;
    far.flush(lab)?;
    far.expect("new", b"new")?;
    far.finish()
}

/// Databases and git catch SIGALRM and SIGHUP, and go on. By the C library, as Python would call again after EINTR.
fn timer(lab: &Lab) -> Check {
    const PROGRAM: &str = "import ctypes, os, signal; f = os.open('new', os.O_CREAT | os.O_WRONLY)\n\
        os.write(f, bytes(3 << 20)); signal.signal(signal.SIGALRM, lambda *_: None)\n\
        signal.setitimer(signal.ITIMER_REAL, 0.05); assert ctypes.CDLL(None).fsync(f) == 0";
    let far = Far::new(lab, "store")?;
    far.mount
        .program()
        .args(["store", "set", "default", "--upload-limit", "1M", "--mount"])
        .arg(far.mount.point())
        .ok()?;
    Tool::python(PROGRAM).within(far.mount.point()).ok()?;
    far.finish()
}

/// More programs wait than there are threads for requests as a rule, and than the kernel would read ahead for.
fn crowd(lab: &Lab, transport: Option<Transport>) -> Check {
    const READERS: usize = 200;
    let mut far = Far::new(lab, "store")?;
    let files = (0..READERS).map(|number| far.file(&number.to_string(), 100_000)).collect::<Check<Vec<_>>>()?;
    far.flush(lab)?;
    far.mount = far.mount.over(transport);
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
        let worked = work.limit_s(3 * super::PROMPT.as_secs()).ok();
        far.server.signal(Signal::CONT)?;
        for (reader, content) in readers.into_iter().zip(files) {
            ensure!(matches!(reader.join(), Ok(Ok(read)) if read == content), "who has waited did not get the file");
        }
        worked
    })?;
    drop(opened);
    far.finish()
}
