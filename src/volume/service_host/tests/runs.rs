//! Tests of runs, undo and tokens in their rarer cases. The mount suites have the common ones.

use nexus_kernel::command::{NewKind, RenameMode};
use nexus_kernel::vfs::SetAttr;
use nexus_kernel::{Error, FileId};
use nexus_services::api::{Action, Request, Response, Scope};
use nexus_services::{Caller, Credential, MountMap, RunStart};

use super::{CTX, Fixture, list, mkdir, raw};

pub(super) fn writing(path: &str) -> Scope {
    Scope { write: vec![raw(path)], ..Scope::default() }
}

impl Fixture {
    fn start_run(&self, agent: &str, scope: Scope) {
        let start = RunStart { agent, owner: None, scope: &scope, branch: None, keep_sec: 3600, tracked: None };
        self.volume.service_manager().begin_run(&Caller::OWNER, &start, &MountMap::identity()).unwrap();
    }

    fn undo(&self, agent: &str) {
        self.ask(Request::Undo { agent: agent.into(), last: false, dry_run: false });
    }

    fn may(&self, principal: &str, action: Action, path: &str) -> bool {
        let why = self.ask(Request::Why { principal: principal.into(), action, path: raw(path) });
        matches!(why, Response::Verdict(verdict) if verdict.allowed)
    }

