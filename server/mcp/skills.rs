//! Serves an agent's approved skills through the protocol's skills extension, and their files as resources.

use std::path::{Path, PathBuf};

use base64::prelude::{BASE64_STANDARD, Engine};
use rmcp::ErrorData;
use serde_json::{Value, json};

use crate::control::{Control, Skill, SkillFile};
use crate::scope::{path_of_uri, uri_of_path};

const SCHEME: &str = "skill://";
/// The most skills in one page of `skills/list`, which reads all their files.
const PAGE_SKILLS: usize = 20;

type Result<T> = std::result::Result<T, ErrorData>;

/// `resources/list`: the SKILL.md of each skill, which names its other files.
pub(crate) fn resources(control: &dyn Control) -> Result<Value> {
    let describe = |(name, description): (String, String)| json!({ "uri": uri(&name, Path::new("SKILL.md")), "name": name, "description": description, "mimeType": "text/markdown" });
    Ok(json!({ "resources": control.skills().map_err(failed)?.into_iter().map(describe).collect::<Vec<_>>() }))
}

/// `resources/read`.
pub(crate) fn read(control: &dyn Control, uri: &str) -> Result<Value> {
    let missing = || ErrorData::resource_not_found(format!("Resource {uri} not found"), None);
    let (skill, path) = find(control, uri)?.ok_or_else(missing)?;
    let file = skill.files.iter().find(|file| served_path(&skill, file) == path).ok_or_else(missing)?;
    let text_type = if path.extension().is_some_and(|it| it == "md") { "text/markdown" } else { "text/plain" };
    let content = match str::from_utf8(&file.content) {
        Ok(text) => json!({ "uri": uri, "mimeType": text_type, "text": text }),
        Err(_) => {
            json!({ "uri": uri, "mimeType": "application/octet-stream", "blob": BASE64_STANDARD.encode(&file.content) })
        }
    };
    Ok(json!({ "contents": [content] }))
}

/// `skills/list`. The cursor is the name of the first skill.
pub(crate) fn list(control: &dyn Control, cursor: Option<String>) -> Result<Value> {
    let all = control.skills().map_err(failed)?.into_iter().map(|(name, _)| name);
    let mut names = all.filter(|name| cursor.as_ref().is_none_or(|cursor| name >= cursor));
    let page =
        names.by_ref().take(PAGE_SKILLS).map(|name| control.skill(&name).map(|skill| manifest(&skill)).map_err(failed));
    let page = page.collect::<Result<Vec<_>>>()?;
    Ok(json!({ "skills": page, "nextCursor": names.next() }))
}

/// `skills/get`.
pub(crate) fn get(control: &dyn Control, uri: &str) -> Result<Value> {
    let found = find(control, uri)?.map(|(skill, _)| manifest(&skill)).filter(|it| it.get("uri") == Some(&uri.into()));
    let found = found.ok_or_else(|| ErrorData::invalid_params(format!("Skill {uri} not found"), None))?;
    Ok(json!({ "skill": found }))
}

fn manifest(skill: &Skill) -> Value {
    let describe = |file: &SkillFile| {
        let uri = uri(&skill.name, served_path(skill, file));
        json!({ "uri": uri, "digest": format!("sha256:{}", file.sha256), "size": file.content.len() })
    };
    let mut frontmatter = skill.frontmatter.clone();
    // The format ignores spaces around a name, and the extension does not.
    frontmatter.get_mut("name").into_iter().for_each(|name| *name = name.as_str().map(str::trim).into());
    let files: Vec<_> = skill.files.iter().map(describe).collect();
    json!({ "uri": uri(&skill.name, Path::new("SKILL.md")), "frontmatter": frontmatter, "resources": files })
}

/// The format also accepts `skill.md`, and the extension only `SKILL.md`.
fn served_path<'a>(skill: &Skill, file: &'a SkillFile) -> &'a Path {
    let main = Path::new("SKILL.md");
    let stands_in = file.path == Path::new("skill.md") && skill.files.iter().all(|other| other.path != main);
    if stands_in { main } else { &file.path }
}

/// Returns the skill that a URI leads into, and the path in that.
fn find(control: &dyn Control, uri: &str) -> Result<Option<(Skill, PathBuf)>> {
    let Some(path) = uri.strip_prefix(SCHEME).and_then(|rest| path_of_uri(&format!("file:///{rest}"))) else {
        return Ok(None);
    };
    let mut names = control.skills().map_err(failed)?.into_iter().map(|(name, _)| name);
    let found = names.find_map(|name| Some((path.strip_prefix(Path::new("/").join(&name)).ok()?, name)));
    found.map(|(inner, name)| Ok((control.skill(&name).map_err(failed)?, inner.to_owned()))).transpose()
}

fn uri(name: &str, path: &Path) -> String {
    uri_of_path(&Path::new(name).join(path)).replacen("file://", SCHEME, 1)
}

pub(crate) fn failed(problem: impl ToString) -> ErrorData {
    ErrorData::internal_error(problem.to_string(), None)
}
