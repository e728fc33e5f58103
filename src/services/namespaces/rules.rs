//! [`Rules`]: the patterns of `--hide` and `--read-only`, matched one name at a time.
//!
//! The state after a directory's path decides how the rules apply to everything that is or will be below it. Comparing
//! two states therefore tells whether a rename would carry files out from under a rule, without visiting any.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use globset::{GlobBuilder, GlobMatcher};

use super::copies::originals;
use super::git_guard::GitPlace;
use crate::agents::{Limits, Rule};
use crate::api::RuleRole;
use crate::error::{Error, Result, invalid};
use crate::tree::FileKey;

const MAX_PATTERN_BYTES: usize = 1024;
/// The most alternatives that the braces of one pattern can stand for.
const MAX_ALTERNATIVES: usize = 64;

/// The folders of settings in which agents also keep whole worktrees, in a directory of this name.
const WORKTREE_HOLDERS: [&str; 2] = [".claude/**", ".gemini/**"];
const WORKTREES: &[u8] = b"worktrees";

/// One step of a pattern.
enum Step {
    /// `**`: any number of directories. With `**!a!b`, none of them has one of these names.
    AnyDepth(Vec<Vec<u8>>),
    Name(Vec<u8>),
    Glob(Glob),
    /// The pattern has matched.
    End,
}

#[derive(Clone)]
struct Glob {
    /// What all its matches start and end with, and a part that they contain. Most names fail these cheap tests.
    prefix: Vec<u8>,
    suffix: Vec<u8>,
    part: Vec<u8>,
    parsed: globset::Glob,
    /// It is compiled when a name has passed them.
    matcher: Arc<OnceLock<GlobMatcher>>,
}

impl Glob {
    fn new(text: &str) -> Result<Glob> {
        let parsed =
            GlobBuilder::new(text).backslash_escape(true).build().map_err(|error| invalid!("{}", error.kind()))?;
        let mut literals = text.split(['*', '?', '[', ']', '{', '}', '\\']);
        let prefix = literals.next().unwrap_or_default().into();
        let suffix = literals.next_back().unwrap_or_default().into();
        Ok(Glob { prefix, suffix, part: required_part(text).into(), parsed, matcher: Arc::default() })
    }

    fn matches(&self, name: &[u8]) -> bool {
        self.suffix.last().is_none_or(|last| name.last() == Some(last))
            && name.ends_with(&self.suffix)
            && name.starts_with(&self.prefix)
            && (self.part.is_empty() || name.windows(self.part.len()).any(|part| part == self.part))
            && self.matcher.get_or_init(|| self.parsed.compile_matcher()).is_match(OsStr::from_bytes(name))
    }
}

impl Step {
    fn matches(&self, name: &[u8]) -> bool {
        match self {
            Step::Name(wanted) => wanted == name,
            Step::Glob(glob) => glob.matches(name),
            Step::AnyDepth(_) | Step::End => false,
        }
    }
}

/// Compiled rules.
#[derive(Default)]
pub(crate) struct Rules {
    /// The steps of all alternatives, one after the other, each with the index of its rule.
    steps: Vec<(Step, usize)>,
    /// The text of each step.
    texts: Vec<String>,
    /// All names and globs of the steps, except for `*`.
    names: HashSet<Vec<u8>>,
    globs: Vec<Glob>,
    /// The steps that start at each directory, or else at the root.
    starts: HashMap<Option<FileKey>, Vec<usize>>,
    rules: Vec<Rule>,
    hides_any: bool,
    protects_git: bool,
    /// Some limits protect git without holding.
    pub(super) refuses_git: bool,
    /// Several limits have rules that are not firm.
    pub(super) is_nested: bool,
}

/// A pattern that a name has advanced.
pub(crate) struct Advance {
    /// The index of its rule.
    pub rule: usize,
    /// What it has left to match below that name. It is empty if the pattern is complete.
    pub rest: String,
}

