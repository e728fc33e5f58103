//! Tests of conditions: their parameters, their errors and their limits.

use serde_json::{Value, json};

use super::{assert_fails, check, parse, store, tuple};
use crate::limits::MAX_EXPRESSION_DEPTH;
use crate::{Engine, Model, Result};

/// Parses a model whose condition starts at line 7.
fn model(parameters: &str, expression: &str) -> Result<Model> {
    parse(&format!("type doc\nrelations\ndefine viewer: [user with c]\ncondition c({parameters}) {{\n{expression}\n}}"))
}

/// Evaluates an expression of one parameter, `x`.
pub(super) fn evaluate(kind: &str, expression: &str, x: Value) -> Result<bool> {
    let (model, tuples) = (model(&format!("x: {kind}"), expression)?, store(["doc:a#viewer@user:a c"]));
    check(Engine::new(&model, &tuples).with_context(json!({ "x": x }).as_object().unwrap()), "doc:a#viewer@user:a")
}

#[test]
fn parameters_have_their_declared_types() {
    for (kind, expression, yes, no) in [
        ("bool", "x", json!(true), json!(false)),
        ("bool", "!!x && !!!!x", json!(true), json!(false)),
        ("int", "--x == 1", json!(1), json!(-1)),
        ("int", "x == 9007199254740993", json!("9007199254740993"), json!(9007199254740992_i64)),
        ("int", "x + 1 == 0", json!(-1.0), json!(1)),
        ("uint", "x > 5u", json!(u64::MAX), json!(5)),
        ("double", "x > 0.5", json!(1), json!("0.25")),
        ("string", "x.matches('^a.c$') && x.startsWith('a') && size(x) == 3", json!("abc"), json!("abcd")),
        ("duration", "x == duration('90m')", json!("1.25h14m60000ms"), json!("-1h30m")),
        (
            "timestamp",
            "x + duration('1h') < timestamp('2026-01-01T00:00:00Z')",
            json!("2026-01-01T00:00:00+02:00"),
            json!("2025-12-31T23:00:00Z"),
        ),
        ("ipaddress", "x.in_cidr('10.0.0.0/8')", json!("::ffff:10.1.2.3"), json!("11.0.0.1")),
        ("ipaddress", "x == ipaddress('::1')", json!("0::1"), json!("::2")),
        ("list<ipaddress>", "x.exists(a, a.in_cidr('fd00::/8'))", json!(["10.0.0.1", "fd00::1"]), json!([])),
        ("map<list<int>>", "has(x.a) && 2 in x['a'].map(n, n * 2)", json!({"a": [1]}), json!({"b": [1]})),
        ("any", "type(x) == map && x.a[0] == 1.0", json!({"a": [1, null]}), json!("a")),
    ] {
        assert_eq!(evaluate(kind, expression, yes), Ok(true), "{expression}");
        assert_eq!(evaluate(kind, expression, no), Ok(false), "{expression}");
    }
}

#[test]
fn values_of_another_type_are_errors() {
    for (kind, values) in [
        ("bool", json!(["true", 1, null])),
        ("int", json!([1.5, "x", u64::MAX, 1e300, [1]])),
        ("uint", json!([-1])),
        ("double", json!(["NaN", "1e999", true])),
        ("string", json!([1, {}])),
        ("duration", json!(["", "1", "1d", "h", "1h1", "1..s", "9999999999h", 5])),
        ("timestamp", json!(["2026-01-01", 0])),
        ("ipaddress", json!(["10.0.0.0/8"])),
        ("list<int>", json!([["a"], 1])),
        ("map<int>", json!([[1]])),
    ] {
        for value in values.as_array().unwrap() {
            assert_fails(
                evaluate(kind, "true", value.clone()),
                "cannot evaluate condition \"c\": parameter \"x\": expected",
            );
        }
    }
    assert_fails(
        evaluate("any", "true", (0..20).fold(json!(1), |inner, _| json!([inner]))),
        "nested more than 16 deep",
    );
}

#[test]
fn failing_expressions_are_errors() {
    assert_fails(evaluate("int", "x + 1", json!(1)), "its result has type int, not bool");
    assert_fails(evaluate("int", "1 / x == 1", json!(0)), "Division by zero");
    assert_fails(evaluate("ipaddress", "x.in_cidr('10')", json!("::1")), "\"10\" is not a network");
}

#[test]
fn extreme_values_do_not_panic_the_interpreter() {
    let times = ["timestamp('0001-01-01T00:00:00Z')", "timestamp('9999-12-31T23:59:59Z')", "x"];
    let durations = ["duration('1e30h')", "duration('-1e30h')", "duration('2562047h')"];
    let mut expressions = vec!["-(-9223372036854775807 - 1)".to_owned(), "timestamp(9223372036854775807)".to_owned()];
    for time in times {
        expressions.extend(durations.iter().flat_map(|span| ["+", "-"].map(|sign| format!("{time} {sign} {span}"))));
        expressions.extend(
            ["getDayOfYear()", "getDayOfYear('-23:59')", "getHours('+99:99')"].map(|call| format!("{time}.{call}")),
        );
    }
    for expression in expressions {
        let answer = evaluate("timestamp", &format!("string({expression}) == ''"), json!("0000-01-01T00:00:60+23:59"));
        assert!(
            !format!("{answer:?}").contains("interpreter failed") && answer != Ok(true),
            "{expression}: {answer:?}"
        );
    }
}

