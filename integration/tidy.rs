//! Checks of the repository's layout and wording that neither the compiler nor clippy makes.
#![allow(clippy::expect_used, reason = "helper functions of tests are outside clippy's exemption for tests")]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// The files that belong at the repository's root.
const ROOT_FILES: [&str; 11] = [
    "ARCHITECTURE.md",
    "CHANGELOG.md",
    "CONTRIBUTING.md",
    "Cargo.lock",
    "Cargo.toml",
    "LICENSE",
    "README.md",
    "SECURITY.md",
    "clippy.toml",
    "deny.toml",
    "rustfmt.toml",
];
/// The directories in which every test needs root.
const MOUNTING_TESTS: [&str; 3] = ["integration/suites/cli/", "integration/compat/", "fuse/transport/tests/"];
/// A directory's listing is its table of contents, so it must stay short.
const MAX_FILES_PER_DIRECTORY: usize = 20;
/// A type whose methods are spread over more files than this has too many jobs.
const MAX_IMPL_FILES: usize = 6;
/// Types that may exceed [`MAX_IMPL_FILES`], each with its own limit and the reason.
const WIDE_TYPES: [(&str, usize, &str); 6] = [
    ("FuseHandler", 7, "one session's handler, with a file for each group of FUSE requests"),
    ("NexusFs", 19, "the POSIX call surface, with a file for each family of calls"),
    ("Reclaimer", 12, "the steps of a GC pass share its state, with a file for each step"),
    ("State", 7, "the operations on an attached bucket share its caches and staged files"),
    ("Txn", 7, "the state machine's transaction, with a file for each family of commands"),
    ("ZoneNode", 9, "the public handle of a node: each membership procedure and background task adds its entry point"),
];
/// Private words that the project has replaced, each with its standard term.
const RETIRED_WORDS: [(&str, &str); 17] = [
    ("crew", "worker pool"),
    ("deaf", "no-op listener"),
    ("desk", "proposal queue"),
    ("hindrance", "unavailable reason"),
    ("intake", "leader batcher"),
    ("makings", "dependencies"),
    ("moderation", "read coalescing"),
    ("overheard", "listener"),
    ("patience", "timeout"),
    ("pledge", "read lease"),
    ("shelf", "backup repository"),
    ("sieve", "listing filter"),
    ("steward", "membership reconciler"),
    ("surroundings", "environment"),
    ("vantage", "read lease"),
    ("voucher", "membership proof"),
    ("whereabouts", "address update"),
];
/// Fields in the protocol between members that are retired words.
const PROTOCOL_NAMES: [&str; 2] = ["pledge", "pledged"];

#[test]
fn every_file_has_a_header() {
    let missing = rust_files().into_iter().filter(|file| !file.text.starts_with("//! ")).map(|file| file.name);
    assert_none("these files do not start with a `//!` comment that names their job", missing);
}

#[test]
fn the_root_has_no_stray_files() {
    let stray = paths().into_iter().filter(|name| !name.contains('/') && !ROOT_FILES.contains(&name.as_str()));
    assert_none("these files do not belong at the root", stray);
}

#[test]
fn no_directory_has_too_many_files() {
    let mut counts = BTreeMap::new();
    for file in rust_files() {
        *counts.entry(Path::new(&file.name).with_file_name("")).or_insert(0) += 1;
    }
    let crowded = counts.into_iter().filter(|(_, count)| *count > MAX_FILES_PER_DIRECTORY);
    let crowded = crowded.map(|(directory, count)| format!("{}: {count} files", directory.display()));
    assert_none("group the files of these directories by subject", crowded);
}

#[test]
fn tests_are_inline_or_in_a_tests_module() {
    let misplaced = paths().into_iter().filter(|name| name.ends_with("_tests.rs"));
    assert_none("move these into their module, its `tests.rs` or its `tests/` directory", misplaced);
}

/// CI runs as root and has the servers, so it would not notice that plain `cargo test` fails.
#[test]
fn tests_that_need_root_or_a_server_are_ignored() {
    let mut found = Vec::new();
    for file in rust_files().iter().filter(|file| file.name != file!()) {
        let needs_root = MOUNTING_TESTS.iter().any(|directory| file.name.starts_with(directory));
        for rest in file.text.split("#[test]\n").skip(1).map(str::trim_start) {
            let test = rest.split("\n}").next().unwrap_or_default();
            let needs_server = test.contains("Postgres::start") || test.contains("Valkey::start");
            if (needs_root || needs_server) && !test.starts_with("#[ignore = ") {
                found.push(format!("{}: {}", file.name, test.lines().next().unwrap_or_default()));
            }
        }
    }
    assert_none("mark these `#[ignore = \"needs ...\"]`, and scripts/test will run them", found);
}

