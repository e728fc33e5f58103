//! git, cargo and SQLite on remote mounts.

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::remote::Server;
use nexus_harness::tool::Tool;

use crate::programs::{cargo, git};

/// Two clients, whose mount points are the arguments, commit in turn and share one repository.
const GIT: &str = r#"
export GIT_CONFIG_GLOBAL=/dev/null GIT_CONFIG_NOSYSTEM=1 EMAIL=a@example.com GIT_AUTHOR_NAME=a GIT_COMMITTER_NAME=a
git init -q "$0/repository"
for round in 1 2; do
    for client in "$0" "$1"; do
        cd "$client/repository"
        test -z "$(git status --porcelain)"
        mkdir -p "dir$round"
        for file in a b c; do echo "$client" >>"dir$round/$file"; done
        git add -A
        git commit -qm "round $round"
    done
done
git gc -q --prune=now
git clone -q "$0/repository" "$0/clone"
git -C "$1/clone" fsck --full --strict
git -C "$1/clone" rev-list --count HEAD
"#;

pub fn cases() -> Vec<Case> {
    let remote = |lab: &Lab| Lab { remote: true, ..lab.clone() };
    vec![
        Case::new("mounting: two clients share a git repository", shared_repository),
        Case::new("mounting: git handles a long history", move |lab| git::run(&remote(lab))).long(),
        Case::new("mounting: cargo builds and tests a crate", move |lab| cargo::run(&remote(lab))).long(),
        Case::new("mounting: two clients write one SQLite database", sqlite),
    ]
}

/// Runs `tool` with the mount points of two clients as its arguments, and returns its output.
fn with_two_clients(lab: &Lab, tool: Tool) -> Check<String> {
    let server = Server::start(lab)?;
    let token = server.user("bob", "editor", "/")?;
    let clients = [server.client(&token)?, server.client(&token)?];
    let output = tool.args(clients.iter().map(|client| client.point())).ok()?;
    server.finish(clients).map(|()| output)
}

fn shared_repository(lab: &Lab) -> Check {
    let commits = with_two_clients(lab, Tool::shell(GIT))?;
    ensure!(commits == "4\n", "the clone has {commits:?} commits");
    Ok(())
}

fn sqlite(lab: &Lab) -> Check {
    with_two_clients(lab, Tool::python(include_str!("sqlite.py")).arg(lab.scale("20", "1000"))).map(drop)
}
