//! Context manifests: their sources, rights, limits and digests, with `context resolve`, `run` and jobs.

use std::fs;

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, During, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::s3::Server;
use nexus_harness::scratch::Scratch;
use nexus_harness::tool::Tool;
use nexus_harness::{ports, status};
use serde_json::Value;

use crate::services::dir::Dir;
use crate::services::fixture::{Volume, refuses};

pub fn cases(_: &Lab) -> Vec<Case> {
    vec![
        Case::new("a manifest's sources are resolved, truncated and locked, or refused with their position", sources),
        Case::new("a context has only what its agent may read", rights),
        Case::new("runs and jobs get their context, and a job keeps it", runs_and_jobs),
        Case::new("members of a zone resolve a snapshot to the same context", members).heavy(),
        Case::new("a context cannot reach into an attached bucket", bucket).long(),
        Case::new("a context has at most 10,000 files", many_files).long(),
    ]
}

/// A manifest with a source for each line, which is its name and then its keys, separated by `; `.
fn manifest(sources: &[&str]) -> String {
    let table = |line: &&str| {
        let (name, keys) = line.split_once("; ").unwrap_or((line, ""));
        format!("[[source]]\nname = '{name}'\n{}\n", keys.replace("; ", "\n"))
    };
    sources.iter().map(table).collect()
}

/// A resolved context, which is removed when this is dropped.
struct Context {
    dir: Dir,
    digest: String,
}

impl Context {
    fn new(volume: &Volume, arguments: &str) -> Check<Context> {
        let dir = Dir(volume.outside("out"));
        let report = volume.json(&format!("context resolve {arguments} --out {}", dir.0.display()))?;
        Ok(Context { dir, digest: report.get("digest").and_then(Value::as_str).unwrap_or_default().to_owned() })
    }

    fn read(&self, name: &str) -> Check<String> {
        fs::read_to_string(self.dir.path(name)).during(name)
    }

    /// Checks that it has exactly these files, and that the lock file has their hashes.
    fn holds(&self, names: &str) -> Check {
        let found = self.dir.sh("find * -type f ! -name context.lock | LC_ALL=C sort | xargs -d '\\n' echo -n")?;
        ensure!(found == names, "expected the files {names:?}, got {found:?}");
        let lock: Value = status::parse(&self.read("context.lock")?)?;
        let sources = lock.get("sources").and_then(Value::as_array).into_iter().flatten();
        let line = |file: &Value| Some(format!("{}  {}\n", file.get("sha256")?.as_str()?, file.get("path")?.as_str()?));
        let sums: String =
            sources.filter_map(|source| source.get("files")?.as_array()).flatten().filter_map(line).collect();
        ensure!(sums.lines().count() == names.split(' ').count(), "the lock file lists {sums:?}");
        Tool::new("sha256sum").arg("-c").within(&self.dir.0).input(sums.into()).ok().map(drop)
    }

    /// Checks a field of a source in the lock file.
    fn locks(&self, index: usize, field: &str, part: &str) -> Check {
        let lock: Value = status::parse(&self.read("context.lock")?)?;
        let found = lock.pointer(&format!("/sources/{index}/{field}")).map(Value::to_string).unwrap_or_default();
        ensure!(found.contains(part), "expected {part:?} in the {field} of source {index}, got {found}");
        Ok(())
    }

    fn says(&self, name: &str, present: &[&str], absent: &[&str]) -> Check {
        let text = self.read(name)?;
        let is_right = present.iter().all(|part| text.contains(part)) && !absent.iter().any(|part| text.contains(part));
        ensure!(is_right, "expected {present:?} but not {absent:?} in {name}, got {text:?}");
        Ok(())
    }
}

impl Drop for Context {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.dir.0);
    }
}

/// Checks that a manifest in `app` cannot be resolved, and that this leaves nothing.
fn fails(volume: &Volume, text: &str, arguments: &str, message: &str) -> Check {
    let out = volume.outside("refused");
    volume.root.write("app/bad.toml", text)?;
    volume.refuses(&format!("context resolve app/bad.toml{arguments} --out {}", out.display()), message)?;
    ensure!(!out.exists(), "a failure has left {}", out.display());
    Ok(())
}

