//! The Agent Skills format, with the verdicts of its reference validator, and the limits on a skill's files.

mod yaml;

use std::collections::BTreeMap;
use std::path::Path;

use nexus_kernel::util::cold::ColdSort;
use nexus_kernel::util::text::printable;
use unicode_normalization::UnicodeNormalization;
use unicode_normalization::char::is_combining_mark;

use crate::api::Bundle;
use yaml::Node;

/// The names that a skill's main file can have, in the order of preference.
pub const FILE_NAMES: [&str; 2] = ["SKILL.md", "skill.md"];
/// The most content of a skill. The reply that shows one must stay below 16 MiB.
pub const MAX_BYTES: usize = 8 << 20;
/// The most content in one request. With the other limits, it keeps the request below 1 MiB.
pub(super) const MAX_PART_BYTES: usize = 640 << 10;
/// The most files of a skill.
pub const MAX_FILES: usize = 256;
/// The most names in the path of a skill's file.
pub const MAX_DEPTH: usize = 16;
const MAX_PATH_BYTES: usize = 255;
const MAX_FRONTMATTER_BYTES: usize = 64 << 10;

const FENCE: &str = "---";
const FIELDS: [&str; 6] = ["name", "description", "license", "compatibility", "metadata", "allowed-tools"];

/// Something that is wrong with a SKILL.md.
#[derive(Clone, PartialEq, Eq, Debug, serde::Serialize)]
pub struct Problem {
    /// Where it is. The first line is 1.
    pub line: usize,
    /// What it is.
    pub message: String,
}

impl Problem {
    fn new(line: usize, message: impl Into<String>) -> Problem {
        Problem { line, message: message.into() }
    }

    /// Describes it as a problem of `file`.
    pub fn in_file(&self, file: &Path) -> String {
        format!("{}, line {}: {}", printable(file), self.line, self.message)
    }
}

/// The top of a valid SKILL.md.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Frontmatter {
    /// The skill's name, in Unicode's normal form KC.
    pub name: String,
    /// What the skill is for.
    pub description: String,
    /// All fields, as they were written.
    pub fields: serde_json::Value,
}

/// Checks the files of the skill in `folder` against the format and the limits.
pub fn check_files(folder: &Path, files: &Bundle) -> Result<Frontmatter, String> {
    if files.0.len() > MAX_FILES || files.0.iter().map(|file| file.content.0.len()).sum::<usize>() > MAX_BYTES {
        return Err(format!("{} is too large: a skill has at most {MAX_FILES} files and 8 MiB", printable(folder)));
    }
    files.check().map_err(|error| error.to_string())?;
    let is_plain = |path: &str| {
        path.len() <= MAX_PATH_BYTES && path.split('/').count() <= MAX_DEPTH && !path.contains(char::is_control)
    };
    if let Some(file) = files.0.iter().find(|file| !file.path.0.to_str().is_some_and(is_plain)) {
        return Err(format!(
            "{}: a path in a skill is UTF-8 without control characters, of at most {MAX_PATH_BYTES} bytes and {MAX_DEPTH} names",
            printable(&folder.join(&file.path.0))
        ));
    }
    let found = FILE_NAMES.into_iter().find_map(|name| Some((folder.join(name), files.get(name)?)));
    let (file, content) = found.ok_or_else(|| format!("{} has no SKILL.md", printable(folder)))?;
    validate(folder, content)
        .map_err(|problems| problems.iter().map(|problem| problem.in_file(&file)).collect::<Vec<_>>().join("; "))
}

/// Checks the content of the SKILL.md in `folder`.
pub fn validate(folder: &Path, content: &[u8]) -> Result<Frontmatter, Vec<Problem>> {
    let fail = |line, message: &str| vec![Problem::new(line, message)];
    let text = str::from_utf8(content).map_err(|error| {
        let line = 1 + content.iter().take(error.valid_up_to()).filter(|byte| **byte == b'\n').count();
        fail(line, "the text is not UTF-8: save it in that encoding")
    })?;
    let text = text.strip_prefix('\u{feff}').unwrap_or(text).replace("\r\n", "\n").replace('\r', "\n");
    let rest = text.strip_prefix(FENCE).ok_or_else(|| fail(1, "expected ---, which starts the YAML frontmatter"))?;
    let (yaml, _) = rest.split_once(FENCE).ok_or_else(|| fail(1, "the frontmatter has no closing ---"))?;
    let folder = folder.file_name().unwrap_or_default().to_string_lossy();
    // The reference ends the frontmatter at three hyphens anywhere, and other readers only at the start of a line.
    match (check_fields(&folder, yaml), rest.split_once("\n---")) {
        (verdict, _) if yaml.is_empty() || yaml.ends_with('\n') => verdict,
        (Ok(cut), whole) => Ok(whole.and_then(|(whole, _)| check_fields(&folder, whole).ok()).unwrap_or(cut)),
        (Err(problems), _) => {
            let hint = fail(yaml.split('\n').count(), "--- ends the frontmatter, even in the middle of a line");
            Err([problems, hint].concat())
        }
    }
}

