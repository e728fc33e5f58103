//! [`Rules`]: the patterns of `--hide` and `--read-only`, matched one name at a time.
//!
//! The state after a directory's path decides how the rules apply to everything that is or will be below it. Comparing
//! two states therefore tells whether a rename would carry files out from under a rule, without visiting any.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;

use globset::{GlobBuilder, GlobMatcher};

use crate::agents::Rule;
use crate::error::{Result, invalid};
use crate::tree::FileKey;

const MAX_PATTERN_BYTES: usize = 1024;
/// The most alternatives that the braces of one pattern can stand for.
const MAX_ALTERNATIVES: usize = 64;

/// One step of a pattern.
enum Step {
    /// `**`: any number of directories.
    AnyDepth,
    Name(Vec<u8>),
    Glob(GlobMatcher),
    /// The pattern has matched.
    End,
}

/// Compiled rules.
#[derive(Default)]
pub struct Rules {
    /// The steps of all alternatives, one after the other, each with the index of its rule.
    steps: Vec<(Step, usize)>,
    /// Where each alternative starts: at a directory, or else at the root.
    starts: Vec<(Option<FileKey>, usize)>,
    rules: Vec<Rule>,
}

/// How the rules stand at one path.
#[derive(Clone, Default)]
pub struct RuleState {
    /// The steps that the next name is compared with, in order.
    pending: Arc<[usize]>,
    /// The first rule that hides this path or a directory above it.
    pub hidden_by: Option<usize>,
    pub read_only_by: Option<usize>,
    /// The last name is part of a longer read-only pattern, as `.git` is of `.git/config`.
    pub leads_to_read_only: bool,
}

impl RuleState {
    /// Whether the rules apply alike below both paths.
    pub fn continues_like(&self, other: &RuleState) -> bool {
        self.pending == other.pending
    }
}

impl Rules {
    pub fn compile<'a>(rules: impl IntoIterator<Item = &'a Rule>) -> Result<Rules> {
        let mut compiled = Rules { rules: rules.into_iter().cloned().collect(), ..Rules::default() };
        for (index, rule) in compiled.rules.iter().enumerate() {
            let refuse = |problem: &str| invalid!("invalid pattern {:?}: {problem}", rule.pattern);
            if rule.pattern.len() > MAX_PATTERN_BYTES {
                return Err(refuse("it is longer than 1,024 bytes"));
            }
            for alternative in expand(&rule.pattern).map_err(|problem| refuse(&problem))? {
                compiled.starts.push((rule.base, compiled.steps.len()));
                let steps = steps(&alternative, rule.base.is_none()).map_err(|problem| refuse(&problem))?;
                compiled.steps.extend(steps.into_iter().map(|step| (step, index)));
            }
        }
        Ok(compiled)
    }

    pub fn is_empty(&self) -> bool {
        self.rules.is_empty()
    }

    pub fn hides_any(&self) -> bool {
        self.rules.iter().any(|rule| rule.hides)
    }

    pub fn pattern(&self, rule: usize) -> &str {
        self.rules.get(rule).map_or("", |rule| &rule.pattern)
    }

    /// The state at the volume's root.
    pub fn root(&self, key: FileKey) -> RuleState {
        let starts = self.starts.iter().filter(|(base, _)| base.is_none_or(|base| base == key));
        self.settle(&RuleState::default(), starts.map(|(_, start)| *start).collect())
    }

    /// The state at a name in a directory. `key` is that of the file that has or is to get the name.
    pub fn descend(&self, dir: &RuleState, name: &[u8], key: Option<FileKey>) -> RuleState {
        if self.is_empty() {
            return dir.clone();
        }
        let (mut next, mut leads_to_read_only) = (Vec::with_capacity(dir.pending.len() + 1), false);
        for (at, (step, rule)) in dir.pending.iter().filter_map(|at| Some((*at, self.steps.get(*at)?))) {
            match step {
                Step::AnyDepth => next.push(at),
                Step::Name(wanted) if wanted != name => {}
                Step::Glob(glob) if !glob.is_match(OsStr::from_bytes(name)) => {}
                _ => {
                    next.push(at + 1);
                    leads_to_read_only |= !self.hides(*rule);
                }
            }
        }
        next.extend(self.starts.iter().filter(|(base, _)| base.is_some() && *base == key).map(|(_, start)| *start));
        RuleState { leads_to_read_only, ..self.settle(dir, next) }
    }

    fn hides(&self, rule: usize) -> bool {
        self.rules.get(rule).is_some_and(|rule| rule.hides)
    }

    /// Adds the steps that follow a `**` which matches nothing, and notes the patterns that are complete.
    fn settle(&self, dir: &RuleState, mut reached: Vec<usize>) -> RuleState {
        let (mut state, mut pending) = (dir.clone(), Vec::with_capacity(dir.pending.len()));
        while let Some(at) = reached.pop() {
            match self.steps.get(at) {
                Some((Step::End, rule)) if self.hides(*rule) => drop(state.hidden_by.get_or_insert(*rule)),
                Some((Step::End, rule)) => drop(state.read_only_by.get_or_insert(*rule)),
                Some((step, _)) => {
                    reached.extend(matches!(step, Step::AnyDepth).then_some(at + 1));
                    pending.push(at);
                }
                None => {}
            }
        }
        pending.sort_unstable();
        pending.dedup();
        if *state.pending != *pending {
            state.pending = pending.into();
        }
        state
    }
}

