//! `ls`, `cat`, `cp` and `rm` against a server.

use std::ffi::OsStr;
use std::fs::{self, Permissions};
use std::io::Write;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, During, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::mount::signal;
use nexus_harness::random::Random;
use nexus_harness::remote::{Server, TIMEOUT};
use nexus_harness::tool::{Tool, wait_until};
use nexus_harness::{status, tree};
use rustix::process::Signal;
use serde_json::{Value, json};

pub fn cases() -> Vec<Case> {
    vec![
        Case::new("file commands: a tree is uploaded, listed, downloaded and removed", round_trip),
        Case::new("file commands: bad arguments and missing rights change nothing", refusals),
        Case::new("file commands: a download never writes through a link", links_lead_nowhere),
        Case::new("file commands: a failed copy leaves the old file", failed_copies),
    ]
}

/// A server, and a local directory in which an editor of the whole volume runs commands.
struct Setup {
    server: Server,
    token: PathBuf,
    local: PathBuf,
}

impl Setup {
    fn new(lab: &Lab) -> Check<Setup> {
        let server = Server::start(lab)?;
        Ok(Setup { token: server.user("ann", "editor", "/")?, local: server.scratch.subdir("local")?, server })
    }

    fn command(&self, line: &str) -> Tool {
        self.server.remote_command(&self.token, line.split(' ')).within(&self.local)
    }

    fn prints(&self, line: &str, expected: &str) -> Check {
        let output = self.command(line).ok().during(line)?;
        ensure!(output == expected, "{line}: expected {expected:?}, got {output:?}");
        Ok(())
    }

    fn fails(&self, line: &str, message: &str) -> Check {
        let ended = self.command(line).run()?;
        ensure!(ended.code == 1 && ended.err.contains(message), "{line}: status {}: {}", ended.code, ended.tail());
        Ok(())
    }

    fn put(&self, path: &str, content: &str) -> Check {
        self.command(&format!("cp - nexus:{path}")).input(content.into()).ok().map(drop)
    }
}

fn same_trees(left: &Path, right: &Path) -> Check {
    let differences = tree::differences(&tree::read(left)?, &tree::read(right)?, |_, _| true);
    ensure!(differences.is_empty(), "{}", differences.join("\n"));
    Ok(())
}

fn round_trip(lab: &Lab) -> Check {
    let setup = Setup::new(lab)?;
    let top = setup.local.join("top");
    fs::create_dir_all(top.join("sub/empty"))?;
    fs::write(top.join("sub/large"), Random::new(1).bytes(3_000_001))?;
    fs::write(top.join(OsStr::from_bytes(b"odd\n\x1b[2J\xff")), "")?;
    fs::write(top.join("run"), "text")?;
    symlink("run", top.join("link"))?;
    ["run", "sub"].iter().try_for_each(|name| fs::set_permissions(top.join(name), Permissions::from_mode(0o700)))?;

    setup.prints("cp -r top nexus:", "")?;
    setup.prints("ls top", "link\nodd\\n\\x1b[2J\\xff\nrun\nsub\n")?;
    setup.prints("ls -R nexus:/top/sub top/link", "/top/sub/empty\n/top/sub/large\ntop/link\n")?;
    let long = setup.command("ls -l top").ok()?;
    ensure!(long.contains("\n-rwx------ ") && long.contains(" link -> run\n") && !long.contains('\x1b'), "{long}");
    let listed: Value = status::parse(&setup.command("ls --json top").ok()?)?;
    let found = ["/0/kind", "/0/target", "/2/path", "/2/size_bytes", "/2/mode"].map(|key| listed.pointer(key));
    ensure!(json!(found) == json!(["symlink", "run", "top/run", 4, 0o700]), "{listed}");
    setup.prints("cat top/link /top/run", "texttext")?;

    setup.prints("cp -r nexus:top nexus:copy", "")?;
    setup.prints("cp -r nexus:copy back", "")?;
    same_trees(&top, &setup.local.join("back"))?;
    setup.prints("cp -r nexus:top/. back", "")?;
    same_trees(&top, &setup.local.join("back"))?;

    setup.put("top/run", "piped")?;
    setup.prints("cp nexus:top/run -", "piped")?;
    let local = setup.server.ok("ls -l /top/run")?;
    ensure!(local.contains("\n-rwx------ "), "through the local daemon: {local}");
    setup.prints("rm top/link", "")?;
    setup.prints("rm -rf top missing copy/", "")?;
    setup.prints("ls", "")?;
    setup.server.finish([])
}

