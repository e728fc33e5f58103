//! Tests of the queries, and of their limits.

use std::borrow::Cow;
use std::cell::Cell;

use super::{assert_fails, check, parse, store, texts, tuple};
use crate::limits::{MAX_CONTEXTUAL_TUPLES, MAX_FAN_OUT};
use crate::{Engine, Error, MemoryTuples, Model, Object, Result, Tuple, TupleSource, UserFilter};

fn model() -> Model {
    parse(
        "type group
           relations
             define member: [user, group#member]
         type doc
           relations
             define parent: [doc]
             define editor: [user, group#member]
             define viewer: [user, user:*] or editor or viewer from parent
             define banned: [user, user:*, group#member, doc#reader] but not pardoned
             define pardoned: [user]
             define reader: viewer but not banned
             define signed: [user]
             define publisher: editor and signed
             define visitor: ([user] or visitor from parent) but not banned",
    )
    .unwrap()
}

fn team() -> MemoryTuples {
    store([
        "group:legal#member@group:interns#member",
        "group:legal#member@user:ann",
        "group:interns#member@user:bob",
        "doc:deals#editor@group:legal#member",
        "doc:deals#signed@user:bob",
        "doc:deals#signed@user:cy",
        "doc:acme#parent@doc:deals",
        "doc:acme#banned@group:interns#member",
        "doc:news#viewer@user:*",
        "doc:news#viewer@user:ann",
        "doc:news#banned@user:bob",
        "doc:news#banned@user:cy",
        "doc:news#pardoned@user:cy",
    ])
}

fn users(engine: Engine<'_>, object: &str, relation: &str, filter: &str) -> Result<Vec<String>> {
    let filters: Vec<UserFilter> = filter.split(' ').map(|filter| filter.parse().unwrap()).collect();
    engine.list_users(&object.parse()?, relation, &filters).map(texts)
}

#[test]
fn check_evaluates_every_operator() {
    let (model, tuples) = (model(), team());
    for (query, expected) in [
        ("group:legal#member@user:bob", true),
        ("group:interns#member@user:ann", false),
        ("doc:acme#viewer@user:bob", true),
        ("doc:acme#viewer@user:cy", false),
        ("doc:acme#viewer@group:interns#member", true),
        ("doc:acme#viewer@doc:acme#editor", true),
        ("doc:acme#reader@user:ann", true),
        ("doc:acme#reader@user:bob", false),
        ("doc:deals#publisher@user:bob", true),
        ("doc:deals#publisher@user:ann", false),
        ("doc:deals#publisher@user:cy", false),
        ("doc:news#reader@user:anyone", true),
        ("doc:news#reader@user:bob", false),
        ("doc:news#reader@user:cy", true),
        ("doc:news#viewer@user:*", true),
        ("doc:news#viewer@group:legal", false),
        ("doc:acme#viewer@user:*", false),
    ] {
        assert_eq!(check(Engine::new(&model, &tuples), query), Ok(expected), "{query}");
    }
}

#[test]
fn explain_returns_the_chain_from_the_object_to_the_user() {
    let (model, tuples) = (model(), team());
    let explain = |query| {
        let Tuple { object, relation, user, .. } = tuple(query);
        Engine::new(&model, &tuples).explain(&user, &relation, &object).unwrap().map(texts)
    };
    let editor = [
        "doc:deals#editor@group:legal#member",
        "group:legal#member@group:interns#member",
        "group:interns#member@user:bob",
    ];
    assert_eq!(explain("doc:acme#viewer@user:bob").unwrap(), [&["doc:acme#parent@doc:deals"], &editor[..]].concat());
    assert_eq!(
        explain("doc:deals#publisher@user:bob").unwrap(),
        [&editor[..], &["doc:deals#signed@user:bob"]].concat()
    );
    assert_eq!(explain("doc:news#reader@user:dee").unwrap(), ["doc:news#viewer@user:*"]);
    assert_eq!(explain("doc:acme#reader@user:bob"), None);
}

#[test]
fn listings_are_sorted_and_respect_exclusions() {
    let (model, tuples) = (model(), team());
    let engine = Engine::new(&model, &tuples);
    let objects =
        |user: &str, relation, kind| texts(engine.list_objects(&user.parse().unwrap(), relation, kind).unwrap());
    assert_eq!(objects("user:ann", "reader", "doc"), ["doc:acme", "doc:deals", "doc:news"]);
    assert_eq!(objects("user:bob", "reader", "doc"), ["doc:deals"]);
    assert_eq!(objects("group:empty#member", "member", "group"), ["group:empty"]);
    assert_eq!(users(engine, "doc:acme", "reader", "user").unwrap(), ["user:ann"]);
    assert_eq!(users(engine, "doc:news", "reader", "user").unwrap(), ["user:ann", "user:*"]);
    let both = users(engine, "doc:acme", "viewer", "user group#member").unwrap();
    assert_eq!(both, ["user:ann", "user:bob", "group:interns#member", "group:legal#member"]);
}

#[test]
fn list_users_finds_a_user_who_is_named_only_inside_an_exclusion() {
    let (model, tuples) = (model(), store(["doc:a#viewer@user:*", "doc:a#banned@user:*", "doc:a#pardoned@user:ann"]));
    assert_eq!(users(Engine::new(&model, &tuples), "doc:a", "reader", "user").unwrap(), ["user:ann"]);
}

#[test]
fn contextual_tuples_count_and_are_validated() {
    let (model, tuples) = (model(), team());
    let engine = Engine::new(&model, &tuples);
    let extra = [tuple("doc:new#parent@doc:deals"), tuple("group:legal#member@user:cy")];
    let listed = engine.with_contextual_tuples(&extra).list_objects(&"user:cy".parse().unwrap(), "viewer", "doc");
    assert_eq!(texts(listed.unwrap()), ["doc:acme", "doc:deals", "doc:new", "doc:news"]);
    assert_eq!(check(engine.with_contextual_tuples(&extra), "doc:new#viewer@user:ann"), Ok(true));
    let query = "doc:a#viewer@user:a";
    assert_fails(check(engine.with_contextual_tuples(&[tuple("doc:a#editor@user:*")]), query), "invalid tuple");
    let many = vec![tuple(query); MAX_CONTEXTUAL_TUPLES + 1];
    assert_fails(check(engine.with_contextual_tuples(&many), query), "more than 1000 contextual tuples");
}

#[test]
fn stored_tuples_that_the_model_does_not_allow_are_ignored() {
    let tuples =
        ["doc:a#editor@user:*", "doc:a#viewer@user:ann gone", "doc:a#parent@doc:b#viewer", "doc:b#viewer@user:ann"];
    assert_eq!(check(Engine::new(&model(), &store(tuples)), "doc:a#viewer@user:ann"), Ok(false));
}

#[test]
fn queries_must_name_defined_types_and_relations() {
    let (model, tuples) = (model(), team());
    let engine = Engine::new(&model, &tuples);
    assert_fails(check(engine, "doc:a#owner@user:a"), "type \"doc\" has no relation \"owner\"");
    assert_fails(check(engine, "doc:a#viewer@robot:a"), "the model has no type \"robot\"");
    assert_fails(check(engine, "doc:a#viewer@group:a#admin"), "type \"group\" has no relation \"admin\"");
    assert_fails(users(engine, "doc:a", "viewer", "robot"), "the model has no type \"robot\"");
}

#[test]
fn a_cycle_of_groups_adds_no_members_and_a_paradox_denies() {
    let model = model();
    let tuples = store([
        "group:a#member@group:b#member",
        "group:b#member@group:a#member",
        "doc:cyclic#viewer@user:ann",
        "doc:cyclic#banned@group:a#member",
        "doc:paradox#viewer@user:ann",
        "doc:paradox#banned@doc:paradox#reader",
    ]);
    let engine = Engine::new(&model, &tuples);
    assert_eq!(check(engine, "group:a#member@user:ann"), Ok(false));
    assert_eq!(check(engine, "doc:cyclic#reader@user:ann"), Ok(true));
    assert_eq!(check(engine, "doc:paradox#reader@user:ann"), Ok(false));
    assert_eq!(check(engine, "doc:paradox#banned@user:ann"), Ok(false));
}

#[test]
fn depth_is_limited_and_takes_no_stack() {
    let model = model();
    let chain = (0..5000).map(|n| format!("doc:{}#parent@doc:{n}", n + 1));
    let tuples = store(chain.chain(["doc:0#visitor@user:ann".to_owned(), "doc:99#visitor@user:bob".to_owned()]));
    let engine = Engine::new(&model, &tuples);
    assert_eq!(check(engine, "doc:25#visitor@user:ann"), Ok(true));
    assert_fails(check(engine, "doc:26#visitor@user:ann"), "it follows more than 25 tuples in a row, at doc:0");
    assert_fails(users(engine, "doc:26", "visitor", "user"), "more than 25 tuples in a row");
    assert_eq!(check(engine, "doc:100#visitor@user:bob"), Ok(true));
    let explain = || {
        let engine = Engine::new(&model, &tuples).with_max_depth(usize::MAX);
        engine.explain(&"user:ann".parse().unwrap(), "visitor", &Object::new("doc", "5000"))
    };
    let small_stack = std::thread::Builder::new().stack_size(128 << 10);
    let proof = std::thread::scope(|scope| small_stack.spawn_scoped(scope, explain).unwrap().join().unwrap());
    assert_eq!(proof.unwrap().unwrap().len(), 5001);
}

/// Gives every group the same members, and fails after a number of reads.
struct SameMembers {
    members: Vec<Tuple>,
    reads_left: Cell<usize>,
}

impl TupleSource for SameMembers {
    fn read(&self, _: &Object, _: &str) -> Result<Cow<'_, [Tuple]>> {
        self.reads_left.set(self.reads_left.get().checked_sub(1).ok_or(Error::Store("too many reads".to_owned()))?);
        Ok(Cow::Borrowed(&self.members))
    }

    fn objects(&self, _: &str) -> Result<Vec<Object>> {
        Err(Error::Store("no listing".to_owned()))
    }
}

/// Checks a stranger against groups that all contain each other and some users.
fn check_clique(groups: usize, users: usize, max_reads: usize) -> Result<bool> {
    let mut members = vec![tuple("group:0#member@user:bob"); users];
    members.extend((0..groups).map(|n| tuple(&format!("group:0#member@group:{n}#member"))));
    let source = SameMembers { members, reads_left: Cell::new(max_reads) };
    check(Engine::new(&model(), &source), "group:0#member@user:ann")
}

#[test]
fn each_group_is_read_once_however_many_paths_lead_to_it() {
    assert_eq!(check_clique(100, 0, 100), Ok(false));
}

#[test]
fn fan_out_and_steps_are_limited() {
    assert_fails(check_clique(MAX_FAN_OUT + 1, 0, 1), "group:0#member has more than 10000 usersets or parents");
    assert_fails(check_clique(100, 60_000, 100), "it takes more than 5000000 steps");
}

#[test]
fn a_failing_store_fails_the_query() {
    assert_eq!(check_clique(3, 0, 2), Err(Error::Store("too many reads".to_owned())));
}

#[test]
fn inserting_a_tuple_again_replaces_it() {
    let tuples =
        store(["doc:a#viewer@user:a", "doc:a#viewer@user:b", "doc:a#viewer@user:b office", "doc:a#editor@user:b"]);
    assert_eq!(tuples.len(), 3);
    let viewers = tuples.read(&Object::new("doc", "a"), "viewer").unwrap();
    assert_eq!(texts(viewers.into_owned()), ["doc:a#viewer@user:a", "doc:a#viewer@user:b with office"]);
}
