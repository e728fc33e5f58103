//! Answers the requests about skills, and decides who may see and change each tier.

use std::collections::BTreeMap;

use nexus_kernel::{FileId, Ino};
use unicode_normalization::UnicodeNormalization;

use super::store::{self, Holder, Skill};
use super::{NAME, Skills};
use crate::api::skills::{SkillContent, SkillInfo, SkillRequest, SkillResponse, SkillVersion, Tier, check_files};
use crate::api::{Action, Level, RawPath, Request, Response};
use crate::error::{Error, Result, invalid};
use crate::namespaces::Namespaces;
use crate::parts::{Call, Dispatch, Route};
use crate::principal::Principal;
use crate::tasks::{Identity, bundles};

impl Dispatch for Skills {
    fn route<'a>(&'a self, call: Call<'a>, request: &'a Request) -> Option<Route<'a>> {
        let Request::Skills { ask } = request else { return None };
        let answer = move || answer(self, call, ask).map(Box::new).map(Response::Skills);
        let is_change = ask.describe().1;
        // An agent, which cannot load a service, gets its skills on every node that shares the record store.
        Some(Route::new(is_change, answer).needs(if is_change { NAME } else { Namespaces::NAME }))
    }
}

fn answer(skills: &Skills, call: Call<'_>, request: &SkillRequest) -> Result<SkillResponse> {
    let by = call.caller.identity()?.to_string();
    let changed = match request {
        SkillRequest::List { agent } => {
            let visible = visible_skills(skills, call, agent.as_deref())?;
            return visible
                .into_iter()
                .map(|skill| skill_info(call, skill))
                .collect::<Result<_>>()
                .map(SkillResponse::Skills);
        }
        SkillRequest::Show { name, tier, agent, digest } => {
            let skill = find_skill(skills, call, name, tier.as_ref(), agent.as_deref())?;
            return skill_content(call, skill_info(call, skill)?, digest.as_deref());
        }
        SkillRequest::Add { tier, folder, files } => {
            let holder = skill_holder(call, tier)?;
            require_holder(call, &holder)?;
            skills.add(&holder, folder, files, &by)?
        }
        SkillRequest::Upload { digest, number, part } => {
            require_holder(call, &skill_holder(call, &Tier::Personal)?)?;
            skills.uploads.receive(&by, digest, *number, part)?;
            return Ok(SkillResponse::Skills(Vec::new()));
        }
        SkillRequest::AddUploaded { tier, folder, digest } => {
            let files = skills.uploads.take(&by, digest)?;
            let holder = skill_holder(call, tier)?;
            require_holder(call, &holder)?;
            skills.add(&holder, folder, &files, &by)?
        }
        SkillRequest::Approve { name, tier, digest } => {
            skills.approve(&own_skill(skills, call, name, tier.as_ref())?, digest, &by)?
        }
        SkillRequest::Remove { name, tier } => {
            let skill = own_skill(skills, call, name, tier.as_ref())?;
            skills.remove(&skill).map(|()| skill)?
        }
    };
    skill_info(call, changed).map(Box::new).map(SkillResponse::Skill)
}

fn skill_holder(call: Call<'_>, tier: &Tier) -> Result<Holder> {
    match tier {
        Tier::Personal => call.identity().map(Holder::Person),
        Tier::System => Ok(Holder::System),
        Tier::Zone { zone } => {
            let path = call.mounts.to_volume(&zone.0)?;
            let top = call.viewpoint()?.resolve(&path, call.mounts)?.node;
            if top.ino() != Ino::ROOT {
                return Err(invalid!("{} is not the top of a zone or of the volume", call.mounts.text(&path)));
            }
            Ok(Holder::Zone(call.parts.tree.key(top)?.zone))
        }
    }
}

fn zone_top(call: Call<'_>, zone: &[u8; 16]) -> Option<FileId> {
    call.parts.tree.zone_index(zone).map(|index| FileId::new(index, Ino::ROOT))
}

/// Fails unless the caller may change the skills of a holder. A person is always the caller.
fn require_holder(call: Call<'_>, holder: &Holder) -> Result<()> {
    let denied = |why: &str| Err(Error::Denied(why.to_owned()));
    match holder {
        _ if matches!(call.caller.identity()?, Principal::Agent(_)) => {
            denied("an agent cannot add, approve or remove skills")
        }
        _ if call.caller.is_admin() => Ok(()),
        Holder::Person(_) => Ok(()),
        Holder::System => denied("changing the system's skills needs the level admin"),
        Holder::Zone(zone) => match zone_top(call, zone).filter(|_| call.caller.level >= Level::Operator) {
            Some(top) => call.require_subtree(top, Action::Share),
            None => denied("changing a zone's skills needs the level operator"),
        },
    }
}

