//! The examples of the `nexus` crate, on a volume that is also mounted and on a server.

use std::fs;

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::remote::Server;
use nexus_harness::scratch::Scratch;
use nexus_harness::tool::Tool;

pub fn cases() -> Vec<Case> {
    vec![
        Case::new("library: the examples run", examples_run),
        Case::new("library: its volume mounts, and it opens a mount's volume", volumes_are_shared),
        Case::new("library: files, snapshots and branches on a server", on_a_server),
    ]
}

fn example(lab: &Lab, name: &str) -> Check<Tool> {
    let program = lab.binary.with_file_name("examples").join(name);
    ensure!(program.exists(), "{} is missing: cargo build --workspace --examples", program.display());
    Ok(Tool::new(program))
}

/// Feeds `script` to the example `shell`. Each line of its output must start with the line of `expected`.
fn converse(shell: Tool, script: &str, expected: &[&str]) -> Check {
    let output = shell.input(script.replace("; ", "\n").into()).ok()?;
    let is_same = output.lines().zip(expected).all(|(line, start)| line.starts_with(start));
    ensure!(is_same && output.lines().count() == expected.len(), "{script}: expected {expected:?}, got {output:?}");
    Ok(())
}

fn examples_run(lab: &Lab) -> Check {
    let scratch = Scratch::new(&lab.scratch, "library")?;
    let run = |name: &str, arguments: &[&str]| example(lab, name)?.arg(scratch.path().join(name)).args(arguments).ok();

    let output = run("branches", &[])?;
    ensure!(output == "Modified index.html\nAdded style.css\nmerged: Hello, world\nrestored: Hello\n", "{output}");
    let output = run("custom_service", &[])?;
    ensure!(output.contains("its report: Operation not permitted") && output.ends_with("refusals: 1\n"), "{output}");
    let output = run("create_and_stat", &["100"])?;
    let rates = output.trim_end().strip_prefix("create_per_sec=").and_then(|rest| rest.split_once(" stat_per_sec="));
    ensure!(rates.is_some_and(|(a, b)| a.parse::<u64>().is_ok() && b.parse::<u64>().is_ok()), "{output}");
    Ok(())
}

fn volumes_are_shared(lab: &Lab) -> Check {
    let scratch = Scratch::new(&lab.scratch, "library")?;
    let data = scratch.path().join("data");
    let shell = || example(lab, "shell").map(|shell| shell.arg(&data));
    converse(shell()?, "mkdir a/b; write a/b/f old; snapshot create a s; write a/b/f new; ln a/b/f link", &[])?;

    let mut mount = lab.mount_on(&data, &scratch)?;
    mount.start()?;
    for (path, expected) in [("link", "new"), ("a/.snapshots/s/b/f", "old")] {
        let found = fs::read_to_string(mount.point().join(path))?;
        ensure!(found == expected, "{path} has {found:?}");
    }
    let refused = shell()?.run()?;
    ensure!(refused.code != 0 && refused.err.contains("ResourceBusy"), "opened while mounted: {}", refused.tail());
    fs::write(mount.point().join("a/g"), "mounted")?;
    mount.stop()?;
    converse(shell()?, "cat a/g; diff s", &["mounted", "Modified b/f", "Added g"])?;

    mount.start()?;
    fs::write(mount.point().join("a/g"), "before the crash")?;
    mount.kill()?;
    converse(shell()?, "cat a/g; rm a/g", &["before the crash"])?;
    mount.fsck()
}

fn on_a_server(lab: &Lab) -> Check {
    let mut server = Server::mounted(lab)?;
    let (admin, address) = (fs::read_to_string(server.admin("ann")?)?, server.address().to_owned());
    let shell = |token: &str| example(lab, "shell").map(|shell| shell.arg(&address).env("NEXUS_TOKEN", token));
    converse(
        shell(&admin)?,
        "mkdir a/b; write a/b/e old; mv a/b/e a/b/f; ln a/b link; cat link/f; cat e",
        &["old", "NotFound"],
    )?;
    converse(
        shell(&admin)?,
        "snapshot create link s; snapshot create a s; snapshot ls; mv link/f link/g; diff s; snapshot cat s f",
        &["AlreadyExists", "s", "Renamed g", "old"],
    )?;
    converse(
        shell(&admin)?,
        "snapshot restore s; ls a/b; snapshot rm s; diff s; branch create a fix; branch ls",
        &["1 changed", "f", "NotFound", "fix"],
    )?;

    let branch = server.scratch.subdir("branch")?;
    server.command(["branch", "mount", "fix"]).arg(&branch).ok()?;
    fs::write(branch.join("b/f"), "theirs")?;
    converse(shell(&admin)?, "write a/b/f ours; merge fix", &["BothChanged b/f"])?;
    converse(
        shell(&admin)?,
        "write a/b/f old; merge fix; cat a/b/f; branch rm fix; branch rm fix; branch ls",
        &["Modified b/f", "theirs", "NotFound"],
    )?;

    let viewer = fs::read_to_string(server.user("bob", "viewer", "/a")?)?;
    converse(
        shell(&viewer)?,
        "ls /; write a/new x; snapshot create a t",
        &["a", "PermissionDenied", "PermissionDenied"],
    )?;
    server.daemon.stop()?;
    let refused = shell(&admin)?.run()?;
    ensure!(refused.code != 0 && !refused.err.contains(admin.trim()), "without a server: {}", refused.tail());
    server.daemon.check_log()?;
    server.daemon.fsck()
}
