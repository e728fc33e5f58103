//! Plays a team's year from a seed. After each event, what really works must equal both a model and what is reported (I33).

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::Path;

use nexus_harness::tool::wait_until;
use nexus_kernel::FileId;
use nexus_services::api::hooks::{HandlerSpec, HookRequest, HookResponse, HookSpec, Phase};
use nexus_services::api::triggers::{FileEvent, TriggerInfo, TriggerRequest, TriggerResponse, When};
use nexus_services::api::{ItemState, Level, Request, Response, Review, ReviewQuery, RightsSpec};
use nexus_services::{Caller, Credential, MountMap, TroubleKind};

use super::clock::{HOUR_SEC, ManualClock, START_SEC, TIMEOUT, with_clock};
use super::jobs::job_in;
use super::runs::writing;
use super::{Fixture, raw};
use crate::Fs;

const DAY_SEC: i64 = 24 * HOUR_SEC;
const NAMES: [&str; 3] = ["ann", "bob", "cy"];
const FOLDERS: [&str; 2] = ["/team/legal", "/team/inbox"];
const INBOX: &str = FOLDERS[1];

struct Token {
    secret: String,
    user: &'static str,
    is_of_agent: bool,
    parent: Option<String>,
    created: i64,
    expires: i64,
    is_revoked: bool,
}

#[derive(Clone, Copy, PartialEq)]
enum Guard {
    /// Its adder has the level that it needs.
    Held,
    /// An admin has left it.
    Left,
    Off,
}

struct Hook {
    /// `None` once that user is gone.
    adder: Option<&'static str>,
    is_rule: bool,
    state: Guard,
}

#[derive(Default)]
struct Folder {
    viewers: BTreeSet<&'static str>,
    /// Taken when the folder was made, and restored any number of times.
    snapshot: String,
}

struct Year<'a> {
    fixture: &'a Fixture,
    random: fastrand::Rng,
    now: i64,
    serial: u32,
    users: BTreeMap<&'static str, Level>,
    tokens: BTreeMap<String, Token>,
    hooks: BTreeMap<String, Hook>,
    folders: BTreeMap<&'static str, Folder>,
    /// Where the directory in the scope of the trigger's agent is, unless that is still the inbox.
    old_inbox: Option<String>,
    seen: BTreeSet<&'static str>,
}

#[test]
fn for_a_year_the_access_and_the_rules_that_work_are_those_that_are_reported() {
    with_clock(|fixture, clock| {
        let seed = std::env::var("SEED").map_or(1, |seed| seed.parse().unwrap());
        println!("SEED={seed}");
        let mut year = Year::begin(fixture, seed);
        while year.now < START_SEC + 365 * DAY_SEC {
            year.play_event(clock);
            year.check_tokens();
            year.check_grants();
            year.check_guards();
        }
        let wanted =
            ["derived token revoked", "expiring", "guard off", "name reused", "orphan", "restored", "rule left"];
        let missing = Vec::from_iter(wanted.iter().filter(|what| !year.seen.contains(*what)));
        assert!(seed != 1 || missing.is_empty(), "the year never had {missing:?}");
    });
}