/// The skills that an agent gets. For a person, those that it may change, and the approved ones of the system and of
/// the zones whose top it may read.
fn visible_skills(skills: &Skills, call: Call<'_>, agent: Option<&str>) -> Result<Vec<Skill>> {
    let principal = agent.map_or_else(|| call.caller.identity(), |name| call.represented(&format!("agent:{name}")))?;
    if matches!(principal, Principal::Agent(_)) {
        return skills.of_agent(&call.parts.namespaces.viewpoint(&principal)?);
    }
    let (view, person) = (call.viewpoint()?, Identity::of(&mut call.parts.db.read()?, &principal)?);
    let may_read = |zone| zone_top(call, &zone).is_some_and(|top| view.rights(top).is_ok_and(|rights| rights.read));
    let (mut may_change, mut visible) = (BTreeMap::new(), Vec::new());
    for skill in store::around(&mut call.parts.db.read()?, &person)? {
        let check = || require_holder(call, &skill.holder).is_ok();
        if *may_change.entry(skill.holder.key()).or_insert_with(check) {
            visible.push(skill);
        } else if !matches!(skill.holder, Holder::Zone(zone) if !may_read(zone)) {
            visible.extend(skill.published());
        }
    }
    Ok(visible)
}

fn find_skill(skills: &Skills, call: Call<'_>, name: &str, tier: Option<&Tier>, agent: Option<&str>) -> Result<Skill> {
    let holder = tier.map(|tier| skill_holder(call, tier)).transpose()?;
    let mut found = visible_skills(skills, call, agent)?;
    found.retain(|skill| {
        let is_in_tier = |holder| match (holder, &skill.holder) {
            (&Holder::Person(_), Holder::Person(_)) => true,
            (wanted, its) => wanted == its,
        };
        skill.name.chars().eq(name.nfkc()) && holder.as_ref().is_none_or(is_in_tier)
    });
    match found.pop() {
        Some(skill) if found.is_empty() => Ok(skill),
        Some(_) => Err(invalid!("several tiers have a skill {name:?}").hint("give --personal, --zone or --system")),
        None => Err(store::unknown(name)),
    }
}

/// Finds a skill that the caller may change.
fn own_skill(skills: &Skills, call: Call<'_>, name: &str, tier: Option<&Tier>) -> Result<Skill> {
    require_holder(call, &skill_holder(call, tier.unwrap_or(&Tier::Personal))?)?;
    let skill = find_skill(skills, call, name, tier, None)?;
    require_holder(call, &skill.holder).map(|()| skill)
}

fn skill_info(call: Call<'_>, skill: Skill) -> Result<SkillInfo> {
    let Skill { holder, name, folder, approved, pending } = skill;
    let tier = match &holder {
        Holder::Person(_) => Tier::Personal,
        Holder::System => Tier::System,
        Holder::Zone(id) => {
            let site = call.parts.tree.zone_sites()?.into_values().find(|site| site.id == *id);
            Tier::Zone {
                zone: site.map_or_else(|| RawPath(crate::util::hex(id).into()), |site| call.mounts.show(&site.path)),
            }
        }
    };
    Ok(SkillInfo { name, tier, folder, approved, pending })
}

fn skill_content(call: Call<'_>, skill: SkillInfo, digest: Option<&str>) -> Result<SkillResponse> {
    let (name, start) = (&skill.name, digest.unwrap_or_default());
    let mut versions = skill.pending.iter().chain(&skill.approved);
    let Some(SkillVersion { digest, .. }) = versions.find(|version| version.digest.starts_with(start)).cloned() else {
        return Err(store::unknown_version(name, start));
    };
    let files = bundles::load(&mut call.parts.db.read()?, &digest)?;
    let frontmatter = check_files(name.as_ref(), &files).map_err(Error::Invalid)?.fields;
    let hashes = files.0.iter().map(|file| bundles::sha256(&file.content.0)).collect();
    Ok(SkillResponse::Content(Box::new(SkillContent { skill, digest, frontmatter, files, hashes })))
}
