//! Compares the engine with a naive evaluator, on random models and tuples with cycles.

use std::collections::BTreeSet;

use fastrand::Rng;

use super::{parse, store, texts};
use crate::{Engine, Object, User};

const RELATIONS: usize = 4;
const OBJECTS: usize = 4;

enum Rule {
    Direct,
    Computed(usize),
    FromParent(usize),
    Binary(Box<Rule>, &'static str, Box<Rule>),
}

impl Rule {
    fn random(rng: &mut Rng, depth: usize) -> Self {
        match rng.usize(0..if depth == 0 { 2 } else { 3 }) {
            0 => Self::Computed(rng.usize(..RELATIONS)),
            1 => Self::FromParent(rng.usize(..RELATIONS)),
            _ => Self::Binary(
                Box::new(Self::random(rng, depth - 1)),
                Self::operator(rng),
                Box::new(Self::random(rng, depth - 1)),
            ),
        }
    }

    fn operator(rng: &mut Rng) -> &'static str {
        rng.choice(["or", "or", "or", "and", "but not"]).unwrap()
    }

    fn text(&self) -> String {
        match self {
            Self::Direct => "[user, user:*, doc#r0, doc#r1, doc#r2, doc#r3]".to_owned(),
            Self::Computed(relation) => format!("r{relation}"),
            Self::FromParent(relation) => format!("r{relation} from parent"),
            Self::Binary(left, operator, right) => format!("({} {operator} {})", left.text(), right.text()),
        }
    }
}

/// An object, and a rule that holds for it. Rules are told apart by their address.
type Facts = BTreeSet<(usize, *const Rule)>;

struct World {
    rules: Vec<Rule>,
    tuples: Vec<Link>,
}

/// A tuple, with objects and relations as numbers.
enum Link {
    Parent(usize, usize),
    Userset((usize, usize), (usize, usize)),
    User((usize, usize), &'static str),
}

impl Link {
    fn random(rng: &mut Rng) -> Self {
        let [at, other] = [(); 2].map(|()| (rng.usize(..OBJECTS), rng.usize(..RELATIONS)));
        match rng.usize(..10) {
            0..3 => Self::Parent(at.0, other.0),
            3..6 => Self::Userset(at, other),
            _ => Self::User(at, rng.choice(["user:a", "user:a", "user:a", "user:b", "user:b", "user:*"]).unwrap()),
        }
    }

    fn text(&self) -> String {
        match self {
            Self::Parent(child, parent) => format!("doc:{child}#parent@doc:{parent}"),
            Self::Userset(at, users) => format!("doc:{}#r{}@doc:{}#r{}", at.0, at.1, users.0, users.1),
            Self::User(at, user) => format!("doc:{}#r{}@{user}", at.0, at.1),
        }
    }
}

impl World {
    /// Adds what follows in one round. A subtracted rule is looked up in `assumed`.
    fn derive(&self, rule: &Rule, at: (usize, usize), user: &str, assumed: &Facts, facts: &mut Facts) -> bool {
        let object = at.0;
        let has = |object, relation: usize| facts.contains(&(object, &raw const self.rules[relation]));
        let holds = match rule {
            Rule::Computed(other) => has(object, *other),
            Rule::Direct | Rule::FromParent(_) => self.tuples.iter().any(|link| match (rule, link) {
                (Rule::Direct, Link::User(from, name)) => *from == at && [user, "user:*"].contains(name),
                (Rule::Direct, Link::Userset(from, to)) => *from == at && has(to.0, to.1),
                (Rule::FromParent(other), Link::Parent(child, parent)) => *child == object && has(*parent, *other),
                _ => false,
            }),
            Rule::Binary(left, operator, right) => {
                let [a, b] = [left, right].map(|rule| self.derive(rule, at, user, assumed, facts));
                match *operator {
                    "or" => a || b,
                    "and" => a && b,
                    _ => a && !assumed.contains(&(object, &raw const **right)),
                }
            }
        };
        facts.extend(holds.then_some((object, std::ptr::from_ref(rule))));
        holds
    }

    /// The well-founded model, as the alternating fixed point.
    fn facts(&self, user: &str) -> Facts {
        let consequences = |assumed: &Facts| {
            fixed_point(|facts| {
                let mut facts = facts.clone();
                for (relation, rule) in self.rules.iter().enumerate() {
                    (0..OBJECTS)
                        .for_each(|object| _ = self.derive(rule, (object, relation), user, assumed, &mut facts));
                }
                facts
            })
        };
        fixed_point(|facts| consequences(&consequences(facts)))
    }
}

fn fixed_point(step: impl Fn(&Facts) -> Facts) -> Facts {
    std::iter::successors(Some(Facts::new()), |facts| Some(step(facts)).filter(|next| next != facts)).last().unwrap()
}

#[test]
fn queries_agree_with_a_naive_evaluator() {
    let mut valid_models = 0;
    for seed in 0..120 {
        let rng = &mut Rng::with_seed(seed);
        let rule = |_| Rule::Binary(Box::new(Rule::Direct), Rule::operator(rng), Box::new(Rule::random(rng, 2)));
        let world =
            World { rules: (0..RELATIONS).map(rule).collect(), tuples: (0..20).map(|_| Link::random(rng)).collect() };
        let defines: String =
            world.rules.iter().enumerate().map(|(n, rule)| format!("define r{n}: {}\n", rule.text())).collect();
        let Ok(model) = parse(&format!("type doc\nrelations\ndefine parent: [doc]\n{defines}")) else { continue };
        valid_models += 1;
        let written: Vec<String> = world.tuples.iter().map(Link::text).collect();
        let tuples = store(&written);
        let engine = Engine::new(&model, &tuples);
        for name in ["user:a", "user:b", "user:*"] {
            let (user, facts): (User, _) = (name.parse().unwrap(), world.facts(name));
            for (index, rule) in world.rules.iter().enumerate() {
                let (relation, mut allowed) = (format!("r{index}"), Vec::new());
                for id in 0..OBJECTS {
                    let (object, expected) = (Object::new("doc", &id.to_string()), facts.contains(&(id, rule)));
                    let case = format!("seed {seed}: {object}#{relation}@{user}");
                    assert_eq!(engine.check(&user, &relation, &object), Ok(expected), "{case}");
                    let proof = engine.explain(&user, &relation, &object).unwrap().map(texts);
                    assert_eq!(proof.is_some(), expected, "{case}");
                    assert!(
                        proof
                            .is_none_or(|proof| !proof.is_empty() && proof.iter().all(|tuple| written.contains(tuple)))
                    );
                    let listed = texts(engine.list_users(&object, &relation, &["user".parse().unwrap()]).unwrap());
                    let is_listed = |name: &str| listed.iter().any(|user| user == name);
                    assert!(if expected { is_listed(name) || is_listed("user:*") } else { !is_listed(name) }, "{case}");
                    allowed.extend(expected.then_some(object));
                }
                assert_eq!(engine.list_objects(&user, &relation, "doc"), Ok(allowed), "seed {seed}");
            }
        }
    }
    assert!(valid_models > 40, "only {valid_models} random models are valid");
}