/// How the rules stand at one path.
#[derive(Clone, Default, PartialEq)]
pub(crate) struct RuleState {
    /// The steps that the next name is compared with, in order.
    pending: Arc<[usize]>,
    /// They stay the same below a name that no pattern mentions.
    is_steady: bool,
    /// The first rule that hides this path or a directory above it.
    pub hidden_by: Option<usize>,
    pub read_only_by: Option<usize>,
    /// The last name is part of a longer read-only pattern, as `.git` is of `.git/config`.
    pub leads_to_read_only: bool,
    /// That pattern holds changes.
    pub leads_to_held: bool,
    pub git: GitPlace,
    pub marks: Marks,
}

/// What follows from the [roles](RuleRole) of the patterns that have matched a path or a directory above it.
#[derive(Clone, Copy, Default, PartialEq)]
pub(crate) struct Marks {
    /// A change is refused, and not held.
    pub is_refused: bool,
    /// It is hidden by a pattern that does not hold.
    pub has_no_substitute: bool,
    /// Later runs do not see a held change.
    pub is_for_one_run: bool,
    pub is_inspected: bool,
    is_uninspected: bool,
    pub is_lifted: bool,
}

impl RuleState {
    /// Whether the rules apply alike below both paths.
    pub(crate) fn continues_like(&self, other: &RuleState) -> bool {
        self.pending == other.pending && self.git == other.git && self.marks.is_lifted == other.marks.is_lifted
    }

    /// Whether any pattern that has begun can still match below this path.
    pub(crate) fn has_pending(&self) -> bool {
        !self.pending.is_empty()
    }
}

impl Rules {
    /// Compiles the rules of several limits, which all apply. Fails if any cannot be enforced.
    pub(crate) fn of(all: &[&Limits]) -> Result<Rules> {
        let mut rules: Vec<_> = all.iter().flat_map(|limits| &limits.rules).cloned().collect();
        // An exception must not reach the rules of other limits, such as those of the agent that has started this one.
        let is_nested = all.iter().filter(|limits| limits.rules.iter().any(|rule| !rule.role.is_firm())).count() > 1;
        if is_nested {
            for rule in rules.iter_mut().filter(|rule| matches!(rule.role, RuleRole::Lifted | RuleRole::Uninspected)) {
                rule.role = RuleRole::Dropped;
            }
        }
        let mut compiled = Rules { is_nested, ..Rules::compile(&rules)? };
        for limits in all {
            limits.check_known()?;
            compiled.protects_git |= limits.protects_git;
            compiled.refuses_git |= limits.protects_git && !limits.holding.git;
        }
        Ok(compiled)
    }