#[test]
fn no_type_is_spread_over_many_files() {
    let mut files_by_type: BTreeMap<(PathBuf, String), BTreeSet<String>> = BTreeMap::new();
    let mut definitions: BTreeMap<(PathBuf, String), usize> = BTreeMap::new();
    for file in rust_files().iter().filter(|file| !file.is_compat() && !file.is_test()) {
        for line in file.text.lines() {
            if let Some(name) = inherent_impl(line) {
                files_by_type.entry((file.package(), name.to_owned())).or_default().insert(file.name.clone());
            }
            if let Some(name) = type_definition(line) {
                *definitions.entry((file.package(), name.to_owned())).or_default() += 1;
            }
        }
    }
    // Each further type of the same name in a package accounts for one of the files.
    files_by_type.retain(|key, files| files.len() + 1 > MAX_IMPL_FILES + definitions.get(key).unwrap_or(&1));
    let is_wide = |name: &str| files_by_type.keys().any(|(_, wide)| wide == name);
    let stale = WIDE_TYPES.iter().filter(|(name, ..)| !is_wide(name)).map(|(name, ..)| (*name).to_owned());
    assert_none("remove these from WIDE_TYPES", stale);
    let is_allowed = |name: &str, count| WIDE_TYPES.iter().any(|(wide, limit, _)| *wide == name && count <= *limit);
    let wide = files_by_type.iter().filter(|((_, name), files)| !is_allowed(name, files.len()));
    assert_none("split these types by responsibility", wide.map(|((_, name), files)| format!("{name}: {files:?}")));
}

#[test]
fn retired_words_stay_retired() {
    let mut found = Vec::new();
    for file in rust_files().iter().filter(|file| !file.is_compat() && file.name != file!()) {
        let mut in_string = false;
        for (index, line) in file.text.lines().enumerate() {
            for (word, term) in retired_words(line, &mut in_string) {
                found.push(format!("{}:{}: say {term:?} instead of {word:?}", file.name, index + 1));
            }
        }
    }
    assert_none("use the standard terms", found);
}

#[test]
fn relative_links_in_markdown_resolve() {
    let mut broken = Vec::new();
    for file in files(".md") {
        let prose: String = file.text.split("```").step_by(2).flat_map(|part| part.split('`').step_by(2)).collect();
        for link in prose.split("](").skip(1).filter_map(|rest| rest.split([')', ' ']).next()) {
            let (path, anchor) = link.split_once('#').unwrap_or((link, ""));
            let page = root().join(&file.name);
            let target = if path.is_empty() { page } else { page.with_file_name(path) };
            if !link.contains(':') && !(target.exists() && (anchor.is_empty() || has_anchor(&target, anchor))) {
                broken.push(format!("{}: {link}", file.name));
            }
        }
    }
    assert_none("these links lead nowhere", broken);
}

#[test]
fn every_silenced_lint_gives_its_reason() {
    let mut unexplained = Vec::new();
    for SourceFile { name, text } in rust_files() {
        for start in ["#[allow(", "#![allow(", "#[expect(", "#![expect("] {
            for (at, _) in text.match_indices(start) {
                let line_start = text[..at].rfind('\n').map_or(0, |newline| newline + 1);
                let attribute = text[at..].split_once(")]").map_or("", |(inside, _)| inside);
                if text[line_start..at].trim().is_empty() && !attribute.contains("reason = \"") {
                    unexplained.push(format!("{name}:{}", text[..at].matches('\n').count() + 1));
                }
            }
        }
    }
    assert_none("these lints are silenced without a reason", unexplained);
}

#[test]
fn impl_blocks_are_recognised() {
    assert_eq!(inherent_impl("impl Volume {"), Some("Volume"));
    assert_eq!(inherent_impl("impl<T: Into<u8>> super::Queue<T> {"), Some("Queue"));
    assert_eq!(inherent_impl("impl<F: Fn() -> u8> Queue<F>"), Some("Queue"));
    assert_eq!(inherent_impl("impl Drop for Volume {"), None);
    assert_eq!(inherent_impl("implementation"), None);
}

#[test]
fn retired_words_are_found_in_identifiers_and_comments_only() {
    let count = |line| retired_words(line, &mut false).len();
    for line in ["struct FrontDesk;", "const MAX_PATIENCE: u8 = 1;", "let a = 1; // The stewards wait.", "// A pledge."]
    {
        assert_eq!(count(line), 1, "{line}");
    }
    for line in ["#[serde(rename = \"desk\")]", "// The key `desk`.", "let desktop = screw;", "reply.pledged"] {
        assert_eq!(count(line), 0, "{line}");
    }
}

/// Whether a Markdown page has a heading with this anchor, by GitHub's rules.
fn has_anchor(page: &Path, anchor: &str) -> bool {
    let text = fs::read_to_string(page).expect("it is text");
    let headings = text.split("```").step_by(2).flat_map(str::lines).filter(|line| line.starts_with('#'));
    headings.map(|line| line.trim_start_matches(['#', ' ']).to_lowercase().replace(' ', "-")).any(|heading| {
        heading.replace(|character: char| !character.is_alphanumeric() && !"-_".contains(character), "") == anchor
    })
}