    pub(super) fn token(&self, principal: &str) -> String {
        match self.ask(Request::CreateToken { principal: principal.into(), ttl_sec: 3600, label: String::new() }) {
            Response::NewToken { secret, .. } => secret,
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn a_directory_that_undo_brings_back_has_its_grants_and_scopes() {
    let fixture = Fixture::new("sqlite");
    let app = mkdir(fixture.owner(), FileId::ROOT, "app");
    mkdir(fixture.owner(), app, "data");
    fixture.add_user("bob");
    fixture.grant("bob", "editor", "/app/data");
    fixture.ask(Request::AddAgent { name: "other".into(), owner: None, scope: writing("/app/data"), ttl_sec: None });
    fixture.start_run("fixer", writing("/app"));
    fixture.view("agent:fixer").rmdir(CTX, app, b"data").unwrap();
    fixture.undo("fixer");
    assert!(fixture.may("bob", Action::Write, "/app/data") && fixture.may("agent:other", Action::Write, "/app/data"));
}

#[test]
fn a_file_that_a_restore_replaces_keeps_its_grants_until_they_are_revoked() {
    let fixture = Fixture::new("sqlite");
    let app = mkdir(fixture.owner(), FileId::ROOT, "app");
    let program = fixture.owner().mknod(CTX, app, b"tool", NewKind::Regular, 0o755).unwrap().node;
    fixture.add_user("bob");
    fixture.grant("bob", "editor", "/app/tool");
    let snapshots = fixture.volume.snapshots();
    snapshots.create(app, Some("empty")).unwrap();
    fixture.owner().setattr(CTX, program, None, &SetAttr { size: Some(9), ..SetAttr::default() }).unwrap();
    let undo = snapshots.restore(&"empty".into(), None).unwrap().undo.unwrap();
    assert_ne!(list(fixture.owner(), app).unwrap(), [("tool".to_owned(), program)]);
    assert!(fixture.may("bob", Action::Write, "/app/tool"));

    fixture.ask(Request::Revoke { user: "bob".into(), relation: None, path: raw("/app/tool") });
    snapshots.restore(&undo.as_str().into(), None).unwrap();
    assert!(!fixture.may("bob", Action::Read, "/app/tool"));
}

#[test]
fn undo_keeps_a_replaced_file_in_a_directory_that_the_owner_moved_in() {
    let fixture = Fixture::new("sqlite");
    let [app, lib] = ["app", "lib"].map(|name| mkdir(fixture.owner(), FileId::ROOT, name));
    fixture.owner().mknod(CTX, lib, b"x", NewKind::Regular, 0o644).unwrap();
    fixture.start_run("fixer", writing("/app"));
    fixture.owner().rename(CTX, (FileId::ROOT, b"lib"), (app, b"lib"), RenameMode::Replace, false).unwrap();
    let view = fixture.view("agent:fixer");
    let edited = view.mknod(CTX, lib, b"x.new", NewKind::Regular, 0o644).unwrap().node;
    view.rename(CTX, (lib, b"x.new"), (lib, b"x"), RenameMode::Replace, false).unwrap();
    fixture.undo("fixer");
    assert_eq!(list(fixture.owner(), lib).unwrap(), [("x".to_owned(), edited)]);
}

#[test]
fn a_read_only_path_inside_a_writable_one_cannot_be_replaced() {
    let fixture = Fixture::new("sqlite");
    let app = mkdir(fixture.owner(), FileId::ROOT, "app");
    let conf = mkdir(fixture.owner(), app, "c{o*nf");
    mkdir(fixture.owner(), conf, "docs");
    fixture.start_run("fixer", Scope { read: vec![raw("/app/c{o*nf/docs")], ..writing("/app") });
    let moved = fixture.view("agent:fixer").rename(CTX, (app, b"c{o*nf"), (app, b"old"), RenameMode::Replace, false);
    assert_eq!(moved, Err(Error::AccessDenied));
    fixture.owner().rmdir(CTX, conf, b"docs").unwrap();
    mkdir(fixture.owner(), conf, "docs");
    assert!(!fixture.may("agent:fixer", Action::Write, "/app/c{o*nf/docs"));
    assert!(fixture.may("agent:fixer", Action::Write, "/app/c{o*nf"));
}

#[test]
fn a_token_cannot_renew_itself_and_ends_with_the_generation_of_any_agent_above() {
    let fixture = Fixture::new("sqlite");
    let services = fixture.volume.service_manager();
    fixture.start_run("lead", writing("/"));
    let owner = Some("agent:lead".to_owned());
    fixture.ask(Request::AddAgent { name: "sub".into(), owner, scope: writing("/"), ttl_sec: None });
    let token = fixture.token("agent:sub");
    let caller = services.authenticate(Credential::Token(&token), "test").unwrap();
    let renew = Request::CreateToken { principal: "agent:sub".into(), ttl_sec: 9999, label: String::new() };
    assert!(matches!(services.handle(&caller, &renew, &MountMap::identity()), Err(nexus_services::Error::Denied(_))));
    fixture.start_run("lead", writing("/"));
    let error = services.authenticate(Credential::Token(&token), "test").unwrap_err().to_string();
    assert!(error.contains("earlier generation"), "{error}");
}

#[test]
fn the_name_of_an_agent_with_runs_does_not_pass_to_another_owner() {
    let fixture = Fixture::new("sqlite");
    fixture.add_user("bob");
    fixture.start_run("fixer", writing("/"));
    fixture.ask(Request::RemoveAgent { name: "fixer".into() });
    let add =
        |owner| fixture.try_ask(Request::AddAgent { name: "fixer".into(), owner, scope: writing("/"), ttl_sec: None });
    assert!(add(Some("bob".into())).unwrap_err().to_string().contains("can still be undone"));
    add(None).unwrap();
}

#[test]
fn the_runs_of_two_agents_on_one_file_can_be_undone_newest_first_even_after_a_wrong_attempt() {
    let fixture = Fixture::new("sqlite");
    let file = fixture.owner().mknod(CTX, FileId::ROOT, b"f", NewKind::Regular, 0o644).unwrap().node;
    for (agent, mode) in [("first", 0o600), ("second", 0o400)] {
        fixture.start_run(agent, writing("/"));
        let view = fixture.volume.service_manager().open_view(&format!("agent:{agent}"), Some(1)).unwrap();
        let fs: &dyn nexus_kernel::FileSystem = &fixture.volume.fs().new_mount_as(view.author());
        fs.setattr(CTX, file, None, &SetAttr { mode: Some(mode), ..SetAttr::default() }).unwrap();
        view.closer()();
    }
    for (agent, mode) in [("first", 0o400), ("second", 0o600), ("first", 0o644)] {
        fixture.undo(agent);
        assert_eq!(fixture.owner().getattr(CTX, file, None).unwrap().inode.mode, mode, "after the undo of {agent}");
    }
}

#[test]
fn a_view_does_not_get_the_scope_of_a_later_run() {
    let fixture = Fixture::new("sqlite");
    mkdir(fixture.owner(), FileId::ROOT, "app");
    fixture.start_run("fixer", writing("/app"));
    let view = fixture.view("agent:fixer");
    assert_eq!(list(&*view, FileId::ROOT).unwrap().len(), 1);
    fixture.start_run("fixer", writing("/"));
    assert_eq!(list(&*view, FileId::ROOT), Err(Error::AccessDenied));
}

#[test]
fn a_condition_that_fails_denies_only_its_own_file() {
    let fixture = Fixture::new("sqlite");
    let [good, _] = ["good", "bad"].map(|name| mkdir(fixture.owner(), FileId::ROOT, name));
    let Response::Text(model) = fixture.ask(Request::GetModel) else { panic!() };
    let model = model.replace("viewer: [user,", "viewer: [user, user with big,")
        + "condition big(size: int) {\n  size > 1\n}\n";
    fixture.ask(Request::SetModel { text: Some(model) });
    fixture.add_user("bob");
    fixture.grant("bob", "viewer", "/good");
    let condition = Some(("big".into(), "{}".into()));
    fixture.ask(Request::Grant { user: "bob".into(), relation: "viewer".into(), path: raw("/bad"), condition });
    assert_eq!(list(&*fixture.view("bob"), FileId::ROOT).unwrap(), [("good".to_owned(), good)]);
}