fn check_fields(folder: &str, yaml: &str) -> Result<Frontmatter, Vec<Problem>> {
    if yaml.len() > MAX_FRONTMATTER_BYTES {
        return Err(vec![Problem::new(1, "the frontmatter has more than 64 KiB")]);
    }
    let root = yaml::parse(yaml).map_err(|problem| vec![problem])?;
    let Node::Map(fields) = &root else {
        return Err(vec![Problem::new(1, "the frontmatter must consist of `key: value` lines")]);
    };
    let unknown = fields.iter().filter(|(key, _)| !FIELDS.contains(&key.as_str()));
    let mut problems: Vec<_> = unknown
        .map(|(key, (line, _))| Problem::new(*line, format!("unknown field {key:?}: expected {}", FIELDS.join(", "))))
        .collect();
    let description = text_field(fields, "description", true, 1024, &mut problems);
    text_field(fields, "compatibility", false, 500, &mut problems);
    let name = text_field(fields, "name", true, usize::MAX, &mut problems).map(|(line, name)| {
        let name: String = name.trim().nfkc().collect();
        problems.extend(name_problems(&name, folder).map(|why| Problem::new(line, format!("the name {name:?} {why}"))));
        name
    });
    problems.cold_sort_by_key(|problem| problem.line);
    match (name, description) {
        (Some(name), Some((_, description))) if problems.is_empty() => {
            Ok(Frontmatter { name, description: description.trim().to_owned(), fields: root.to_json() })
        }
        _ => Err(problems),
    }
}

/// Returns the line and the value of a field, if that is valid text.
fn text_field<'a>(
    fields: &'a BTreeMap<String, (usize, Node)>,
    key: &str,
    is_required: bool,
    max_chars: usize,
    problems: &mut Vec<Problem>,
) -> Option<(usize, &'a str)> {
    let (line, why) = match fields.get(key) {
        None if is_required => (1, "is missing".to_owned()),
        None => return None,
        Some((line, Node::Text(text))) => match text.chars().count() {
            _ if is_required && text.trim().is_empty() => (*line, "is empty".to_owned()),
            count if count > max_chars => (*line, format!("has {count} characters, and the limit is {max_chars}")),
            _ => return Some((*line, text)),
        },
        Some((line, _)) => (*line, "must be text".to_owned()),
    };
    problems.push(Problem::new(line, format!("the field {key} {why}")));
    None
}

fn name_problems(name: &str, folder: &str) -> impl Iterator<Item = String> {
    // Rust counts vowel signs as alphabetic, and the reference does not.
    let is_allowed = |c: char| c == '-' || c.is_alphanumeric() && !is_combining_mark(c);
    let checks = [
        (name.chars().count() > 64 || name.len() > MAX_PATH_BYTES, "has more than 64 characters".to_owned()),
        (name != name.to_lowercase() || name.contains(char::is_uppercase), "must be lowercase".to_owned()),
        (
            name.split('-').any(str::is_empty),
            "can have hyphens only between other characters, one at a time".to_owned(),
        ),
        (!name.chars().all(is_allowed), "can have only letters, digits and hyphens".to_owned()),
        (!folder.nfkc().eq(name.chars()), format!("must be that of its folder, {folder:?}")),
    ];
    checks.into_iter().filter_map(|(fails, why)| fails.then_some(why))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(text: &str) -> Result<Frontmatter, Vec<Problem>> {
        validate(Path::new("a"), text.as_bytes())
    }

    #[test]
    fn values_are_folded_and_unescaped() {
        let values = [
            ("one\n  two\n\n  three # comment", "one two\nthree"),
            ("|\n  one\n    two\n", "one\n  two"),
            (">-\n  one\n  two\n\n  three\n   four", "one two\nthree\n four"),
            ("'it''s\n  here'", "it's here"),
            ("\"\\u00e9\\t\\\n  x\"", "é\tx"),
            ("one --- two", "one --- two"),
        ];
        for (written, value) in values {
            let text = format!("\u{feff}---\nname: a\ndescription: {written}\n---\n").replace('\n', "\r\n");
            assert_eq!(check(&text).unwrap().description, value);
        }
    }

    #[test]
    fn the_size_and_nesting_of_the_frontmatter_are_bounded() {
        for (license, why) in [(format!("\n{}x", "- ".repeat(30_000)), "nested"), ("x".repeat(70_000), "64 KiB")] {
            let problems = check(&format!("---\nname: a\ndescription: b\nlicense: {license}\n---\n")).unwrap_err();
            assert!(problems[0].message.contains(why), "{problems:?}");
        }
    }

    #[test]
    fn any_text_gets_a_verdict_with_lines_inside_it() {
        let pieces =
            ["a", ": ", ":", "\n", "\n  ", "- ", "? ", "'", "\"", "\\", "|", ">2", " #", "\t", "...", "é", "\\U0"];
        let mut random = fastrand::Rng::with_seed(1);
        for _ in 0..20_000 {
            let yaml: String = (0..random.usize(..14)).map(|_| pieces[random.usize(..pieces.len())]).collect();
            let text = format!("---\n{yaml}\n---");
            let lines = 1..=text.lines().count();
            assert!(check(&text).unwrap_err().iter().all(|problem| lines.contains(&problem.line)), "{text:?}");
        }
    }
}
