//! Fuzzes the model parser, and the engine on the models that it accepts.
//!
//! `NEXUS_FUZZ_SECONDS` and `NEXUS_FUZZ_SEED` set the duration and the seed. A failure prints its input.

use std::panic::catch_unwind;
use std::time::{Duration, Instant};

use fastrand::Rng;
use proptest::prelude::*;
use serde_json::json;

use super::conditions::evaluate;
use super::model::SAMPLE;
use super::{HEADER, check, store};
use crate::{Engine, Error, Model};

/// The duration if `NEXUS_FUZZ_SECONDS` is not set.
const DEFAULT_SECONDS: u64 = 1;
const TOKENS: &str = "type relations define condition or and but not from with user group module viewer parent \
                      list< map< > ( ) [ ] { } : , * # \" ' ''' \\ \\u12 r' b' // \n \r \t \0 é \u{feff} \
                      ? . .? ! - && `";
const ATOMS: &str = "x x.a x.b x.c 0 -1 9223372036854775807 18446744073709551615u 1e308 '' 'é' '(' b'\\xff' null true \
                     [] {} int timestamp('0001-01-01T00:00:00Z') duration('1e30h') duration('-1ns') ipaddress('::1')";
const FORMS: &str = "(@+@) (@-@) (@*@) (@/@) (@%@) (@<@) (@==@) (@||@) (@?@:@) (@)in(@) -(@) !(@) [@,@] {@:@} (@)[@] \
                     has((@).a) (@).map(x,@) (@).all(x,@) (@).exists_one(x,@) (@).filter(x,@) int(@) uint(@) double(@) \
                     string(@) bytes(@) timestamp(@) duration(@) type(@) size(@) (@).matches(@) (@).in_cidr(@) \
                     (@).getHours(@) (@).getDayOfYear() in_cidr(@) ipaddress(@,@)";

/// The fuzz target: any bytes give a model that can be queried, or an error with a position inside the text.
fn fuzz(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    match Model::parse(&text) {
        Ok(model) => {
            let tuples =
                store(["module:a#parent@module:a", "module:a#can-edit@user:a office", "module:a#banned@user:b"]);
            let context = json!({"ip": "10.0.0.1", "networks": ["10.0.0.0/8"], "labels": {"a": [1]}});
            let engine = Engine::new(&model, &tuples).with_context(context.as_object().unwrap());
            assert_no_caught_panic(check(engine, "module:a#viewer@user:a"));
        }
        Err(error) => {
            let lines = 1..=1 + text.matches(['\n', '\r']).count();
            assert!(matches!(&error, Error::Model { line, column: 1.., .. } if lines.contains(line)), "{error}");
            assert_no_caught_panic(Err(error));
        }
    }
}

fn assert_no_caught_panic(answer: crate::Result<bool>) {
    let message = answer.err().map(|error| error.to_string()).unwrap_or_default();
    assert!(!message.contains("CEL parser failed") && !message.contains("CEL interpreter failed"), "{message}");
    assert!(!message.contains(char::is_control), "{message:?}");
}

fn pick(rng: &mut Rng, words: &'static str) -> &'static str {
    rng.choice(words.split(' ').collect::<Vec<_>>()).unwrap()
}

fn mutated_sample(rng: &mut Rng) -> Vec<u8> {
    let mut data = SAMPLE.as_bytes().to_vec();
    for _ in 0..rng.usize(1..4) {
        let start = rng.usize(..=data.len());
        let end = data.len().min(start + rng.usize(..8));
        let replacement = match rng.usize(..5) {
            0 => Vec::new(),
            1 => vec![rng.u8(..)],
            2 => data[start..end].repeat(rng.usize(..40)),
            _ => pick(rng, TOKENS).into(),
        };
        data.splice(start..end, replacement);
    }
    data
}

fn expression(rng: &mut Rng, depth: usize) -> String {
    if depth == 0 || rng.usize(..5) == 0 {
        return pick(rng, ATOMS).to_owned();
    }
    pick(rng, FORMS).chars().map(|c| if c == '@' { expression(rng, depth - 1) } else { c.to_string() }).collect()
}

fn from_environment(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

#[test]
fn mutated_models_and_random_conditions_are_handled_or_rejected() {
    let rng = &mut Rng::with_seed(from_environment("NEXUS_FUZZ_SEED").unwrap_or(1));
    let end = Instant::now() + Duration::from_secs(from_environment("NEXUS_FUZZ_SECONDS").unwrap_or(DEFAULT_SECONDS));
    let mut cases = 0;
    while cases < 50 || Instant::now() < end {
        let data = mutated_sample(rng);
        assert!(catch_unwind(|| fuzz(&data)).is_ok(), "this model fails: {:?}", String::from_utf8_lossy(&data));
        let (text, x) = (expression(rng, 2), json!({"a": [1, "a"], "b": "UTC", "c": -1.5}));
        assert!(catch_unwind(|| assert_no_caught_panic(evaluate("any", &text, x))).is_ok(), "this fails: {text}");
        cases += 1;
    }
    println!("{cases} models and conditions");
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn the_parser_never_panics_on_bytes(data in any::<Vec<u8>>()) {
        fuzz(&data);
        fuzz(&[HEADER.as_bytes(), &data].concat());
    }

    #[test]
    fn the_parser_never_panics_on_tokens(
        tokens in prop::collection::vec(prop::sample::select(TOKENS.split(' ').collect::<Vec<_>>()), 0..12),
    ) {
        fuzz(format!("{HEADER}relations\ndefine viewer: {}", tokens.join(" ")).as_bytes());
        fuzz(format!("{HEADER}condition c(user: int) {{ {} }}", tokens.concat()).as_bytes());
    }
}