fn finish(volume: Volume) -> Check {
    let branches = volume.ok("branch ls")?;
    ensure!(!branches.contains("nexus-task-"), "a temporary branch is left: {branches}");
    volume.finish()
}

fn sources(lab: &Lab) -> Check {
    let volume = Volume::new(lab)?;
    volume.root.create(&[
        "app/docs/a.md",
        "app/docs/sub/b.md",
        "app/docs/c.txt",
        "app/docs/old/d.md",
        "app/in/*",
        "app/in/x",
    ])?;
    volume
        .root
        .sh(r#"cd app; ln -s a.md docs/link.md; printf '#!/bin/sh\nprintf "<%%s>" "$@"; cat docs/a.md' > show.sh"#)?;
    volume.all(&["service load context", "snapshot create app start"])?;
    volume
        .root
        .sh("cd app; echo new > docs/a.md; mkdir docs/fresh; mv docs/c.txt docs/fresh; printf 'aaaaä' > long")?;
    let text = manifest(&[
        "docs; files = ['docs/**/*.md']; exclude = ['old']",
        "one; files = ['in/{{name}}']",
        "changes; diff = 'start'; path = 'docs'",
        "recent; events = 2; path = 'docs'",
        "shown; command = ['./show.sh', '{{words}}', '{{agent.id}}']",
        "cut; files = ['long', 'show.sh']; max_size = 5",
        "loud; command = ['seq', '100000']; max_size = '4B'",
        "gone; files = ['missing']; required = false",
        "slow; command = ['sleep', '600']; timeout = '100ms'; required = false",
        "writer; command = ['touch', 'docs/a.md']; required = false",
        "fresh; diff = 'start'; path = 'docs/fresh'; max_size = 10",
        "few; events = 9; path = 'docs'; max_size = 100",
    ]);
    volume.root.write("app/m.toml", &format!("\u{feff}{}", text.replace('\n', "\r\n")))?;
    volume.ok("snapshot create app then")?;
    let arguments = "app/m.toml --var name=* --var words=a\t{{name}}";
    let context = Context::new(&volume, arguments)?;
    context.holds(
        "changes.diff cut.truncated cut/long docs/a.md docs/sub/b.md few.jsonl fresh.diff fresh.truncated loud.truncated \
         loud.txt one/* recent.jsonl shown.txt",
    )?;
    context.dir.has("docs/a.md", "new\n")?;
    context.dir.has("shown.txt", "<a\t{{name}}><owner>new\n")?;
    context.dir.has("cut/long", "aaaa\n[truncated: the source has a limit of 5 bytes]\n")?;
    context.dir.has("loud.txt", "1\n2\n[truncated: the source has a limit of 4 bytes]\n")?;
    context.says("changes.diff", &["--- a/a.md", "+new", "rename to fresh/c.txt"], &["long"])?;
    context.says("recent.jsonl", &[r#""op":"mkdir","path":"fresh""#, r#""target":"fresh/c.txt""#], &["a.md"])?;
    context.says("few.jsonl", &["{\"truncated\":true}\n{", "rename"], &["mkdir"])?;
    context.locks(0, "skipped", "docs/link.md")?;
    context.locks(5, "truncated", "true")?;
    context.locks(7, "error", "missing: no such file")?;
    context.locks(8, "error", "timed out after 100 ms")?;
    context.locks(9, "error", "exited with status 1")?;
    volume.refuses(&format!("context resolve {arguments} --out {}", context.dir.0.display()), "is not empty")?;

    let digest = context.digest.clone();
    drop(context);
    volume.root.sh("cd app; echo later > docs/a.md; rm -r docs/sub")?;
    let again = Context::new(&volume, &format!("{arguments} --snapshot then"))?;
    ensure!(again.digest == digest, "the snapshot gave another context: {}", again.read("context.lock")?);
    drop(again);

    volume.prints("context check app/m.toml --var name --var words", &["12 sources"])?;
    volume
        .refuses("context check app/m.toml --var name", "app/m.toml, line 18, column 25: unknown variable \"words\"")?;
    bad_input(&volume)?;
    finish(volume)
}

fn bad_input(volume: &Volume) -> Check {
    for (source, message) in [
        ("a; files = ['long']; requierd = false", "bad.toml, line 4, column 1: unknown field `requierd`"),
        ("a; files = ['long'", "bad.toml, line 3, column "),
        ("a; files = ['long']; events = 1", "line 2, column 8: a source needs exactly one of"),
        ("a; events = 1; limit = 3", "line 4, column 9: `limit` goes only with `search`"),
        ("a; events = 1; timeout = 5", "line 4, column 11: "),
        ("a; events = 1; max_size = '65M'", "together they have at most 64M"),
        ("../a; events = 1", "line 2, column 8: a name has"),
        ("a; files = ['docs/[']", "line 3, column 10: invalid glob"),
        ("a; files = ['/etc/passwd']", "line 3, column 10: /etc/passwd is not in the volume"),
        ("a; command = ['sh', '-c', 'cat {{agent.id}}']", "line 3, column 24: a variable cannot be part of a program"),
        ("a; files = ['*.none']", "context source a: *.none: no file matches"),
        ("a; files = ['docs/link.md']", "it is a symbolic link"),
        ("a; diff = 'never'", "there is no snapshot \"never\""),
    ] {
        fails(volume, &manifest(&[source]), "", message)?;
    }
    fails(
        volume,
        &manifest(&["a; events = 1", "a; events = 1"]),
        "",
        "line 5, column 8: another source has this name",
    )?;
    fails(volume, "", "", "bad.toml: there is no [[source]]")?;
    fails(volume, &"#".repeat(70_000), "", "at most 64 KiB")?;
    fails(volume, &manifest(&["a; files = ['in/{{x}}']"]), " --var x=../long", "\"..\" cannot")?;
    // The failure ends the other source.
    fails(
        volume,
        &manifest(&["a; command = ['sleep', '600']; timeout = '10m'", "b; files = ['no']"]),
        "",
        "source b: no:",
    )
}

fn rights(lab: &Lab) -> Check {
    let volume = Volume::new(lab)?;
    let root = &volume.root;
    volume.all(&["service load context"])?;
    root.sh("mkdir -p app/src app/vault other; for f in app/src/{open,.env,moved} app/vault/key other/file
         do echo \"needle $f\" > $f; done; ln app/vault/key app/src/twin; ln -s ../vault app/src/door")?;
    volume.all(&[
        "agent add clerk --read app --hide .env --hide vault --hide *.toml",
        "user add bob --level operator",
        "grant bob viewer app/src",
        "snapshot create app start",
    ])?;
    root.sh("cd app; echo more | tee -a src/{open,.env} vault/key; mv src/moved vault/kept")?;
    root.write(
        "app/m.toml",
        &manifest(&[
            "all; files = ['src', 'v*']",
            "changes; diff = 'start'",
            "recent; events = 100",
            "seen; command = ['grep', '-Rs', 'needle', '--include=*e*', '--exclude=*.toml', '--exclude=door']; required = false",
            "hidden; files = ['src/.env']; required = false",
            "linked; files = ['src/door/key']; required = false",
            "beyond; files = ['../other/file']; required = false",
        ]),
    )?;
    let context = Context::new(&volume, "app/m.toml --agent clerk")?;
    context.holds("all/src/open changes.diff recent.jsonl seen.txt")?;
    for name in ["changes.diff", "recent.jsonl", "seen.txt"] {
        context.says(name, &["src/open"], &[".env", "moved", "kept", "key", "twin"])?;
    }
    (4..7).try_for_each(|index| context.locks(index, "error", "no such file or directory"))?;
    drop(context);

    // The snapshot has `moved` at a path that the agent can read, and lacks the hidden name of `twin`.
    root.write("app/src.toml", &manifest(&["src; files = ['src']"]))?;
    Context::new(&volume, "app/src.toml --agent clerk")?.holds("src/open")?;
    Context::new(&volume, "app/src.toml --agent clerk --snapshot start")?.holds("src/open")?;
    Context::new(&volume, "app/src.toml --snapshot start")?.holds("src/.env src/moved src/open src/twin")?;
    fails(&volume, &manifest(&["a; command = ['cat', 'twin']; path = 'src'"]), " --agent clerk", "No such file")?;
    for (script, message) in [("src/.env", "must start with #!"), ("/etc/passwd", "below the manifest's directory")] {
        fails(&volume, &manifest(&[&format!("a; command = ['sh', '{script}']")]), " --agent clerk", message)?;
    }
    let listing = manifest(&["a; command = ['ls']"]);
    fails(
        &volume,
        &listing,
        " --agent clerk --snapshot start",
        "a command needs the right to read its whole directory",
    )?;

    let (token, out) = (volume.token("bob")?, volume.outside("bob"));
    let as_bob = |arguments: &str| volume.with_token(&token, &format!("context resolve {arguments} --out")).arg(&out);
    root.write("app/diff.toml", &manifest(&["a; diff = 'start'; path = 'src'"]))?;
    refuses(as_bob("app/diff.toml"), "there is no snapshot \"start\"")?;
    refuses(as_bob("app/src.toml --snapshot start"), "there is no snapshot \"start\"")?;
    refuses(as_bob("app/src.toml --agent clerk"), "neither you nor one of your agents")?;
    as_bob("app/src.toml").ok()?;
    Dir(out).has("src/open", "needle app/src/open\nmore\n")?;

    search_and_guards(&volume)?;
    finish(volume)
}

fn search_and_guards(volume: &Volume) -> Check {
    volume.root.write("app/src/guarded", "needle")?;
    volume.root.write("app/m.toml", &manifest(&["hits; search = '{{word}}'"]))?;
    volume.ok("index add app")?;
    let search = |flags: &str| Context::new(volume, &format!("app/m.toml --var word=needle{flags}"));
    search("")?.says("hits.jsonl", &["src/open", "guarded", ".env", "kept"], &[])?;
    search(" --snapshot start")?.says("hits.jsonl", &["src/open"], &["guarded", "kept"])?;
    let guard = volume.command("hook add no --on pre-open --deny-if true --path".split(' '));
    guard.arg(volume.root.path("app/src/guarded")).ok()?;
    search(" --agent clerk")?.says("hits.jsonl", &["src/open"], &["guarded", ".env", "kept", "key", "twin"])?;
    fails(volume, &manifest(&["a; files = ['src']"]), " --agent clerk", "a/guarded: operation not permitted")
}

fn runs_and_jobs(lab: &Lab) -> Check {
    let volume = Volume::new(lab)?;
    volume.root.create(&["app/notes/a", "app/notes/secret", "other/b"])?;
    let text = manifest(&["notes; files = ['notes']", "who; command = ['./who.sh', '{{agent.id}}']"]);
    volume.root.write("app/m.toml", &text)?;
    volume.root.write("app/who.sh", "#!/bin/sh\necho \" $1\"\n")?;
    let show = r#"cd $NEXUS_CONTEXT && ! touch x notes/a 2> /dev/null && test -s context.lock && cat notes/* who.txt"#;
    let confined = |line: &str| volume.command(line.split(' ')).args(["--", "sh", "-c", show]);

    let profile = volume.outside("profile.toml");
    fs::write(&profile, "context = 'app/m.toml'")?;
    let with_profile = format!("run --agent fixer --read app --profile {}", profile.display());
    for (line, expected) in [
        ("run --agent fixer --read app --hide secret --context app/m.toml", "app/notes/a fixer\n"),
        (&with_profile, "app/notes/aapp/notes/secret fixer\n"),
    ] {
        let output = confined(line).ok()?;
        ensure!(output == expected, "{line}: got {output:?}");
    }
    refuses(confined("run --agent stranger --read other --context app/m.toml"), "no such")?;
    ensure!(!volume.ok("agent ls")?.contains("stranger"), "a run has started without its context");

    volume.ok("agent add clerk --write app --hide secret")?;
    let digest = Context::new(&volume, "app/m.toml --agent clerk")?.digest.clone();
    let line = format!("context {}", digest.get(..12).unwrap_or_default());
    let submitted = confined("job submit --wait --agent clerk --context app/m.toml").ok()?;
    ensure!(submitted.contains(&line), "expected {line:?}, got {submitted:?}");
    volume.root.sh("cd app; echo -n changed > notes/a; rm m.toml who.sh")?;
    volume.prints("job rerun 1 --same-context --wait", &[&line])?;
    ensure!(!volume.ok("job rerun 1 --wait")?.contains(&line), "a plain rerun got the old context");
    for (job, expected) in [(1, "app/notes/a clerk\n"), (2, "app/notes/a clerk\n"), (3, "changed clerk\n")] {
        let output = volume.ok(&format!("job logs {job}"))?;
        ensure!(output == expected, "job {job} printed {output:?}");
    }
    volume.root.write("app/m.toml", &manifest(&["a; files = ['{{event.path}}']"]))?;
    refuses(confined("job submit --agent clerk --context app/m.toml"), "line 3, column 10: unknown variable")?;
    finish(volume)
}

fn members(lab: &Lab) -> Check {
    let start = || {
        let address = ports::address()?;
        Volume::with(lab, |mount| mount.with_arguments(&["--listen", &address]))
    };
    let (one, other) = (start()?, start()?);
    one.root.create(&["app/zone/src/a", "app/top"])?;
    let invitation = one.ok("share app/zone")?;
    other.join(&invitation, "team").ok()?;
    [&one, &other].iter().try_for_each(|volume| volume.all(&["service load context", "log"]))?;
    let text =
        manifest(&["src; files = ['src']", "changes; diff = 'start'", "recent; events = 2", "ls; command = ['ls']"]);
    one.root.write("app/zone/m.toml", &text)?;
    // This starts the zone's journal, if the audit log has not yet.
    one.ok("snapshot create app/zone start")?;
    drop(Context::new(&one, "app/zone/m.toml")?);
    other.root.sh("cd team; mkdir src/sub; mv src/a src/sub")?;
    one.ok("snapshot create app/zone then")?;
    let here = Context::new(&one, "app/zone/m.toml --snapshot then")?;
    here.holds("changes.diff ls.txt recent.jsonl src/sub/a")?;
    here.says("recent.jsonl", &["mkdir", "rename"], &[])?;
    other.root.sh("cd team; rm -r src")?;
    let there = Context::new(&other, "team/m.toml --snapshot then")?;
    ensure!(here.digest == there.digest, "{} differs from {}", here.read("context.lock")?, there.read("context.lock")?);
    drop((here, there));

    fails(
        &one,
        &manifest(&["a; files = ['top']", "b; files = ['zone/m.toml']"]),
        "",
        "in another zone than the paths",
    )?;
    fails(&one, &manifest(&["a; files = ['**']"]), "", "it reaches into another zone")?;
    one.root.write("app/m.toml", &manifest(&["a; files = ['**']; exclude = ['zone', '*.toml']"]))?;
    Context::new(&one, "app/m.toml")?.holds("a/top")?;
    finish(other)?;
    one.finish()
}

fn bucket(lab: &Lab) -> Check {
    let outside = Scratch::new(&lab.scratch, "bucket")?;
    let server = Server::start(lab, &outside)?;
    Dir(server.dir().join("bucket/shared")).create(&["object"])?;
    let volume = Volume::with(lab, |mount| server.credentials(mount))?;
    volume.root.sh("mkdir -p app/bucket")?;
    volume.ok(&format!("attach --endpoint {} {} app/bucket", server.endpoint(), server.url("shared")))?;
    fails(&volume, &manifest(&["a; files = ['bucket/object']"]), "", "it is in another zone or an attached bucket")?;
    fails(&volume, &manifest(&["a; command = ['ls']"]), "", "it reaches into another zone or an attached bucket")?;
    volume.ok("detach app/bucket")?;
    finish(volume)
}

fn many_files(lab: &Lab) -> Check {
    let volume = Volume::new(lab)?;
    volume.root.sh("mkdir -p app/many; cd app/many; seq 10000 | xargs touch")?;
    let text = manifest(&["many; files = ['many']; timeout = '10m'"]);
    volume.root.write("app/m.toml", &text)?;
    let count = fs::read_dir(Context::new(&volume, "app/m.toml")?.dir.path("many"))?.count();
    ensure!(count == 10_000, "the context has {count} files");
    volume.root.create(&["app/many/more"])?;
    fails(&volume, &text, "", "a context has at most 10000 files")?;
    finish(volume)
}
