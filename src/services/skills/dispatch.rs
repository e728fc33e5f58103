//! Answers the requests about skills, and decides who may see and change each tier.

use std::collections::BTreeMap;

use nexus_kernel::{FileId, Ino};
use unicode_normalization::UnicodeNormalization;

use super::Services;
use crate::api::skills::{SkillContent, SkillInfo, SkillRequest, SkillResponse, SkillVersion, Tier, check_files};
use crate::api::{Action, Level, RawPath};
use crate::error::{Error, Result, invalid};
use crate::host::MountMap;
use crate::principal::{Caller, Principal};
use crate::skills::store::{self, Holder, Skill};
use crate::tasks::{Identity, bundles};

pub(super) fn answer(
    services: &Services,
    caller: &Caller,
    request: &SkillRequest,
    mounts: &MountMap,
) -> Result<SkillResponse> {
    let by = caller.identity()?.to_string();
    let changed = match request {
        SkillRequest::List { agent } => {
            let skills = visible_skills(services, caller, agent.as_deref())?;
            return skills
                .into_iter()
                .map(|skill| skill_info(services, skill, mounts))
                .collect::<Result<_>>()
                .map(SkillResponse::Skills);
        }
        SkillRequest::Show { name, tier, agent, digest } => {
            let skill = find_skill(services, caller, name, tier.as_ref(), agent.as_deref(), mounts)?;
            return skill_content(services, skill_info(services, skill, mounts)?, digest.as_deref());
        }
        SkillRequest::Add { tier, folder, files } => {
            let holder = skill_holder(services, caller, tier, mounts)?;
            require_holder(services, caller, &holder)?;
            services.skills.add(&holder, folder, files, &by)?
        }
        SkillRequest::Upload { digest, number, part } => {
            require_holder(services, caller, &skill_holder(services, caller, &Tier::Personal, mounts)?)?;
            services.skills.uploads.receive(&by, digest, *number, part)?;
            return Ok(SkillResponse::Skills(Vec::new()));
        }
        SkillRequest::AddUploaded { tier, folder, digest } => {
            let files = services.skills.uploads.take(&by, digest)?;
            let holder = skill_holder(services, caller, tier, mounts)?;
            require_holder(services, caller, &holder)?;
            services.skills.add(&holder, folder, &files, &by)?
        }
        SkillRequest::Approve { name, tier, digest } => {
            services.skills.approve(&own_skill(services, caller, name, tier.as_ref(), mounts)?, digest, &by)?
        }
        SkillRequest::Remove { name, tier } => {
            let skill = own_skill(services, caller, name, tier.as_ref(), mounts)?;
            services.skills.remove(&skill).map(|()| skill)?
        }
    };
    skill_info(services, changed, mounts).map(Box::new).map(SkillResponse::Skill)
}

fn skill_holder(services: &Services, caller: &Caller, tier: &Tier, mounts: &MountMap) -> Result<Holder> {
    match tier {
        Tier::Personal => Identity::of(&mut services.db.read()?, &caller.identity()?).map(Holder::Person),
        Tier::System => Ok(Holder::System),
        Tier::Zone { zone } => {
            let path = mounts.to_volume(&zone.0)?;
            let top = services.viewpoint(caller)?.resolve(&path, mounts)?.node;
            if top.ino() != Ino::ROOT {
                return Err(invalid!("{} is not the top of a zone or of the volume", mounts.text(&path)));
            }
            Ok(Holder::Zone(services.tree.key(top)?.zone))
        }
    }
}

fn zone_top(services: &Services, zone: &[u8; 16]) -> Option<FileId> {
    services.tree.zone_index(zone).map(|index| FileId::new(index, Ino::ROOT))
}