    /// Compiles patterns alone.
    pub(crate) fn compile<'a>(rules: impl IntoIterator<Item = &'a Rule>) -> Result<Rules> {
        let mut compiled = Rules { rules: rules.into_iter().cloned().collect(), ..Rules::default() };
        for (index, rule) in compiled.rules.iter().enumerate() {
            if rule.role == RuleRole::Dropped {
                continue;
            }
            compiled.hides_any |= rule.hides;
            let refuse = |problem: Error| invalid!("invalid pattern {:?}: {problem}", rule.pattern);
            if rule.pattern.len() > MAX_PATTERN_BYTES {
                return Err(refuse(invalid!("it is longer than 1,024 bytes")));
            }
            for alternative in expand(&rule.pattern).map_err(refuse)? {
                compiled.starts.entry(rule.base).or_default().push(compiled.steps.len());
                for name in names(&alternative, rule.base.is_none()).map_err(refuse)? {
                    compiled.steps.push((step(name).map_err(refuse)?, index));
                    compiled.texts.push(name.to_owned());
                }
                compiled.steps.push((Step::End, index));
                compiled.texts.push(String::new());
            }
        }
        for ((step, _), text) in compiled.steps.iter().zip(&compiled.texts) {
            match step {
                Step::Name(name) => drop(compiled.names.insert(name.clone())),
                Step::AnyDepth(except) => compiled.names.extend(except.iter().cloned()),
                Step::Glob(glob) if text != "*" => compiled.globs.push(glob.clone()),
                Step::Glob(_) | Step::End => {}
            }
        }
        Ok(compiled)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.steps.is_empty() && !self.protects_git
    }

    /// The names without wildcards that would advance a pattern in a directory.
    pub(crate) fn expected_names(&self, dir: &RuleState) -> BTreeSet<&[u8]> {
        let steps = dir.pending.iter().filter_map(|at| self.steps.get(*at));
        steps.filter_map(|(step, _)| if let Step::Name(name) = step { Some(&**name) } else { None }).collect()
    }

    /// Returns texts of which each name has one that advances a pattern other than by `*`, or that git gives a meaning.
    pub(super) fn ruled_names(&self) -> Vec<Vec<u8>> {
        let named =
            self.steps.iter().zip(&self.texts).filter(|((step, _), _)| matches!(step, Step::Name(_) | Step::Glob(_)));
        let of_git = GitPlace::MEANINGFUL_NAMES.into_iter().filter(|_| self.protects_git);
        let mut names: Vec<_> = named.filter(|(_, text)| *text != "*").map(|(_, text)| required_part(text)).collect();
        names.extend(of_git);
        // No name has a slash. It tells that there are rules all the same.
        names.extend((!self.is_empty()).then_some("/"));
        names.into_iter().map(Vec::from).collect()
    }

    /// Whether any pattern starts at a file. For no other does the key matter to [`Rules::descend`].
    pub(super) fn start_at(&self, key: FileKey) -> bool {
        self.starts.contains_key(&Some(key))
    }

    pub(super) fn hides_any(&self) -> bool {
        self.hides_any
    }

    /// Whether any path can get [`Marks::has_no_substitute`].
    pub(crate) fn hides_without_substitute(&self) -> bool {
        self.rules.iter().any(|rule| rule.hides && rule.role.restricts() && !rule.role.holds())
    }

    /// The pattern that a rule has, or was derived from.
    pub(crate) fn pattern(&self, rule: usize) -> &str {
        self.rules.get(rule).map_or("", |rule| rule.origin.as_ref().unwrap_or(&rule.pattern))
    }

    /// The state at the volume's root.
    pub(crate) fn root(&self, key: FileKey) -> RuleState {
        let starts = [None, Some(key)].into_iter().filter_map(|base| self.starts.get(&base)).flatten();
        let git = if self.protects_git { GitPlace::WorkTree } else { GitPlace::Unguarded };
        self.advance(&RuleState { git, ..RuleState::default() }, starts.copied().collect())
    }

    /// The state at a name in a directory. `key` is that of the file that has or is to get the name.
    pub(crate) fn descend(&self, dir: &RuleState, name: &[u8], key: Option<FileKey>) -> RuleState {
        if self.is_empty() {
            return dir.clone();
        }
        if dir.is_steady && self.is_unmentioned(name) && key.is_none_or(|key| !self.start_at(key)) {
            let marks = Marks { is_inspected: false, ..dir.marks };
            return RuleState {
                leads_to_read_only: false,
                leads_to_held: false,
                git: dir.git.descend(name),
                marks,
                ..dir.clone()
            };
        }
        let mut next = self.advanced_steps(dir, name);
        let leads_to_read_only = next.iter().filter_map(|at| self.steps.get(*at)).any(|(_, rule)| !self.hides(*rule));
        let mut advanced = next.iter().filter_map(|at| self.rules.get(self.steps.get(*at)?.1));
        let leads_to_held =
            advanced.any(|rule| !rule.hides && matches!(rule.role, RuleRole::Held | RuleRole::AgentSetting));
        // Only now, so that a link or a directory that is moved to this name is still held.
        next.retain(|at| !self.is_exempt(*at, name));
        next.extend(dir.pending.iter().filter(|at| matches!(self.steps.get(**at), Some((Step::AnyDepth(except), _)) if except.iter().all(|other| other != name))));
        next.extend(key.and_then(|key| self.starts.get(&Some(key))).into_iter().flatten());
        RuleState { leads_to_read_only, leads_to_held, git: dir.git.descend(name), ..self.advance(dir, next) }
    }

    /// Whether a step ends the pattern of an agent's settings at the folder of its worktrees. Each of those is a project,
    /// in which the patterns begin anew.
    fn is_exempt(&self, reached: usize, name: &[u8]) -> bool {
        let Some(&(Step::End, rule)) = self.steps.get(reached) else { return false };
        name == WORKTREES
            && self
                .rules
                .get(rule)
                .is_some_and(|rule| rule.role == RuleRole::AgentSetting && rule.pattern.ends_with('*'))
            && WORKTREE_HOLDERS.iter().any(|holder| self.pattern(rule).ends_with(holder))
    }

    fn is_unmentioned(&self, name: &[u8]) -> bool {
        !self.names.contains(name)
            && !self.globs.iter().any(|glob| glob.matches(name))
            && (!self.hides_any || originals(name).is_empty())
    }

    /// Whether each step is a `**` or follows one of those, and none is `*`.
    fn is_steady(&self, pending: &[usize]) -> bool {
        let is_any_depth = |at: usize| matches!(self.steps.get(at), Some((Step::AnyDepth(_), _)));
        pending.iter().all(|&at| {
            if is_any_depth(at) {
                return pending.binary_search(&(at + 1)).is_ok();
            }
            at.checked_sub(1).is_some_and(|before| is_any_depth(before) && pending.binary_search(&before).is_ok())
                && self.texts.get(at).is_some_and(|text| text != "*")
        })
    }

    /// The patterns that a name in a directory advances, other than by `**`.
    pub(crate) fn advances(&self, dir: &RuleState, name: &[u8]) -> Vec<Advance> {
        let advance = |at: usize| {
            let rest: Vec<&str> =
                self.texts.get(at..)?.iter().map(String::as_str).take_while(|text| !text.is_empty()).collect();
            Some(Advance { rule: self.steps.get(at)?.1, rest: rest.join("/") })
        };
        self.advanced_steps(dir, name).into_iter().filter(|at| !self.is_exempt(*at, name)).filter_map(advance).collect()
    }

    /// The steps after those that match a name. A pattern that hides a name also hides its copies.
    fn advanced_steps(&self, dir: &RuleState, name: &[u8]) -> Vec<usize> {
        let originals = if self.hides_any { originals(name) } else { Vec::new() };
        let is_match = |(step, rule): &(Step, usize)| {
            step.matches(name) || self.covers_copies(*rule) && originals.iter().any(|original| step.matches(original))
        };
        dir.pending.iter().filter(|at| self.steps.get(**at).is_some_and(is_match)).map(|at| at + 1).collect()
    }

    fn covers_copies(&self, rule: usize) -> bool {
        self.rules.get(rule).is_some_and(|rule| rule.hides && rule.role != RuleRole::Lifted)
    }

    fn hides(&self, rule: usize) -> bool {
        self.rules.get(rule).is_some_and(|rule| rule.hides)
    }

    /// Applies the rules whose patterns are complete at a path.
    fn apply(&self, complete: &[usize], state: &mut RuleState) {
        let has = |role| complete.iter().filter_map(|index| self.rules.get(*index)).any(|rule| rule.role == role);
        let marks = &mut state.marks;
        marks.is_lifted |= has(RuleRole::Lifted);
        marks.is_uninspected |= has(RuleRole::Uninspected);
        marks.is_inspected = has(RuleRole::Inspected) && !has(RuleRole::Lifted) && !marks.is_uninspected;
        for index in complete {
            let Some(&Rule { role, hides, .. }) = self.rules.get(*index) else { continue };
            // The secrets in a lifted directory stay hidden.
            let is_lifted = if hides { has(RuleRole::Lifted) } else { marks.is_lifted };
            if !role.restricts() || is_lifted && !matches!(role, RuleRole::Firm | RuleRole::GitProgram) {
                continue;
            }
            marks.is_refused |= !role.holds();
            marks.has_no_substitute |= hides && !role.holds();
            marks.is_for_one_run |= matches!(role, RuleRole::AgentSetting | RuleRole::GitProgram);
            if hides {
                state.hidden_by.get_or_insert(*index);
            } else {
                state.read_only_by.get_or_insert(*index);
            }
        }
    }

    /// Adds the steps that follow a `**` which matches nothing, and notes the patterns that are complete.
    fn advance(&self, dir: &RuleState, mut reached: Vec<usize>) -> RuleState {
        let (mut state, mut pending) = (dir.clone(), Vec::with_capacity(dir.pending.len()));
        let mut complete = Vec::new();
        while let Some(at) = reached.pop() {
            match self.steps.get(at) {
                Some((Step::End, rule)) => complete.push(*rule),
                Some((step, _)) => {
                    reached.extend(matches!(step, Step::AnyDepth(_)).then_some(at + 1));
                    pending.push(at);
                }
                None => {}
            }
        }
        self.apply(&complete, &mut state);
        pending.sort_unstable();
        pending.dedup();
        state.is_steady = self.is_steady(&pending);
        if *state.pending != *pending {
            state.pending = pending.into();
        }
        state
    }
}