#[test]
fn the_context_of_a_tuple_takes_precedence() {
    let model = model("used: int, quota: int", "used < quota").unwrap();
    let tuples = store([r#"doc:a#viewer@user:a c {"quota":10}"#]);
    let (engine, query) = (Engine::new(&model, &tuples), "doc:a#viewer@user:a");
    let context = json!({"used": 20, "quota": 30, "unrelated": "x"});
    let engine_with_context = engine.with_context(context.as_object().unwrap());
    assert_eq!(check(engine_with_context, query), Ok(false));
    assert_eq!(check(engine_with_context.with_contextual_tuples(&[tuple("doc:a#viewer@user:a c")]), query), Ok(true));
    assert_fails(check(engine, query), "parameter \"used\" is missing from the context");
}

#[test]
fn a_failing_condition_matters_only_if_the_answer_depends_on_it() {
    let model = parse(
        "type doc
           relations
             define yes: [user]
             define no: [user]
             define maybe: [user with c]
             define a: maybe or yes
             define b: maybe and no
             define c: maybe or no
             define d: yes but not maybe
         condition c(x: bool) { x }",
    )
    .unwrap();
    let tuples = store(["doc:1#yes@user:a", "doc:1#maybe@user:a c"]);
    let engine = Engine::new(&model, &tuples);
    assert_eq!(check(engine, "doc:1#a@user:a"), Ok(true));
    assert_eq!(check(engine, "doc:1#b@user:a"), Ok(false));
    assert_eq!(check(engine, "doc:1#c@user:b"), Ok(false));
    assert_fails(check(engine, "doc:1#c@user:a"), "is missing");
    assert_fails(check(engine, "doc:1#d@user:a"), "is missing");
    assert_fails(engine.list_users(&"doc:1".parse().unwrap(), "a", &["user".parse().unwrap()]), "is missing");
}

#[test]
fn errors_in_conditions_have_a_line_and_a_column() {
    for (parameters, expression, expected) in [
        ("x: integer", "true", "line 7, column 16: unknown parameter type \"integer\""),
        ("x: list", "true", "line 7, column 20: expected \"<\""),
        ("x: int, x: int", "true", "line 7, column 21: parameter \"x\" is declared twice"),
        ("x: int", "  x < y", "line 8, column 7: condition \"c\": \"y\" is not one of its parameters"),
        ("x: int", "x < 1 &&\n  'é' < y", "line 9, column 9: condition \"c\": \"y\" is not"),
        ("x: int", "[1].all(y, y < x) && y < x", "line 8, column 22: condition \"c\": \"y\" is not"),
        ("x: int", "x.odd()", "line 8, column 6: condition \"c\": there is no function \"odd\""),
        ("x: int", "x < 1 &&\n  x > * 2", "line 9, column 7: condition \"c\": Syntax error"),
        ("x: int", "x == 'a", "line 8, column 6: the string has no closing quote"),
        ("x: int", "{1: 2", "line 8, column 1: the condition has no closing \"}\""),
        ("x: int", "", "condition \"c\": Syntax error"),
    ] {
        assert_fails(model(parameters, expression), expected);
    }
}

#[test]
fn long_and_deep_expressions_are_refused() {
    let refused = |expression: String, expected| assert_fails(model("x: int", &expression), expected);
    refused("(".repeat(100_000), "brackets are nested more than 16 deep");
    refused("x + ".repeat(1000), "longer than 2048 bytes");
    for link in ["+x", ".a", "[0]", ".size()", "?x:x", ".map(x,x)"] {
        refused(format!("x{}", link.repeat(2000 / link.len())), "more than 24 levels deep");
    }
    assert_fails(model(&format!("x: {}", "list<".repeat(10_000)), "true"), "types are nested more than 16 deep");
}

#[test]
fn the_deepest_expression_fits_a_small_stack() {
    let expression = format!("x{} == '1'", " + ''".repeat(MAX_EXPRESSION_DEPTH - 2));
    let thread =
        std::thread::Builder::new().stack_size(1 << 20).spawn(move || evaluate("string", &expression, json!("1")));
    assert_eq!(thread.unwrap().join().unwrap(), Ok(true));
}

#[test]
fn expressions_that_may_take_too_long_are_not_evaluated() {
    let numbers = |count: usize| json!((0..count).collect::<Vec<_>>());
    let pairs = "x.all(a, x.exists(b, a == b))";
    assert_eq!(evaluate("list<int>", pairs, numbers(50)), Ok(true));
    assert_eq!(evaluate("list<int>", "x.filter(n, n < 10).size() == 10 && 7 in x", numbers(10_000)), Ok(true));
    assert_fails(evaluate("list<int>", pairs, numbers(1000)), "it may take more than 1000000 steps");
    let growth = format!("[x]{}.size() == 1", ".map(s, s + s + s + s + s + s + s + s)".repeat(12));
    assert_fails(evaluate("string", &growth, json!("a")), "it may take more than 1000000 steps");
}
