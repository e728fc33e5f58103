//! Measures checks with many tuples. Run it with `--release`, `--ignored` and `--nocapture`.

use std::time::{Duration, Instant};

use nexus_kernel::FileId;
use nexus_kernel::command::NewKind;
use nexus_services::api::{Request, TupleText};

use super::{CTX, Fixture, mkdir};

const USERS: usize = 1000;
const GRANTS_PER_BATCH: usize = 20;

fn report(what: &str, mut times: Vec<Duration>) {
    times.sort();
    println!("{what}: median {:.1?}, p99 {:.1?}", times[times.len() / 2], times[times.len() * 99 / 100]);
}

#[test]
#[ignore = "a benchmark"]
fn a_check_with_a_million_tuples_ten_directories_deep() {
    let fixture = Fixture::new("sqlite");
    let (owner, users) = (fixture.owner(), Vec::from_iter((0..USERS).map(|number| format!("u{number}"))));
    users.iter().map(String::as_str).chain(["bob"]).for_each(|name| fixture.add_user(name));
    let others = mkdir(owner, FileId::ROOT, "others");
    for batch in 0..1_000_000 / USERS / GRANTS_PER_BATCH {
        let mut add = Vec::new();
        for name in (0..GRANTS_PER_BATCH).map(|number| format!("{batch}-{number}")) {
            mkdir(owner, others, &name);
            let (relation, object) = ("viewer".to_owned(), format!("file:/others/{name}"));
            add.extend(users.iter().map(|user| TupleText {
                user: user.clone(),
                relation: relation.clone(),
                object: object.clone(),
                condition: None,
            }));
        }
        fixture.ask(Request::WriteTuples { add, remove: Vec::new() });
    }
    let deep = (0..10).fold(FileId::ROOT, |dir, _| mkdir(owner, dir, "d"));
    let file = owner.mknod(CTX, deep, b"f", NewKind::Regular, 0o644).unwrap().node;
    fixture.ask(Request::AddMembers { group: "inner".into(), members: vec!["bob".into()] });
    fixture.ask(Request::AddMembers { group: "outer".into(), members: vec!["group:inner".into()] });
    fixture.grant("group:outer", "viewer", "/d");
    (0..10).for_each(|number| fixture.grant("bob", "editor", &format!("/others/0-{number}")));

    let view = fixture.view("bob");
    let check = || {
        let start = Instant::now();
        view.getattr(CTX, file, None).unwrap();
        start.elapsed()
    };
    report("cached check", (0..100_000).map(|_| check()).collect());
    // Any change of rights makes the view load its tuples and walk the directories again.
    let uncached = (0..500).map(|_| {
        fixture.ask(Request::ChangeUser { name: "u0".into(), level: None, uid: None, oidc: None });
        check()
    });
    report("uncached check", uncached.collect());
}