fn refusals(lab: &Lab) -> Check {
    let mut setup = Setup::new(lab)?;
    fs::create_dir(setup.local.join("d"))?;
    fs::write(setup.local.join("d/f"), "kept")?;
    setup.prints("cp -r d nexus:/", "")?;
    setup.put("secret", "")?;
    for (line, message) in [
        ("cp d/f g", "neither d/f nor g is in Nexus"),
        ("cp d nexus:e", "use -r"),
        ("cp d/f nexus:e/", "no such directory"),
        ("cp d/f d/f nexus:d/f", "no such directory"),
        ("cp - nexus:d", "needs a file name"),
        ("cp -r nexus:d nexus:d/e", "the target is inside it"),
        ("cp -r d nexus:d/f", "another type"),
        ("cp nexus:missing d/f", "cannot read nexus:missing: No such file"),
        ("cat d", "Is a directory"),
        ("ls missing\x1b", "cannot list missing\\x1b: No such file"),
        ("rm d", "use -r"),
        ("rm missing", "No such file"),
        ("rm -rf / d/.. d/.", "cannot be removed"),
    ] {
        setup.fails(line, message)?;
    }
    setup.prints("ls -R", "/d\n/d/f\n/secret\n")?;
    let partial = setup.command("cat missing d/f").run()?;
    ensure!((partial.code, partial.out.as_str()) == (1, "kept"), "{}", partial.tail());

    setup.token = setup.server.user("bob", "viewer", "/d")?;
    setup.fails("cat secret", "No such file")?;
    setup.fails("cp d/f nexus:d/f", "Permission denied")?;
    setup.fails("rm -rf d", "Permission denied")?;
    setup.prints("ls -R", "/d\n/d/f\n")?;
    let as_bob = setup.server.ok("ls --as user:bob")?;
    ensure!(as_bob == "d\n" && fs::read(setup.local.join("d/f"))? == b"kept", "{as_bob}");
    setup.server.finish([])
}

/// The server first has links to the client's files, and then a directory and a file of the same names.
fn links_lead_nowhere(lab: &Lab) -> Check {
    let setup = Setup::new(lab)?;
    let [outside, links, files] = ["outside", "links", "files"].map(|name| setup.local.join(name));
    [&outside, &links, &files.join("dir")].iter().try_for_each(fs::create_dir_all)?;
    fs::write(outside.join("f"), "mine")?;
    symlink(&outside, links.join("dir"))?;
    symlink(outside.join("f"), links.join("file"))?;
    ["dir/f", "dir/new", "file"].iter().try_for_each(|name| fs::write(files.join(name), "theirs"))?;
    setup.prints("cp -r links files nexus:/", "")?;

    setup.prints("cp -r nexus:links target", "")?;
    setup.fails("cp -r nexus:files/. target", "target/dir: it is a symbolic link")?;
    setup.fails("cp -r nexus:files/dir target", "target/dir: it is a symbolic link")?;
    setup.fails("cp nexus:files/file target/file", "target/file: it is a symbolic link")?;
    setup.fails("cp -r nexus:links/dir planted", "No such file")?;
    ensure!(fs::read_dir(&outside)?.count() == 1 && fs::read(outside.join("f"))? == b"mine", "a link was followed");
    same_trees(&links, &setup.local.join("target"))?;
    setup.server.finish([])
}

fn failed_copies(lab: &Lab) -> Check {
    let setup = Setup::new(lab)?;
    setup.put("f", &"x".repeat(100_000))?;
    fs::write(setup.local.join("f"), "old")?;
    let address = setup.server.address();
    let limited = Tool::shell(r#"trap '' XFSZ; ulimit -f 1; exec "$NEXUS" --token-file "$TOKEN" cp nexus:f f"#);
    let limited = limited.env("NEXUS", &lab.binary).env("TOKEN", &setup.token).env("NEXUS_SERVER", address);
    let ended = limited.within(&setup.local).run()?;
    ensure!(ended.code == 1 && ended.err.contains("f: File too large"), "{}", ended.tail());
    ensure!(fs::read_dir(&setup.local)?.count() == 1 && fs::read(setup.local.join("f"))? == b"old", "f was damaged");

    setup.put("f", "old")?;
    let mut upload = Upload::start(lab, &setup)?;
    signal(upload.0.id(), Signal::TERM)?;
    // `wait` would first close standard input, which completes the copy.
    let _input = upload.0.stdin.take();
    let ended = upload.0.wait()?;
    ensure!(ended.signal() == Some(libc::SIGTERM), "the interrupted upload ended with {ended}");
    setup.prints("ls", "f\n")?;

    let mut upload = Upload::start(lab, &setup)?;
    setup.server.ok("revoke ann /")?;
    ensure!(upload.0.wait()?.code() == Some(1), "an upload succeeded after its right was revoked");
    let content = setup.server.ok("cat /f")?;
    ensure!(content == "old", "f has {content:?}");
    setup.server.finish([])
}

/// `cp - nexus:f`, which has created its temporary file and waits for more input.
struct Upload(Child);

impl Upload {
    fn start(lab: &Lab, setup: &Setup) -> Check<Upload> {
        let mut command = Command::new(&lab.binary);
        command.args(["cp", "-", "nexus:f", "--server", setup.server.address(), "--token-file"]).arg(&setup.token);
        let mut upload = Upload(command.stdin(Stdio::piped()).stderr(Stdio::null()).spawn()?);
        upload.0.stdin.iter_mut().try_for_each(|input| input.write_all(b"half"))?;
        wait_until("the upload starts", TIMEOUT, || Ok(setup.command("ls").ok()?.contains(".nexus-cp-")))?;
        Ok(upload)
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}
