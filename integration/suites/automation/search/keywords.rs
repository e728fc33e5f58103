//! Keyword search: what is indexed, how the index follows changes, and who finds what.

use std::io::Write;

use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::ports;
use nexus_harness::servers::Postgres;
use nexus_harness::tool::wait_until;

use super::{comes_to_find, finds, hits, metric, paths, search};
use crate::services::TIMEOUT;
use crate::services::fixture::{RECORD_STORE, Volume, refuses};

pub fn formats(lab: &Lab) -> Check {
    let volume = Volume::new(lab)?;
    volume.root.sh(r"mkdir -p docs/{.git,sub} docs0; cd docs
        printf '\xef\xbb\xbfInvoice\r\n\r\nThe notice\tperiod is \x1b[1mlong\r\n' > windows
        printf '\xff\xfeg\0r\0\xfc\0n\0' > utf16
        printf 'un caf\xe9' > latin1
        echo '私は東京都に住む, Привет' > scripts
        echo oddname > $'bad\xff\nname'
        echo period period period > sub/often
        echo skipped | tee .git/config ../docs0/outside > ../target
        ln -s ../target link; mkfifo pipe
        printf 'skipped\0' > binary
        printf 'skipped%1048576s' '' > large")?;
    volume.refuses("search notice", "nothing is indexed")?;
    volume.prints("index add docs --json", &[r#""files": 6,"#, r#""skipped": 2,"#, r#""files_to_embed": null"#])?;

    for (query, file) in
        [("INVOICE", "windows"), ("grün", "utf16"), ("cafe", "latin1"), ("東京", "scripts"), ("привет", "scripts")]
    {
        finds(&volume, query, &[&format!("docs/{file}")])?;
    }
    finds(&volume, "skipped", &[])?;
    finds(&volume, "period", &["docs/sub/often", "docs/windows"])?;
    finds(&volume, "notice period --limit 1", &["docs/windows"])?;
    finds(&volume, "notice period --in docs/sub", &["docs/sub/often"])?;
    volume.prints("search notice", &["docs/windows:3: The notice period is \\x1b[1mlong\n"])?;
    volume.prints("search oddname", &["docs/bad\\xff\\nname:1: oddname\n"])?;

    volume.refuses("search ?!", "letters or digits")?;
    volume.refuses(&format!("search {}", "x".repeat(1001)), "1 to 1000 bytes")?;
    volume.refuses("search x --limit 0", "a limit of 1 to")?;
    volume.refuses("search x --semantic", "index embeddings")?;
    volume.refuses("index wait --semantic", "index embeddings")?;
    volume.refuses("index add target", "not a directory")?;
    volume.refuses("index add nowhere", "no such file")?;
    volume.refuses("index rm docs0", "no index")?;

    volume.all(&["index add docs/sub", "index add docs"])?;
    finds(&volume, "period", &["docs/sub/often", "docs/windows"])?;
    ensure!(metric(&volume, "nexus_indexed_files_total")? == 9, "a scan has read unchanged files again");
    volume.ok("index rm docs")?;
    finds(&volume, "period", &["docs/sub/often"])?;
    volume.ok("index rm docs/sub")?;
    let fails_unless_empty = "CREATE TEMP TABLE t (n bigint CHECK (n = 0)); INSERT INTO t SELECT count(*) FROM search_words \
        UNION SELECT count(*) FROM search_files UNION SELECT count(*) FROM search_indexes";
    wait_until("the rows are deleted", TIMEOUT, || Ok(volume.sql(fails_unless_empty).is_ok()))?;
    volume.finish()
}

/// A search cannot show that a path has left the index, because it checks the live files.
fn comes_to_have(volume: &Volume, files: u64) -> Check {
    let count = || Ok(volume.json("index ls")?.pointer("/0/files") == Some(&files.into()));
    wait_until(&format!("the index has {files} files"), TIMEOUT, count)
}

pub fn changes(lab: &Lab) -> Check {
    let mut volume = Volume::new(lab)?;
    volume.root.sh("mkdir -p top/docs/dir out/in; cd top/docs
        for name in edited gone renamed linked dir/deep ../../out/in/coming leaving; do echo old > $name; done
        ln linked ../../first")?;
    volume.all(&["index add top/docs", "user add bob", "grant bob editor top"])?;
    volume.root.sh("cd top/docs; echo new > edited; echo new > ../../first; rm gone; mv renamed moved; mv dir other
        mv ../../out/in in; mv leaving ../../out")?;
    comes_to_find(&volume, "old", &["top/docs/in/coming", "top/docs/moved", "top/docs/other/deep"])?;
    comes_to_find(&volume, "new", &["top/docs/edited", "top/docs/linked"])?;
    comes_to_have(&volume, 5)?;

    // Only the first write of a view's handle has an event.
    let bob = volume.view("bob")?;
    let (mut closed, mut open) = (bob.open_to_write("top/docs/edited")?, bob.open_to_write("top/docs/moved")?);
    [&mut closed, &mut open].into_iter().try_for_each(|file| file.write_all(b"early "))?;
    let point = volume.outside("branch");
    volume.all(&["snapshot create top before", &format!("branch create top try --at {}", point.display())])?;
    std::fs::write(point.join("docs/merged"), "branch")?;
    volume.root.write("top/docs/sentinel", "early")?;
    comes_to_find(&volume, "early branch", &["top/docs/edited", "top/docs/moved", "top/docs/sentinel"])?;
    closed.write_all(b"late")?;
    drop(closed);
    volume.ok("merge try")?;
    comes_to_find(&volume, "late branch", &["top/docs/merged", "top/docs/edited"])?;

    open.write_all(b"crash")?;
    volume.kill()?;
    drop(open);
    volume.mount.start()?;
    comes_to_find(&volume, "crash", &["top/docs/moved"])?;

    volume.root.sh("rm -r top/docs")?;
    comes_to_have(&volume, 0)?;
    volume.ok("snapshot restore before top")?;
    comes_to_find(&volume, "early late", &["top/docs/edited", "top/docs/moved"])?;

    volume.ok("log --spool 10")?;
    volume.root.sh("for name in {1..100}; do echo > out/$name; done; echo unlogged > top/docs/last")?;
    comes_to_find(&volume, "unlogged", &["top/docs/last"])?;
    ensure!(!volume.events("--op gap")?.is_empty(), "the spool has not overflowed");
    volume.finish()
}

pub fn rights(lab: &Lab) -> Check {
    let volume = Volume::new(lab)?;
    volume.root.sh("mkdir -p docs/{team,secret}; cd docs
        for name in secret/{1..30}; do echo plan plan plan alpha > $name; done
        echo 'a plan, among other words' > team/open; echo plan > team/.env; ln team/open secret/alias
        echo alpha > team/a; echo beta > team/b")?;
    volume.all(&["index add docs", "user add bob --level operator", "grant bob viewer docs/team", "user add eve"])?;
    volume.ok("agent add reader --for bob --read docs/team --hide .env")?;
    let (bob, agent, eve) = (volume.token("bob")?, volume.token("agent:reader")?, volume.token("eve")?);
    let sees = |token: &str, arguments: &str, expected: &[&str]| -> Check {
        let found = paths(&volume, search(&volume, arguments).env("NEXUS_TOKEN", token))?;
        ensure!(found == expected, "search {arguments}: expected {expected:?}, got {found:?}");
        Ok(())
    };
    sees(&bob, "plan", &["docs/team/.env", "docs/team/open"])?;
    sees(&agent, "plan --limit 1", &["docs/team/open"])?;
    sees(&eve, "plan", &[])?;
    // If hidden files counted, the word that they have would weigh less.
    sees(&bob, "alpha beta", &["docs/team/a", "docs/team/b"])?;
    volume.logged("--agent reader --op open", &["agent:reader open docs/team/open"])?;

    for dir in ["docs/secret", "docs/missing"] {
        refuses(volume.with_token(&bob, &format!("search plan --in {dir}")), "no such file or directory")?;
        refuses(volume.with_token(&bob, &format!("index add {dir}")), "no such file or directory")?;
    }
    refuses(volume.with_token(&bob, "index add docs"), "everything below it")?;
    refuses(volume.with_token(&bob, "index rm docs"), "no index that you can remove")?;
    refuses(volume.with_token(&bob, "index embeddings"), "level admin")?;
    refuses(volume.with_token(&agent, "index add docs/team"), "level operator")?;
    ensure!(volume.with_token(&bob, "index ls --json").ok()?.trim() == "[]", "bob sees the index of hidden files");
    ensure!(volume.with_token(&bob, "index add docs/team").ok()?.contains("ready"), "bob cannot index his directory");
    volume.with_token(&bob, "index rm docs/team").ok()?;

    // Without its cursor the index stays as it is, like one that lags.
    volume.sql("DELETE FROM counters WHERE name LIKE 'feed:index:%'")?;
    volume
        .root
        .sh("cd docs; mv secret hidden; mkdir secret; echo public plan > secret/1; echo a changed plan > team/open")?;
    volume.ok("grant bob viewer docs/secret")?;
    sees(&bob, "plan alpha --in docs/secret", &[])?;
    let found = hits(search(&volume, "plan").env("NEXUS_TOKEN", &agent))?;
    ensure!(
        matches!(&found[..], [hit] if hit.get("excerpt") == Some(&"a changed plan".into())),
        "the excerpt is not the live one: {found:?}"
    );

    volume
        .command(["hook", "add", "no", "--on", "pre-open", "--path"])
        .arg(volume.root.path("docs/team/.env"))
        .args(["--deny-if", "true"])
        .ok()?;
    sees(&bob, "plan --limit 1", &["docs/team/open"])?;
    volume.ok("revoke bob docs/team")?;
    sees(&agent, "plan", &[])?;
    volume.finish()
}

pub fn nodes(lab: &Lab) -> Check {
    let postgres = Postgres::start()?;
    let start = || {
        let address = ports::address()?;
        Volume::with(lab, |mount| {
            mount.with_variable(RECORD_STORE, &postgres.url()).with_arguments(&["--listen", &address])
        })
    };
    let (one, other) = (start()?, start()?);
    one.root.sh("mkdir -p zone local; for name in zone/{1..20} local/file; do echo word > $name; done")?;
    let invitation = one.ok("share zone")?;
    other.join(&invitation, "joined").ok()?;
    other.ok("index ls")?;
    one.ok("index add zone")?;
    other.root.sh("cd joined; rm 2; mv 1 renamed")?;
    other.ok("index wait")?;
    one.ok("index wait")?;
    let read = metric(&one, "nexus_indexed_files_total")? + metric(&other, "nexus_indexed_files_total")?;
    ensure!(read == 21, "20 files and one renamed file were read {read} times");
    other.root.write("joined/new", "far")?;
    comes_to_find(&one, "far", &["zone/new"])?;
    finds(&other, "far", &["joined/new"])?;

    one.all(&["index rm zone", "index add ."])?;
    other.refuses("search word", "nothing is indexed")?;
    other.root.write("joined/later", "nested")?;
    comes_to_find(&one, "nested", &["zone/later"])?;
    other.finish()?;
    one.finish()
}