impl<'a> Year<'a> {
    fn begin(fixture: &'a Fixture, seed: u64) -> Year<'a> {
        let mut year = Year {
            fixture,
            random: fastrand::Rng::with_seed(seed),
            now: START_SEC,
            serial: 0,
            users: BTreeMap::new(),
            tokens: BTreeMap::new(),
            hooks: BTreeMap::new(),
            folders: BTreeMap::new(),
            old_inbox: None,
            seen: BTreeSet::new(),
        };
        fixture.files().create_dir("/guarded").unwrap();
        fixture.add_user("probe");
        fixture.grant("probe", "editor", "/guarded");
        for path in FOLDERS {
            year.make_folder(path);
        }
        fixture.ask(Request::AddAgent { name: "clerk".into(), owner: None, scope: writing(INBOX), ttl_sec: None });
        let mut spec = job_in(INBOX);
        spec.rights = RightsSpec { agent: Some("clerk".into()), ..RightsSpec::default() };
        let when = When::Files { on: vec![FileEvent::Created], path: format!("{INBOX}/*.pdf") };
        fixture.ask(Request::Triggers { ask: Box::new(TriggerRequest::Add { name: "triage".into(), when, spec }) });
        year
    }

    fn next_name(&mut self, prefix: &str) -> String {
        self.serial += 1;
        format!("{prefix}{}", self.serial)
    }

    fn make_folder(&mut self, path: &'static str) {
        let files = self.fixture.files();
        files.create_dir_all(path).unwrap();
        files.write(format!("{path}/file"), "text").unwrap();
        let snapshot = self.next_name("s");
        self.fixture.volume.snapshots().create(files.metadata("/team").unwrap().file_id(), Some(&snapshot)).unwrap();
        self.folders.insert(path, Folder { snapshot, ..Folder::default() });
    }

    fn ask_as(&self, user: &str, token_id: Option<&str>, request: Request) -> Response {
        let token_id = token_id.map(str::to_owned);
        let caller = Caller { principal: Some(format!("user:{user}")), level: self.users[user], token_id };
        let services = self.fixture.volume.service_manager();
        services.handle(&caller, &request, &MountMap::identity()).unwrap()
    }

    fn play_event(&mut self, clock: &ManualClock) {
        let days = self.random.i64(0..4);
        clock.advance_sec(days * DAY_SEC);
        self.now += days * DAY_SEC;
        let name = NAMES[self.random.usize(..NAMES.len())];
        let folder = FOLDERS[self.random.usize(..FOLDERS.len())];
        if !self.users.contains_key(name) {
            return self.join(name);
        }
        match self.random.u32(..14) {
            0 | 1 => self.leave(name),
            2 => self.demote(name),
            3..=5 => self.make_token(name),
            6 => self.revoke_token(),
            7 | 8 => self.toggle_grant(name, folder),
            9 | 10 => self.add_guard(name),
            11 => self.adopt_or_remove_guard(),
            12 => self.delete_and_restore(folder),
            _ => self.move_folder(folder),
        }
    }

    fn join(&mut self, name: &'static str) {
        let level = [Level::Admin, Level::Admin, Level::Operator][self.random.usize(..3)];
        self.fixture.ask(Request::AddUser { name: name.into(), level, uid: None, oidc: None });
        self.fixture.grant(name, "owner", "/guarded");
        if self.tokens.values().any(|token| token.user == name) {
            self.seen.insert("name reused");
        }
        self.users.insert(name, level);
        let scope = writing("/guarded");
        self.ask_as(name, None, Request::AddAgent { name: format!("of-{name}"), owner: None, scope, ttl_sec: None });
    }

    fn lose_level(&mut self, name: &str) {
        let state = if self.users[name] == Level::Admin { Guard::Left } else { Guard::Off };
        for hook in self.hooks.values_mut().filter(|hook| hook.adder == Some(name) && hook.state == Guard::Held) {
            hook.state = state;
        }
    }

    fn leave(&mut self, name: &'static str) {
        self.fixture.ask(Request::RemoveUser { name: name.into() });
        self.lose_level(name);
        self.users.remove(name);
        for hook in self.hooks.values_mut().filter(|hook| hook.adder == Some(name)) {
            hook.adder = None;
        }
        for token in self.tokens.values_mut().filter(|token| token.user == name) {
            token.is_revoked = true;
        }
        for folder in self.folders.values_mut() {
            folder.viewers.remove(name);
        }
    }

    fn demote(&mut self, name: &'static str) {
        self.fixture.ask(Request::ChangeUser { name: name.into(), level: Some(Level::Agent), uid: None, oidc: None });
        self.lose_level(name);
        self.users.insert(name, Level::Agent);
    }

    /// Makes a token for a user, or with one of those a token for the user's agent.
    fn make_token(&mut self, user: &'static str) {
        let is_usable = |token: &Token| !token.is_revoked && token.expires > self.now;
        let parent = self.tokens.iter().find(|(_, token)| token.user == user && !token.is_of_agent && is_usable(token));
        let parent = parent.map(|(id, _)| id.clone());
        let ttl_sec = self.random.u64(10..90) * DAY_SEC as u64 + 1;
        let request = |principal| Request::CreateToken { principal, ttl_sec, label: String::new() };
        let created = match &parent {
            Some(id) => self.ask_as(user, Some(id), request(format!("agent:of-{user}"))),
            None => self.fixture.ask(request(format!("user:{user}"))),
        };
        let Response::NewToken { secret, token } = created else { panic!("{created:?}") };
        let is_of_agent = parent.is_some();
        let (created, expires) = (token.created, token.expires);
        self.tokens.insert(token.id, Token { secret, user, is_of_agent, parent, created, expires, is_revoked: false });
    }

    /// An expired token can be revoked for as long as one that was made with it lives.
    fn revoke_token(&mut self) {
        let living = self.tokens.values().filter(|token| !token.is_revoked && token.expires > self.now);
        // The ids are random, so the oldest is taken.
        let Some(id) = living.filter(|token| token.is_of_agent).min_by_key(|token| token.created) else { return };
        let id = id.parent.clone().unwrap();
        self.fixture.ask(Request::RevokeToken { id: id.clone() });
        for (other, token) in &mut self.tokens {
            token.is_revoked |= *other == id || token.parent.as_ref() == Some(&id);
        }
        self.seen.insert("derived token revoked");
    }

    fn toggle_grant(&mut self, user: &'static str, path: &'static str) {
        let viewers = &mut self.folders.get_mut(path).unwrap().viewers;
        if viewers.insert(user) {
            self.fixture.grant(user, "viewer", path);
        } else {
            viewers.remove(user);
            self.fixture.ask(Request::Revoke { user: user.into(), relation: None, path: raw(path) });
        }
    }

    /// No webhook is ever called: only the operations of a guard that is reported not to run are tried on it.
    fn add_guard(&mut self, adder: &'static str) {
        if self.users[adder] < Level::Operator {
            return;
        }
        let is_rule = self.users[adder] == Level::Operator || self.random.bool();
        let handler = match is_rule {
            true => HandlerSpec::Rule { text: "true".into() },
            false => HandlerSpec::Webhook { url: "http://127.0.0.1:1/".into(), secret: None },
        };
        let name = self.next_name("guard");
        let spec = HookSpec {
            name: name.clone(),
            phase: Phase::PreDelete,
            pattern: format!("/guarded/{name}"),
            principals: Vec::new(),
            priority: 0,
            timeout_sec: None,
            handler,
        };
        self.ask_as(adder, None, Request::Hooks { ask: Box::new(HookRequest::Add { spec: Box::new(spec) }) });
        self.hooks.insert(name, Hook { adder: Some(adder), is_rule, state: Guard::Held });
    }

    fn adopt_or_remove_guard(&mut self) {
        let Some((name, hook)) = self.hooks.iter_mut().find(|(_, hook)| hook.state != Guard::Held) else { return };
        let name = name.clone();
        if self.random.bool() {
            *hook = Hook { adder: None, state: Guard::Held, ..*hook };
            self.fixture.ask(Request::Hooks { ask: Box::new(HookRequest::Adopt { name }) });
        } else {
            self.hooks.remove(&name);
            self.fixture.ask(Request::Hooks { ask: Box::new(HookRequest::Remove { name }) });
        }
    }

    fn delete_and_restore(&mut self, path: &'static str) {
        let files = self.fixture.files();
        files.remove_dir_all(path).unwrap();
        if self.random.bool() {
            files.create_dir(path).unwrap();
        }
        let folder = &self.folders[path];
        let relative = Path::new(path).strip_prefix("/team").unwrap();
        self.fixture.volume.snapshots().restore(&folder.snapshot.as_str().into(), Some(relative)).unwrap();
        if !folder.viewers.is_empty() {
            self.seen.insert("restored");
        }
        self.check_trigger();
    }

    /// Archives a folder with its grants, and makes a new one. Or puts the agent's inbox back.
    fn move_folder(&mut self, path: &'static str) {
        let files = self.fixture.files();
        let archive = self.next_name("/archive");
        files.rename(path, &archive).unwrap();
        self.make_folder(path);
        if path == INBOX {
            match self.old_inbox.take() {
                None => self.old_inbox = Some(archive),
                Some(old) => self.bring_inbox_back(&old),
            }
        }
        self.check_trigger();
    }

    fn bring_inbox_back(&mut self, old: &str) {
        let files = self.fixture.files();
        files.remove_dir_all(INBOX).unwrap();
        files.rename(old, INBOX).unwrap();
        self.make_folder(INBOX);
        for user in self.users.keys() {
            let _ = self.fixture.try_ask(Request::Revoke { user: user.to_string(), relation: None, path: raw(INBOX) });
        }
    }

    fn review(&self, query: ReviewQuery) -> BTreeMap<String, ItemState> {
        let Response::Text(json) = self.fixture.ask(Request::Review { query: Box::new(query) }) else { panic!() };
        serde_json::from_str::<Review>(&json).unwrap().items.into_iter().map(|item| (item.name, item.state)).collect()
    }

    fn warnings(&self, kind: TroubleKind) -> String {
        let troubles = self.fixture.volume.service_manager().troubles().into_iter();
        troubles.filter(|trouble| trouble.kind == kind).map(|trouble| trouble.message + "\n").collect()
    }

    fn check_tokens(&mut self) {
        let listed = self.review(ReviewQuery::Tokens);
        let mut expiring = Vec::new();
        for (id, token) in &self.tokens {
            let services = self.fixture.volume.service_manager();
            let works = services.log_in(Some(Credential::Token(&token.secret)), None, "test").is_ok();
            assert_eq!(works, !token.is_revoked && token.expires > self.now, "token {id}");
            assert_eq!(works, listed.get(id).is_some_and(|state| *state != ItemState::Lapsed), "token {id}");
            if works {
                let is_late = (token.expires - self.now) <= (token.expires - token.created) / 10;
                assert_eq!(listed[id] == ItemState::Expiring, is_late, "token {id}");
                expiring.push((id, is_late));
            }
        }
        let warnings = self.warnings(TroubleKind::TokenExpiring);
        for (id, is_late) in expiring {
            assert!(warnings.contains(id.as_str()) == is_late || warnings.contains("more of"), "{id}: {warnings}");
            self.seen.extend(is_late.then_some("expiring"));
        }
    }

    fn check_grants(&self) {
        for user in self.users.keys() {
            let view = Fs::new(self.fixture.view(&format!("user:{user}")), FileId::ROOT);
            for (path, folder) in &self.folders {
                let works = view.read(format!("{path}/file")).is_ok();
                let Response::Grants(grants) = self.fixture.ask(Request::ListGrants { path: raw(path) }) else {
                    panic!()
                };
                assert_eq!(works, folder.viewers.contains(user), "{user} in {path}");
                assert_eq!(works, grants.iter().any(|grant| grant.user == format!("user:{user}")), "{user} in {path}");
            }
        }
    }

    fn check_guards(&mut self) {
        let Response::Hooks(reply) = self.fixture.ask(Request::Hooks { ask: Box::new(HookRequest::List) }) else {
            panic!()
        };
        let HookResponse::Hooks(listed) = *reply else { panic!() };
        assert_eq!(listed.len(), self.hooks.len());
        let warnings = self.warnings(TroubleKind::RuleLapsed);
        let probe = Fs::new(self.fixture.view("user:probe"), FileId::ROOT);
        for info in listed {
            let Hook { is_rule, state, .. } = self.hooks[&info.name];
            let runs = state == Guard::Held || state == Guard::Left && is_rule;
            assert_eq!(info.inactive.is_none(), runs, "{info:?}");
            let is_warned = warnings.contains(&format!("hook {} ", info.name));
            assert!(is_warned != runs || warnings.contains("more of"), "{}: {warnings}", info.name);
            if runs && !is_rule {
                continue;
            }
            let path = format!("/guarded/{}", info.name);
            self.fixture.files().write(&path, "").unwrap();
            let is_refused = probe.remove_file(&path).is_err_and(|error| error.kind() == ErrorKind::PermissionDenied);
            assert_eq!(is_refused, state != Guard::Off, "{info:?}");
            assert_eq!(is_refused, info.inactive.is_none_or(|reason| reason.contains("refuses")));
            self.seen.extend(match state {
                Guard::Held => None,
                Guard::Left => Some(if is_rule { "rule left" } else { "orphan" }),
                Guard::Off => Some("guard off"),
            });
        }
    }

    fn trigger(&self) -> TriggerInfo {
        let Response::Triggers(reply) = self.fixture.ask(Request::Triggers { ask: Box::new(TriggerRequest::List) })
        else {
            panic!()
        };
        let TriggerResponse::Triggers(mut all) = *reply else { panic!() };
        all.remove(0)
    }

    /// Returns the trigger once it has looked at all that has happened.
    fn settled_trigger(&self) -> TriggerInfo {
        self.fixture.ask(Request::LogEnd);
        wait_until("the trigger catches up", TIMEOUT, || Ok(self.trigger().backlog == 0)).unwrap();
        self.trigger()
    }

    fn check_trigger(&mut self) {
        let before = self.settled_trigger().status.fired;
        let path = self.next_name(&format!("{INBOX}/scan")) + ".pdf";
        self.fixture.files().write(&path, "").unwrap();
        let after = self.settled_trigger();
        self.fixture.files().remove_file(&path).unwrap();
        let fires = after.status.fired > before;
        assert_eq!(fires, self.old_inbox.is_none());
        assert_eq!(fires, after.status.error.is_none(), "{after:?}");
        assert_eq!(fires, !self.warnings(TroubleKind::RuleLapsed).contains("trigger triage"));
    }
}