/// Returns a part of a glob that all its matches contain, and their copies too. Those differ only at dots and at the ends.
fn required_part(glob: &str) -> &str {
    // What follows a class or an escape is not examined.
    let plain = glob.split(['[', '\\']).next().unwrap_or_default();
    plain.split(['*', '?', '.']).max_by_key(|part| part.len()).unwrap_or_default()
}

/// Splits a pattern without braces into the texts of its steps.
fn names(pattern: &str, at_any_depth: bool) -> Result<Vec<&str>> {
    let mut names: Vec<&str> = pattern.split('/').filter(|name| !name.is_empty() && *name != ".").collect();
    if at_any_depth && names.is_empty() || names.contains(&"..") {
        return Err(invalid!("expected names or globs such as **/.env, without \"..\""));
    }
    if at_any_depth && !names.first().is_some_and(|first| first.starts_with("**!")) {
        names.insert(0, "**");
    }
    names.dedup_by(|one, other| *one == "**" && *other == "**");
    // What matches a directory covers all below it, and a final `**` does not match the directory itself.
    names.last_mut().filter(|last| **last == "**").into_iter().for_each(|last| *last = "*");
    Ok(names)
}

fn step(name: &str) -> Result<Step> {
    match name {
        _ if name == "**" || name.starts_with("**!") => {
            Ok(Step::AnyDepth(name.split('!').skip(1).map(Vec::from).collect()))
        }
        _ if !name.contains(['*', '?', '[', '\\']) => Ok(Step::Name(name.into())),
        _ => Glob::new(name).map(Step::Glob),
    }
}