/// Compiles a pattern without braces.
fn steps(pattern: &str, at_any_depth: bool) -> Result<Vec<Step>, String> {
    let mut names: Vec<&str> = pattern.split('/').filter(|name| !name.is_empty() && *name != ".").collect();
    if at_any_depth && names.is_empty() || names.contains(&"..") {
        return Err("expected names or globs such as **/.env, without \"..\"".into());
    }
    if at_any_depth {
        names.insert(0, "**");
    }
    names.dedup_by(|one, other| *one == "**" && *other == "**");
    // What matches a directory covers all below it, and a final `**` does not match the directory itself.
    names.last_mut().filter(|last| **last == "**").into_iter().for_each(|last| *last = "*");
    let step = |name: &str| match name {
        "**" => Ok(Step::AnyDepth),
        _ if !name.contains(['*', '?', '[', '\\']) => Ok(Step::Name(name.into())),
        _ => {
            let glob =
                GlobBuilder::new(name).backslash_escape(true).build().map_err(|error| error.kind().to_string())?;
            Ok(Step::Glob(glob.compile_matcher()))
        }
    };
    names.into_iter().map(step).chain([Ok(Step::End)]).collect()
}

/// Expands braces, whose alternatives can contain slashes.
fn expand(pattern: &str) -> Result<Vec<String>, String> {
    let (mut pending, mut done) = (vec![pattern.to_owned()], Vec::new());
    while let Some(text) = pending.pop() {
        let marks = first_group(&text)?;
        let (Some(open), Some(close)) = (marks.first(), marks.last()) else {
            done.push(text);
            continue;
        };
        let alternatives = marks.iter().zip(marks.iter().skip(1)).filter_map(|(from, to)| text.get(from + 1..*to));
        pending.extend(
            alternatives.filter_map(|middle| Some([text.get(..*open)?, middle, text.get(close + 1..)?].concat())),
        );
        if pending.len() + done.len() > MAX_ALTERNATIVES {
            return Err(format!("its braces stand for more than {MAX_ALTERNATIVES} patterns"));
        }
    }
    Ok(done)
}

/// Returns the offsets of the first group's braces and of its own commas, or none if there is no group.
fn first_group(text: &str) -> Result<Vec<usize>, String> {
    let (mut marks, mut depth, mut in_class, mut bytes) = (Vec::new(), 0, false, text.bytes().enumerate());
    while let Some((at, byte)) = bytes.next() {
        match byte {
            b'\\' => drop(bytes.next()),
            b'[' | b']' => in_class = byte == b'[',
            _ if in_class => {}
            b'{' => {
                depth += 1;
                marks.extend((depth == 1).then_some(at));
            }
            b',' if depth == 1 => marks.push(at),
            b'}' if depth == 0 => return Err(format!("the }} at position {} closes nothing", at + 1)),
            b'}' if depth == 1 => return Ok([marks, vec![at]].concat()),
            b'}' => depth -= 1,
            _ => {}
        }
    }
    marks.first().map_or(Ok(Vec::new()), |open| Err(format!("the {{ at position {} is never closed", open + 1)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROOT: FileKey = FileKey { zone: [0; 16], ino: 1 };

    fn compile(pattern: &str) -> Result<Rules> {
        let (base, pattern) = pattern.strip_prefix('/').map_or((None, pattern), |rest| (Some(ROOT), rest));
        Rules::compile(&[Rule { base, pattern: pattern.into(), hides: false }])
    }

    fn state(pattern: &str, path: &[u8]) -> RuleState {
        let rules = compile(pattern).unwrap();
        path.split(|byte| *byte == b'/').fold(rules.root(ROOT), |dir, name| rules.descend(&dir, name, None))
    }

    #[test]
    fn patterns_match_paths_and_all_below_them() {
        type Paths = &'static [&'static [u8]];
        let cases: [(&str, Paths, Paths); 6] = [
            ("**/.env", &[b".env", b"a/b/.env", b".env/x"], &[b"a.env", b"a/.envy"]),
            ("*.key", &[b"a/b.key", b".key", b"\xff\n.key"], &[b"key", b"a.keys"]),
            ("**/.git/{hooks/**,config}", &[b"a/.git/config", b".git/hooks/a/b"], &[b".git/hooks", b"config"]),
            ("/a/**/b", &[b"a/b", b"a/x/y/b"], &[b"x/a/b", b"a"]),
            ("./s{a,b{1,2}}/", &[b"sa", b"x/sb2/y"], &[b"sb", b"s"]),
            (r"\{a[,}]", &[b"{a,", b"{a}"], &[b"a"]),
        ];
        for (pattern, matched, spared) in cases {
            for (paths, expected) in [(matched, true), (spared, false)] {
                for path in paths {
                    assert_eq!(
                        state(pattern, path).read_only_by.is_some(),
                        expected,
                        "{pattern} {}",
                        path.escape_ascii()
                    );
                }
            }
        }
    }

    #[test]
    fn states_differ_only_where_a_rename_would_change_what_matches() {
        let alike = |pattern, one: &str, other: &str| {
            state(pattern, one.as_bytes()).continues_like(&state(pattern, other.as_bytes()))
        };
        assert!(alike("**/.env", "a", "b/c"));
        assert!(alike(".git/hooks/**", "a/.git", "b/.git"));
        assert!(!alike(".git/hooks/**", "a/.git", "a/git"));
        assert!(!alike(".git/hooks/**", ".git/hooks", ".git/old"));
        assert!(!alike("/a/secret", "a", "b"));
    }

    #[test]
    fn a_bad_pattern_is_refused_with_its_cause() {
        let many = "{a,b}".repeat(7);
        for (pattern, cause) in [
            ("a/{b", "position 3"),
            ("a}", "position 2"),
            ("[a", "unclosed"),
            ("", "expected"),
            ("../a", ".."),
            (&many, "64"),
        ] {
            let message = compile(pattern).err().unwrap().to_string();
            assert!(message.contains(cause), "{message}");
        }
    }
}
