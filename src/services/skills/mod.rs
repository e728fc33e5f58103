//! [`Skills`]: approved skills, shown in the views of agents.
//!
//! Views follow the record store whether or not the service is loaded, so all nodes that share it show the same skills.

mod dispatch;
pub(crate) mod format;
mod store;
mod uploads;
mod view;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use crate::agents::store as agents;
use crate::api::skills::SkillVersion;
use crate::api::{Bundle, RawPath, SkillRef};
use crate::error::{Error, Result, invalid, refused};
use crate::namespaces::{Namespaces, Viewpoint};
use crate::parts::Parts;
use crate::principal::Principal;
use crate::registry::{Context, Metric, Service};
use crate::tasks::{Identity, Task, bundles};

pub(crate) use store::create_tables;
use store::{APPROVED, Holder, PENDING, Skill};

pub(crate) const NAME: &str = "skills";
/// The most skills of one person, of one zone, or of the system.
const MAX_SKILLS: usize = 100;
const MAX_FOLDER_BYTES: usize = 4096;

/// What other services can ask about skills.
pub(crate) trait SkillCatalog: Send + Sync {
    /// Returns the skills that a task sees, by name. Each digest is that of a stored bundle.
    fn approved(&self, task: &Task) -> Result<Vec<SkillRef>>;
}

impl SkillCatalog for Skills {
    fn approved(&self, task: &Task) -> Result<Vec<SkillRef>> {
        match (&task.skills, task.identity.principal()?) {
            (Some(pinned), _) => Ok(pinned.clone()),
            (None, Principal::Agent(_)) => self.references(&self.parts.namespaces.task_viewpoint(task)?),
            (None, _) => Ok(Vec::new()),
        }
    }
}

pub(crate) struct Skills {
    parts: Parts,
    versions: view::Versions,
    pub uploads: uploads::Uploads,
    approvals: AtomicU64,
    opens: AtomicU64,
}

impl Skills {
    pub(crate) fn new(parts: Parts) -> Arc<Skills> {
        Arc::new_cyclic(|this: &Weak<Skills>| {
            parts.namespaces.extend_views(this.clone());
            Skills {
                parts,
                versions: Default::default(),
                uploads: Default::default(),
                approvals: AtomicU64::new(0),
                opens: AtomicU64::new(0),
            }
        })
    }

    /// Stores a version that awaits approval, in place of any other that does.
    fn add(&self, holder: &Holder, folder: &RawPath, files: &Bundle, by: &str) -> Result<Skill> {
        if !folder.0.is_absolute() || folder.0.as_os_str().len() > MAX_FOLDER_BYTES {
            return Err(invalid!("a skill's folder must be an absolute path of at most {MAX_FOLDER_BYTES} bytes"));
        }
        let format::Frontmatter { name, description, .. } =
            format::check_files(&folder.0, files).map_err(Error::Invalid)?;
        let version = SkillVersion {
            digest: files.digest()?,
            description,
            by: by.to_owned(),
            time_ms: self.parts.clock().now_ms(),
        };
        self.parts.db.transact(|sql| {
            store::remove_orphans(sql)?;
            let known = store::get(sql, holder, &name)?;
            if known.is_none() && store::count(sql, holder)? >= MAX_SKILLS {
                return Err(refused!(
                    LimitExceeded,
                    "a person, a zone and the system can each have {MAX_SKILLS} skills"
                )
                .hint("remove one"));
            }
            let approved = known.and_then(|skill| skill.approved);
            let is_new = approved.as_ref().is_none_or(|approved| approved.digest != version.digest);
            let (folder, pending) = (Some(folder.clone()), is_new.then(|| version.clone()));
            let skill = Skill { holder: holder.clone(), name: name.clone(), folder, approved, pending };
            bundles::release(sql, &skill.hold(PENDING))?;
            if is_new {
                bundles::store(sql, &skill.hold(PENDING), files)?;
            }
            store::put(sql, &skill).map(|()| skill)
        })
    }

    /// Shows agents the version with this digest from now on.
    fn approve(&self, skill: &Skill, digest: &str, by: &str) -> Result<Skill> {
        let (skill, is_new) = self.parts.revision.change(|sql| {
            let mut skill = store::get(sql, &skill.holder, &skill.name)?.ok_or_else(|| store::unknown(&skill.name))?;
            let Some(version) = skill.pending.take_if(|version| version.digest == digest) else {
                return match skill.approved.as_ref().is_some_and(|version| version.digest == digest) {
                    true => Ok((skill, false)),
                    false => Err(store::unknown_version(&skill.name, digest)),
                };
            };
            skill.approved = Some(SkillVersion { by: by.to_owned(), time_ms: self.parts.clock().now_ms(), ..version });
            bundles::release(sql, &skill.hold(APPROVED))?;
            bundles::hold(sql, &skill.hold(APPROVED), digest)?;
            bundles::release(sql, &skill.hold(PENDING))?;
            store::put(sql, &skill).map(|()| (skill, true))
        })?;
        self.approvals.fetch_add(is_new.into(), Ordering::Relaxed);
        Ok(skill)
    }

    fn remove(&self, skill: &Skill) -> Result<()> {
        self.parts.revision.change(|sql| store::remove(sql, skill))
    }

    /// The approved skills that an agent with these rights gets, by name.
    fn of_agent(&self, view: &Viewpoint) -> Result<Vec<Skill>> {
        let Principal::Agent(name) = view.principal() else { return Ok(Vec::new()) };
        let mut sql = self.parts.db.read()?;
        let top = agents::chain(&mut sql, name)?.pop().ok_or_else(|| agents::unknown(name))?;
        let person = Identity::of(&mut sql, &top.owner)?;
        let mut skills: Vec<_> = store::around(&mut sql, &person)?.into_iter().filter_map(Skill::published).collect();
        let zones = std::cell::LazyCell::new(|| view.working_zones());
        skills.retain(|skill| !matches!(&skill.holder, Holder::Zone(zone) if !zones.contains(zone)));
        skills.dedup_by(|later, first| later.name == first.name);
        Ok(skills)
    }

    fn references(&self, view: &Viewpoint) -> Result<Vec<SkillRef>> {
        let reference = |skill: Skill| Some(SkillRef { digest: skill.approved?.digest, name: skill.name });
        Ok(self.of_agent(view)?.into_iter().filter_map(reference).collect())
    }
}

impl Service for Skills {
    fn name(&self) -> &str {
        NAME
    }

    fn summary(&self) -> &str {
        "approved skills, shown in the views of agents"
    }

    fn needs(&self) -> &[&str] {
        &[Namespaces::NAME]
    }

    fn start(&self, _: &Context) -> nexus_kernel::Result<()> {
        Ok(())
    }

    fn stop(&self) {}

    fn metrics(&self) -> Vec<Metric> {
        let counter = |name, help, count: &AtomicU64| Metric {
            name,
            help,
            is_counter: true,
            value: count.load(Ordering::Relaxed),
        };
        vec![
            counter("nexus_skill_approvals_total", "Versions of skills that were approved.", &self.approvals),
            counter("nexus_skill_opens_total", "Files of skills that agents have opened.", &self.opens),
        ]
    }
}