/// Returns the name of the type, if `line` opens a top-level `impl` block without a trait.
fn inherent_impl(line: &str) -> Option<&str> {
    let rest = line.strip_prefix("impl").filter(|rest| rest.starts_with([' ', '<']) && !rest.contains(" for "))?;
    // The type follows the first space outside the generic parameters.
    let depth = |text: &str| text.matches('<').count() + text.matches("->").count() - text.matches('>').count();
    let (start, _) = rest.match_indices(' ').find(|(at, _)| depth(&rest[..*at]) == 0)?;
    rest[start + 1..].split(['<', ' ']).next()?.rsplit("::").next()
}

/// Returns the name of the type, if `line` defines a top-level struct or enum.
fn type_definition(line: &str) -> Option<&str> {
    let item = if line.starts_with("pub") { line.split_once(' ')?.1 } else { line };
    identifiers(item.strip_prefix("struct ").or_else(|| item.strip_prefix("enum "))?).next()
}

/// Returns the entries of [`RETIRED_WORDS`] that a line uses in its code or its comment. Strings and `quoted` names are
/// exempt, because they may be serialised names. `in_string` tracks strings that span lines.
fn retired_words(line: &str, in_string: &mut bool) -> Vec<(&'static str, &'static str)> {
    let line = line.replace("\\\\", "").replace("\\\"", "").replace("'\"'", "");
    let (mut code, mut comment) = (String::new(), "");
    for (at, character) in line.char_indices() {
        if !*in_string && line[at..].starts_with("//") {
            comment = &line[at..];
            break;
        }
        *in_string ^= character == '"';
        code.push(if *in_string { ' ' } else { character });
    }
    let in_code = identifiers(&code).filter(|name| !PROTOCOL_NAMES.contains(name));
    let in_comment = comment.split('`').step_by(2).flat_map(identifiers);
    let is_form_of = |word: &str, stem| word.strip_prefix(stem).is_some_and(|end| ["", "s", "d", "ed"].contains(&end));
    let words = in_code.chain(in_comment).flat_map(words);
    words.filter_map(|word| RETIRED_WORDS.into_iter().find(|(stem, _)| is_form_of(&word, *stem))).collect()
}

fn identifiers(text: &str) -> impl Iterator<Item = &str> {
    text.split(|character: char| !character.is_alphanumeric() && character != '_').filter(|name| !name.is_empty())
}

/// Splits a snake case or camel case identifier into lower-case words.
fn words(identifier: &str) -> Vec<String> {
    let mut snake = String::new();
    let mut after_lower = false;
    for character in identifier.chars() {
        if after_lower && character.is_uppercase() {
            snake.push('_');
        }
        after_lower = character.is_lowercase();
        snake.push(character.to_ascii_lowercase());
    }
    snake.split('_').map(str::to_owned).collect()
}

#[track_caller]
fn assert_none(advice: &str, offenders: impl IntoIterator<Item = String>) {
    let offenders: Vec<String> = offenders.into_iter().collect();
    assert!(offenders.is_empty(), "{advice}:\n{}", offenders.join("\n"));
}

struct SourceFile {
    /// The path relative to the repository's root.
    name: String,
    text: String,
}

impl SourceFile {
    /// Whether the file is a frozen copy from a release, or tests that released names still work.
    fn is_compat(&self) -> bool {
        self.has_component(&["compat", "compat.rs"])
    }

    fn is_test(&self) -> bool {
        self.has_component(&["tests", "tests.rs"])
    }

    fn has_component(&self, names: &[&str]) -> bool {
        self.name.split('/').any(|component| names.contains(&component))
    }

    /// The directory of the nearest manifest.
    fn package(&self) -> PathBuf {
        let directory = Path::new(&self.name).ancestors().find(|path| root().join(path).join("Cargo.toml").exists());
        directory.expect("the root has a manifest").to_owned()
    }
}

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("this package is in the workspace")
}

fn rust_files() -> Vec<SourceFile> {
    files(".rs")
}

fn files(suffix: &str) -> Vec<SourceFile> {
    let read = |name: String| SourceFile { text: fs::read_to_string(root().join(&name)).expect("it is text"), name };
    paths().into_iter().filter(|name| name.ends_with(suffix)).map(read).collect()
}

/// The sorted relative paths of the repository's files, without hidden files and build output.
fn paths() -> Vec<String> {
    let (mut found, mut pending) = (Vec::new(), vec![root().to_owned()]);
    while let Some(directory) = pending.pop() {
        for entry in fs::read_dir(&directory).expect("the directory is readable") {
            let path = entry.expect("the directory is readable").path();
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            if path.is_symlink() || name == "target" || name.starts_with('.') {
                continue;
            }
            if path.is_dir() {
                pending.push(path);
            } else {
                found.push(path.strip_prefix(root()).expect("it is under the root").to_string_lossy().into_owned());
            }
        }
    }
    assert!(found.len() > 20, "the repository was not found");
    found.sort();
    found
}