/// Returns the pattern that matches a path. A wildcard stands for what is not UTF-8.
pub fn escape(path: &Path) -> String {
    let mut pattern = String::new();
    for chunk in path.as_os_str().as_bytes().utf8_chunks() {
        for c in chunk.valid().chars() {
            pattern.extend("*?[]{},\\".contains(c).then_some('\\'));
            pattern.push(c);
        }
        pattern.extend(chunk.invalid().iter().map(|_| '?'));
    }
    pattern
}

/// Expands braces, whose alternatives can contain slashes.
fn expand(pattern: &str) -> Result<Vec<String>> {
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
            return Err(invalid!("its braces stand for more than {MAX_ALTERNATIVES} patterns"));
        }
    }
    Ok(done)
}

/// Returns the offsets of the first group's braces and of its own commas, or none if there is no group.
fn first_group(text: &str) -> Result<Vec<usize>> {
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
            b'}' if depth == 0 => return Err(invalid!("the }} at position {} closes nothing", at + 1)),
            b'}' if depth == 1 => return Ok([marks, vec![at]].concat()),
            b'}' => depth -= 1,
            _ => {}
        }
    }
    marks.first().map_or(Ok(Vec::new()), |open| Err(invalid!("the {{ at position {} is never closed", open + 1)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROOT: FileKey = FileKey { zone: [0; 16], ino: 1 };

    fn compile(pattern: &str) -> Result<Rules> {
        let (base, pattern) = pattern.strip_prefix('/').map_or((None, pattern), |rest| (Some(ROOT), rest));
        Rules::compile(&[Rule { base, pattern: pattern.into(), hides: false, origin: None, role: RuleRole::Firm }])
    }

    fn state(pattern: &str, path: &[u8]) -> RuleState {
        let rules = compile(pattern).unwrap();
        path.split(|byte| *byte == b'/').fold(rules.root(ROOT), |dir, name| rules.descend(&dir, name, None))
    }

    #[test]
    fn patterns_match_paths_and_all_below_them() {
        type Paths = &'static [&'static [u8]];
        let cases: [(&str, Paths, Paths); 7] = [
            ("**!lib!pkg/.env", &[b".env", b"a/libs/.env"], &[b"lib/.env", b"a/pkg/b/.env"]),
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
    fn the_short_way_for_unmentioned_names_gives_the_same_state() {
        let names = ["a", "b", "lib", "x.key", "x.key~", "other", ""];
        for pattern in ["**!lib/a", "a/**", "a/*/b", "/a/**/b", "*.key", "**/*", "a/**!lib", "[ab]", "?", "o*[e]r"] {
            let rules = compile(pattern).unwrap();
            let mut states = vec![rules.root(ROOT)];
            for _ in 0..3 {
                for dir in std::mem::take(&mut states) {
                    for name in names {
                        let short = rules.descend(&dir, name.as_bytes(), None);
                        let long = rules.descend(&RuleState { is_steady: false, ..dir.clone() }, name.as_bytes(), None);
                        assert!(
                            short.continues_like(&long)
                                && short.read_only_by == long.read_only_by
                                && short.leads_to_read_only == long.leads_to_read_only,
                            "{pattern} {name}"
                        );
                        states.push(short);
                    }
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
    fn an_agents_worktree_has_the_rules_of_a_project() {
        let at = |role, path: &str| {
            let rule = Rule { base: None, pattern: "**/.claude/**".into(), hides: false, origin: None, role };
            let rules = Rules::compile(&[rule]).unwrap();
            path.split('/').fold(rules.root(ROOT), |dir, name| rules.descend(&dir, name.as_bytes(), None))
        };
        for (path, is_held) in [
            (".claude/worktrees/fix/a.py", false),
            (".claude/worktrees/fix/.claude/settings.json", true),
            (".claude/skills/worktrees/a", true),
            (".claude/skills/.claude/worktrees/a", true),
        ] {
            assert_eq!(at(RuleRole::AgentSetting, path).read_only_by.is_some(), is_held, "{path}");
            assert!(at(RuleRole::Firm, path).read_only_by.is_some(), "{path}");
        }
        assert!(at(RuleRole::AgentSetting, ".claude/worktrees").leads_to_held);
    }

    #[test]
    fn an_escaped_path_matches_only_itself() {
        let pattern = escape(Path::new(OsStr::from_bytes(b"a*{b,c}/[\xff]")));
        assert!(state(&pattern, b"a*{b,c}/[\xff]").read_only_by.is_some());
        assert!(state(&pattern, b"axb/\xff").read_only_by.is_none());
    }

    /// A node that does not know the entry compiles it like any other, and must then refuse it.
    #[test]
    fn the_entry_that_protects_git_is_no_pattern() {
        assert!(expand("{protect-git").is_err());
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
