//! Changes to an attached bucket that are slow, or that the bucket rejects.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};
use std::time::Instant;

use rustix::process::Signal;

use super::{Fixture, PROMPT, TIMEOUT, attachment_number, expect};
use nexus_harness::case::Case;
use nexus_harness::failure::{Check, During, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::mount::{is_mount_point, signal};
use nexus_harness::tool::{Tool, wait_until};

/// The cases of this module.
pub fn cases() -> Vec<Case> {
    vec![
        Case::new("a file closed while the server is down is uploaded later", kept),
        Case::new("a process that waits for an unresponsive bucket can be killed", killed),
        Case::new("a long upload blocks no other file", beside),
        Case::new("a denied change gives EACCES and stays pending", denied),
        Case::new("flush uploads a file that is still open", open_log),
    ]
}

fn kept(lab: &Lab) -> Check {
    let mut bench = Fixture::new(lab)?;
    fs::write(bench.in_bucket("first"), "first")?;
    bench.attach("bucket/shared", &["--refresh", "60"]).ok()?;
    expect(&bench.mounted("first"), b"first")?;
    bench.server.stop()?;
    // Write from a separate process: this one's children would block when they close the inherited file.
    let output = Tool::shell("printf late | tee first").within(bench.mounted("")).run()?;
    ensure!(output.err.contains("Input/output error"), "close did not report the failed upload: {output:?}");
    bench.mount.kill()?;
    bench.mount.start()?;
    wait_until("it is attached again", TIMEOUT, || is_mount_point(&bench.mounted("")))?;
    expect(&bench.mounted("first"), b"late")?;
    let pending =
        Tool::new("getfattr").args(["--only-values", "-n", "nexus.pending"]).arg(bench.mounted("first")).ok()?;
    ensure!(pending == "4", "{pending} bytes are reported as pending");
    let refused = bench.mount.program().arg("detach").arg(bench.mounted("")).run()?;
    ensure!(refused.code != 0 && refused.err.contains("--discard"), "{refused:?}");
    let left = bench.mount.program().arg("umount").arg(bench.mount.point()).run()?;
    ensure!(left.code == 0 && left.err.contains("1 file pending upload"), "{left:?}");
    bench.mount.ended()?;
    bench.mount.start()?;
    ensure!(waits(&bench)?, "status does not report the pending file");
    bench.server.resume()?;
    wait_until("it is stored", TIMEOUT, || Ok(!waits(&bench)?))?;
    expect(&bench.in_bucket("first"), b"late")?;
    bench.finish()
}

fn open_log(lab: &Lab) -> Check {
    let bench = Fixture::attached(lab)?;
    // A child of this process would close an inherited file, and so upload it.
    let program = "import os; f = os.open('log', os.O_CREAT | os.O_WRONLY)\n\
                   while line := os.read(0, 99): os.write(f, line); print(flush=True)";
    let mut python = Command::new("python3");
    python.args(["-c", program]).current_dir(bench.mounted(""));
    let mut child = python.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    let (Some(mut input), Some(output)) = (child.stdin.take(), child.stdout.take()) else { fail!("no pipes") };
    let mut answers = BufReader::new(output).lines();
    let mut log = String::new();
    for _ in 0..2 {
        input.write_all(b"order\n")?;
        answers.next();
        log += "order\n";
        bench.mount.program().arg("flush").arg(bench.mount.point()).ok()?;
        expect(&bench.in_bucket("log"), log.as_bytes())?;
    }
    drop(input);
    child.wait()?;
    bench.finish()
}

fn waits(bench: &Fixture) -> Check<bool> {
    Ok(attachment_number(bench, "/waiting_files")? > 0)
}

fn killed(lab: &Lab) -> Check {
    let bench = Fixture::new(lab)?;
    bench.attach("bucket/shared", &["--refresh", "60"]).ok()?;
    // The last program closes its file by exiting.
    for (name, call) in [("a", "os.close(f)"), ("b", "os.fsync(f)"), ("c", "os.unlink('c')"), ("d", "signal.pause()")] {
        let program = format!(
            "import os, signal; f = os.open('{name}', os.O_CREAT | os.O_WRONLY); os.write(f, b'new')\n\
             print(flush=True); os.read(0, 1); print(flush=True); {call}"
        );
        let mut python = Command::new("python3");
        python.args(["-c", &program]).current_dir(bench.mounted(""));
        let mut child = python.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let Some(mut lines) = child.stdout.take().map(|out| BufReader::new(out).lines()) else { fail!("no stdout") };
        lines.next();
        bench.server.signal(Signal::STOP)?;
        drop(child.stdin.take());
        lines.next();
        let stat = format!("/proc/{}/stat", child.id());
        wait_until("the program waits", PROMPT, || Ok(fs::read_to_string(&stat)?.contains(") S ")))
            .during(format!("{call}: {:?}", fs::read_to_string(&stat)))?;
        signal(child.id(), Signal::TERM)?;
        wait_until("the program has exited", PROMPT, || Ok(child.try_wait()?.is_some())).during(call)?;
        bench.server.signal(Signal::CONT)?;
        wait_until("its pending change is uploaded", TIMEOUT, || Ok(!waits(&bench)?))?;
    }
    ["a", "b", "d"].iter().try_for_each(|name| expect(&bench.in_bucket(name), b"new"))?;
    bench.finish()
}

fn beside(lab: &Lab) -> Check {
    let bench = Fixture::attached(lab)?;
    let limit =
        |rate| bench.mount.program().args(["store", "set"]).arg(bench.mounted("")).args(["--upload-limit", rate]).ok();
    let shell = |line: &str| Tool::shell(line).within(bench.mounted("")).ok();

    limit("200K")?;
    let before = attachment_number(&bench, "/store/puts")?;
    let took = std::thread::scope(|scope| -> Check<_> {
        // Write from a separate process: this one's children would also close the file.
        let write = Tool::python("with open('large', 'wb') as f: f.write(bytes(6 << 20))").within(bench.mounted(""));
        let writer = scope.spawn(|| write.ok());
        wait_until("the upload has begun", TIMEOUT, || Ok(attachment_number(&bench, "/store/puts")? > before))?;
        let start_time = Instant::now();
        shell("head -c 1 large; mv first second; cat second; echo x > third; rm third")?;
        let took = start_time.elapsed();
        limit("none")?;
        ensure!(matches!(writer.join(), Ok(Ok(_))), "the large file was not stored");
        Ok(took)
    })?;
    ensure!(took < 2 * PROMPT, "other files waited {took:?} for an upload of 30 s");
    expect(&bench.in_bucket("large"), &vec![0; 6 << 20])?;
    bench.finish()
}

fn denied(lab: &Lab) -> Check {
    let reader = [("AWS_ACCESS_KEY_ID", "nexus-reader"), ("AWS_SECRET_ACCESS_KEY", "nexus-reader")];
    let bench = Fixture::with_variables(lab, &reader)?;
    fs::write(bench.in_bucket("first"), "first")?;
    bench.attach("bucket/shared", &["--refresh", "0"]).ok()?;
    for line in ["rm first", "mkdir d", "mv first second", "echo x | tee first"] {
        let output = Tool::shell(line).within(bench.mounted("")).run()?;
        ensure!(output.err.contains("Permission denied"), "{line}: {output:?}");
    }
    expect(&bench.in_bucket("first"), b"first")?;
    expect(&bench.mounted("first"), b"x\n")?;
    ensure!(waits(&bench)?, "status does not report the refused file");
    bench.mount.program().args(["detach", "--discard"]).arg(bench.mounted("")).ok()?;
    bench.attach("bucket/shared", &[]).ok()?;
    expect(&bench.mounted("first"), b"first")?;
    bench.finish()
}