/// Fails unless the caller may change the skills of a holder. A person is always the caller.
fn require_holder(services: &Services, caller: &Caller, holder: &Holder) -> Result<()> {
    let denied = |why: &str| Err(Error::Denied(why.to_owned()));
    match holder {
        _ if matches!(caller.identity()?, Principal::Agent(_)) => {
            denied("an agent cannot add, approve or remove skills")
        }
        _ if caller.is_admin() => Ok(()),
        Holder::Person(_) => Ok(()),
        Holder::System => denied("changing the system's skills needs the level admin"),
        Holder::Zone(zone) => match zone_top(services, zone).filter(|_| caller.level >= Level::Operator) {
            Some(top) => services.require_subtree(caller, top, Action::Share),
            None => denied("changing a zone's skills needs the level operator"),
        },
    }
}

/// The skills that an agent gets. For a person, those that it may change, and the approved ones of the system and of
/// the zones whose top it may read.
fn visible_skills(services: &Services, caller: &Caller, agent: Option<&str>) -> Result<Vec<Skill>> {
    let principal =
        agent.map_or_else(|| caller.identity(), |name| services.represented(caller, &format!("agent:{name}")))?;
    if matches!(principal, Principal::Agent(_)) {
        return services.skills.of_agent(&services.namespaces.viewpoint(&principal)?);
    }
    let (view, person) = (services.viewpoint(caller)?, Identity::of(&mut services.db.read()?, &principal)?);
    let may_read = |zone| zone_top(services, &zone).is_some_and(|top| view.rights(top).is_ok_and(|rights| rights.read));
    let (mut may_change, mut visible) = (BTreeMap::new(), Vec::new());
    for skill in store::around(&mut services.db.read()?, &person)? {
        let check = || require_holder(services, caller, &skill.holder).is_ok();
        if *may_change.entry(skill.holder.key()).or_insert_with(check) {
            visible.push(skill);
        } else if !matches!(skill.holder, Holder::Zone(zone) if !may_read(zone)) {
            visible.extend(skill.published());
        }
    }
    Ok(visible)
}

fn find_skill(
    services: &Services,
    caller: &Caller,
    name: &str,
    tier: Option<&Tier>,
    agent: Option<&str>,
    mounts: &MountMap,
) -> Result<Skill> {
    let holder = tier.map(|tier| skill_holder(services, caller, tier, mounts)).transpose()?;
    let mut found = visible_skills(services, caller, agent)?;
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
fn own_skill(
    services: &Services,
    caller: &Caller,
    name: &str,
    tier: Option<&Tier>,
    mounts: &MountMap,
) -> Result<Skill> {
    require_holder(services, caller, &skill_holder(services, caller, tier.unwrap_or(&Tier::Personal), mounts)?)?;
    let skill = find_skill(services, caller, name, tier, None, mounts)?;
    require_holder(services, caller, &skill.holder).map(|()| skill)
}

fn skill_info(services: &Services, skill: Skill, mounts: &MountMap) -> Result<SkillInfo> {
    let Skill { holder, name, folder, approved, pending } = skill;
    let tier = match &holder {
        Holder::Person(_) => Tier::Personal,
        Holder::System => Tier::System,
        Holder::Zone(id) => {
            let site = services.tree.zone_sites()?.into_values().find(|site| site.id == *id);
            Tier::Zone {
                zone: site.map_or_else(|| RawPath(crate::util::hex(id).into()), |site| mounts.show(&site.path)),
            }
        }
    };
    Ok(SkillInfo { name, tier, folder, approved, pending })
}

fn skill_content(services: &Services, skill: SkillInfo, digest: Option<&str>) -> Result<SkillResponse> {
    let (name, start) = (&skill.name, digest.unwrap_or_default());
    let mut versions = skill.pending.iter().chain(&skill.approved);
    let Some(SkillVersion { digest, .. }) = versions.find(|version| version.digest.starts_with(start)).cloned() else {
        return Err(store::unknown_version(name, start));
    };
    let files = bundles::load(&mut services.db.read()?, &digest)?;
    let frontmatter = check_files(name.as_ref(), &files).map_err(Error::Invalid)?.fields;
    let hashes = files.0.iter().map(|file| bundles::sha256(&file.content.0)).collect();
    Ok(SkillResponse::Content(Box::new(SkillContent { skill, digest, frontmatter, files, hashes })))
}
