//! What `share`, `join`, `grant` and `revoke` say about members that users and grants do not reach.

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::servers::Postgres;
use nexus_harness::tool::wait_until;

use super::cache_store::psql;
use super::{RECORD_STORE, TIMEOUT, Volume, member_name, node};

pub fn cases() -> Vec<Case> {
    let cases = [
        Case::new("notices say that grants in SQLite do not follow a zone", sqlite),
        Case::new("notices name only the members with another database", postgres),
    ];
    cases.map(Case::heavy).into()
}

/// Runs a command, checks that it gives this notice or none, and returns its output.
fn run(volume: &Volume, line: &str, notice: Option<&str>) -> Check<String> {
    let ended = volume.command(line.split(' ')).run()?;
    let is_expected = match notice {
        Some(notice) => ended.err.contains(notice),
        None => !ended.err.contains("grant"),
    };
    ensure!(ended.code == 0 && is_expected, "{line}: expected the notice {notice:?}, got {ended:?}");
    Ok(ended.out.trim().to_owned())
}

fn sqlite(lab: &Lab) -> Check {
    let one = node(lab, |mount| mount)?;
    let other = node(lab, |mount| mount)?;
    one.root.create(&["early/file", "zone/file", "local/file"])?;
    run(&other, &format!("join {} early", run(&one, "share early", None)?), None)?;
    ensure!(!one.mount.data().join("services").exists(), "share has created a database");

    one.all(&["user add bob", "user add eve"])?;
    let invitation = run(&one, "share zone", Some("users and grants do not follow the zone"))?;
    run(&one, "grant bob owner zone", None)?;
    let notice = format!("does not share users and grants with these members: {}.", member_name(&one)?);
    run(&other, &format!("join {invitation} zone"), Some(&notice))?;
    ensure!(!other.mount.data().join("services").exists(), "join has created a database");

    let notice = format!("does not hold on these members: {}.", member_name(&other)?);
    run(&one, "grant eve viewer zone/file", Some(&notice))?;
    run(&one, "revoke eve zone/file", Some(&notice))?;
    run(&one, "grant eve viewer local", None)?;
    let unbound = format!("does not bind the clients of these members: {}.", member_name(&other)?);
    run(&one, "hook add keep --on pre-delete --path zone --deny-if true", Some(&unbound))?;
    run(&one, "hook add keep-here --on pre-delete --path local --deny-if true", None)?;
    let by_bob = one.with_token(&one.token("bob")?, "grant eve viewer zone").run()?;
    ensure!(by_bob.err.contains(&notice), "a user who may share gets no notice: {by_bob:?}");
    Ok(())
}

fn postgres(lab: &Lab) -> Check {
    let server = Postgres::start()?;
    psql(&server, "CREATE DATABASE postgres2")?;
    let start = |url: String| node(lab, |mount| mount.with_variable(RECORD_STORE, &url));
    let one = start(server.url())?;
    let same = start(server.socket_url())?;
    let apart = start(server.url() + "2")?;
    one.root.create(&["zone/file"])?;
    one.ok("user add bob")?;
    run(&same, &format!("join {} zone", run(&one, "share zone", None)?), None)?;
    wait_until("the announcement arrives", TIMEOUT, || Ok(run(&one, "grant bob viewer zone", None).is_ok()))?;
    run(&same, "revoke bob zone", None)?;
    run(&one, "grant bob viewer .", Some("holds only on this node"))?;
    for (node, notice) in [(&one, "still has a grant on"), (&same, "on other nodes' own files")] {
        node.ok("grant bob viewer zone")?;
        run(node, "revoke bob zone", Some(notice))?;
    }
    one.root.create(&["other/file"])?;
    run(&one, "share other", Some("only on this node"))?;

    run(&apart, &format!("join {} zone", one.ok("zone invite zone")?.trim()), Some("may not share users and grants"))?;
    run(&one, "grant bob viewer zone", Some(&format!("these members: {}.", member_name(&apart)?))).map(drop)
}
