//! Tests of the parser, of validation, and of the text forms of tuples.

use super::{HEADER, assert_fails, parse, tuple};
use crate::limits::{MAX_CONDITIONS, MAX_MODEL_BYTES, MAX_NESTING, MAX_RESTRICTIONS, MAX_TYPES};
use crate::{Model, Object, Tuple, User, UserFilter};

/// Uses every part of the language.
pub(super) const SAMPLE: &str = r#"# Documents in folders
model
  schema 1.1 # the only version

type user

type group
  relations
    define member: [user, user:*, group#member] # nested

type module
  relations
    define parent: [module]
    define banned: [
      user,
      group#member with office
    ]
    define can-edit: [user with office]
    define viewer: ([group#member] or can-edit or (viewer from parent and can-edit)) but not banned

condition office(ip: ipaddress, networks: list<string>, labels: map<list<int>>) {
  # A brace in a comment: }
  networks.exists(n, ip.in_cidr(n)) && // or in a string:
    !("}#\"" in labels) && r'\' != '''{'''
}
"#;

/// Parses a type `doc` whose relations start at line 6.
fn relations(lines: &str) -> crate::Result<Model> {
    parse(&format!("type doc\nrelations\n{lines}"))
}

#[test]
fn line_ends_indentation_and_byte_order_marks_do_not_matter() {
    let variants = [
        SAMPLE.to_owned(),
        format!("\u{feff}{SAMPLE}"),
        SAMPLE.replace('\n', "\r\n"),
        SAMPLE.replace('\n', "\r"),
        SAMPLE.replace('\n', " \t\n\n"),
        SAMPLE.replace("  ", "\t"),
        SAMPLE.replace("  ", ""),
        SAMPLE.replace(' ', "\u{a0}"),
        SAMPLE.trim_end().to_owned(),
    ];
    for text in variants {
        let model = Model::parse(&text).unwrap_or_else(|error| panic!("{error} in {text:?}"));
        assert!(model.has_relation("module", "can-edit"));
        assert!(!model.has_relation("group", "viewer") && !model.has_relation("folder", "viewer"));
    }
}

#[test]
fn errors_have_a_line_and_a_column() {
    for (lines, expected) in [
        ("define a [user]", "line 6, column 10: expected \":\", found \"[\""),
        ("define a: [user\ndefine b: a", "line 6, column 16: expected \",\" or \"]\", found the end of the line"),
        ("define a: []", "line 6, column 12: expected a type, found \"]\""),
        ("define a: [user] or", "line 6, column 20: expected a relation, \"[\" or \"(\", found the end of the model"),
        ("define a: [user] xor a", "line 6, column 18: expected the end of the line, found \"xor\""),
        ("define a: [user] or a and a", "line 6, column 23: operators have no precedence"),
        ("define a: [user] but not a but not a", "line 6, column 28: operators have no precedence"),
        ("define a: [user] or [doc]", "line 6, column 21: a relation has only one list"),
        ("define a: [user, user]", "line 6, column 18: \"user\" is listed twice"),
        ("define this: [user]", "line 6, column 8: expected the name of a relation, found the reserved word"),
        ("define a: [user]\r\ndefine a: [user]", "line 7, column 8: relation \"a\" is defined twice"),
        ("define a: [user]\ntype user", "line 7, column 6: type \"user\" is defined twice"),
        ("define a: [usr]", "line 6, column 12: the model has no type \"usr\""),
        ("define a: [doc#b]", "line 6, column 16: type \"doc\" has no relation \"b\""),
        ("define a: b", "line 6, column 11: type \"doc\" has no relation \"b\""),
        ("define a: [user with c]", "line 6, column 22: the model has no condition \"c\""),
        ("define p: [user]\ndefine a: a from p", "line 7, column 11: no type that \"p\" allows has a relation \"a\""),
        ("define p: [doc:*]\ndefine a: p from p", "line 7, column 18: relation \"p\" follows \"from\""),
        ("define p: [doc] or a\ndefine a: p from p", "line 7, column 18: relation \"p\" follows \"from\""),
        ("define a: b\ndefine b: a", "line 6, column 8: nobody can have relation \"a\""),
        ("define a: [user] and a", "line 6, column 8: nobody can have relation \"a\""),
        ("define a: [doc#a]", "line 6, column 8: nobody can have relation \"a\""),
        ("define a: [us\u{1b}er]", "line 6, column 14: expected \",\" or \"]\", found \"\\u{1b}\""),
        ("", "line 6, column 1: expected \"define\", found the end of the model"),
    ] {
        assert_fails(relations(lines), expected);
    }
    assert_fails(Model::parse(""), "line 1, column 1: expected \"model\"");
    assert_fails(Model::parse("model\n schema 1.0"), "line 2, column 9: expected schema version 1.1, found \"1.0\"");
    assert_fails(Model::parse("{\"schema_version\": \"1.1\"}"), "models in JSON are not supported");
}

#[test]
fn modular_models_are_refused() {
    let extension = format!("{HEADER}extend type user");
    for text in ["module core\ntype user", "schema: '1.2'\ncontents:\n  - a.fga", "model\n schema 1.2", &extension] {
        assert_fails(Model::parse(text), "modular models (fga.mod, \"module\", \"extend type\") are not supported");
    }
}

#[test]
fn models_beyond_the_limits_are_refused() {
    let nested = |depth| relations(&format!("define a: {}[user]{}", "(".repeat(depth), ")".repeat(depth)));
    nested(MAX_NESTING).unwrap();
    assert_fails(nested(100_000), "column 27: parentheses are nested more than 16 deep");
    assert_fails(parse(&" ".repeat(MAX_MODEL_BYTES)), "the limit is 262144");
    assert_fails(parse(&format!("type {}", "a".repeat(255))), "the name is longer than 254 bytes");
    let repeat = |count, pattern: &str| (0..count).map(|n| pattern.replace('N', &format!("{n}"))).collect::<String>();
    assert_fails(parse(&repeat(MAX_TYPES, "type tN\n")), "more than 1000 types");
    assert_fails(relations(&format!("define a: [{}user]", repeat(MAX_RESTRICTIONS, "tN, "))), "more than 100 entries");
    assert_fails(parse(&repeat(MAX_CONDITIONS + 1, "condition cN(x: bool) { x }\n")), "more than 100 conditions");
}

#[test]
fn tuples_must_fit_the_model() {
    let model = Model::parse(SAMPLE).unwrap();
    for valid in
        ["group:a#member@user:*", "group:a#member@group:b#member", r#"module:a#can-edit@user:b office {"ip":"::1"}"#]
    {
        assert_eq!(model.validate_tuple(&tuple(valid)), Ok(()));
    }
    for (invalid, expected) in [
        ("folder:a#viewer@user:b", "the model has no type \"folder\""),
        ("group:a#viewer@user:b", "type \"group\" has no relation \"viewer\""),
        ("module:a#banned@user:*", "relation \"banned\" allows only [user, group#member with office]"),
        ("module:a#can-edit@user:b", "allows only [user with office]"),
        ("group:a#member@user:b office", "allows only"),
        (r#"module:a#can-edit@user:b office {"ip":"x"}"#, "parameter \"ip\": expected an IP address, found \"x\""),
        (r#"module:a#can-edit@user:b office {"port":1}"#, "the condition has no parameter \"port\""),
    ] {
        assert_fails(model.validate_tuple(&tuple(invalid)), expected);
    }
    for id in ["*", "a#member", "a b", ""] {
        let tuple = Tuple { user: User::Object(Object::new("user", id)), ..tuple("group:a#member@user:b") };
        assert_fails(model.validate_tuple(&tuple), "invalid tuple");
    }
    let computed = relations("define a: [user]\ndefine b: a").unwrap();
    assert_fails(computed.validate_tuple(&tuple("doc:1#b@user:a")), "is computed and cannot be assigned");
}

#[test]
fn text_forms_round_trip() {
    for text in ["user:ann@example.com", "repo:a/b|ü", "group:legal#member", "user:*"] {
        assert_eq!(text.parse::<User>().unwrap().to_string(), text);
    }
    for text in ["", "ann", ":a", "a:", "a:b:c", "a:b c", "a:b#", "a:*#member", "a:b#c#d", "*", "a:\n"] {
        assert_fails(text.parse::<User>(), "invalid user");
    }
    assert_fails("doc:*".parse::<Object>(), "invalid object");
    assert_eq!("group#member".parse(), Ok(UserFilter { kind: "group".into(), relation: Some("member".into()) }));
    assert_fails("user:ann".parse::<UserFilter>(), "invalid user filter");
}
