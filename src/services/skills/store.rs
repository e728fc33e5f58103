//! Stores skills, and holds the bundles of their versions.

use sea_query::{Expr, ExprTrait};
use serde::{Deserialize, Serialize};

use crate::api::RawPath;
use crate::api::skills::SkillVersion;
use crate::auth::users;
use crate::db::migrations::{table, text};
use crate::db::{Fields, Sql, column, select, to_json};
use crate::error::{Error, Result, refused};
use crate::principal::Principal;
use crate::tasks::{Identity, bundles};
use crate::util::hex;

/// Whom a skill belongs to.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Holder {
    Person(Identity),
    Zone([u8; 16]),
    System,
}

impl Holder {
    pub(super) fn key(&self) -> String {
        match self {
            Holder::Person(person) => format!("{}:{}", person.name, person.id),
            Holder::Zone(id) => format!("zone:{}", hex(id)),
            Holder::System => "system".into(),
        }
    }

    /// Of two skills with one name, an agent gets that of the lower rank.
    fn rank(&self) -> u8 {
        match self {
            Holder::Person(_) => 0,
            Holder::Zone(_) => 1,
            Holder::System => 2,
        }
    }
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Skill {
    pub holder: Holder,
    pub name: String,
    pub folder: Option<RawPath>,
    pub approved: Option<SkillVersion>,
    pub pending: Option<SkillVersion>,
}

impl Skill {
    /// What those see of it who cannot change it.
    pub(super) fn published(self) -> Option<Skill> {
        self.approved.is_some().then_some(Skill { folder: None, pending: None, ..self })
    }

    /// The holder of one of its bundles.
    pub(super) fn hold(&self, purpose: &str) -> String {
        format!("skill:{}:{}:{purpose}", self.holder.key(), self.name)
    }
}

pub(super) const APPROVED: &str = "approved";
pub(super) const PENDING: &str = "pending";

pub(crate) fn create_tables(sql: &mut Sql<'_>) -> Result<()> {
    sql.define(&table("skills", [text("holder"), text("name"), text("record")], &["holder", "name"]))
}

pub(super) fn unknown(name: &str) -> Error {
    refused!(NotFound, "there is no skill {name:?}").hint("`nexus-fuse skill ls` lists them")
}

pub(super) fn unknown_version(name: &str, digest: &str) -> Error {
    refused!(NotFound, "the skill {name:?} has no version {digest:?}")
        .hint("review the current one with `nexus-fuse skill show`")
}

fn matching(sql: &mut Sql<'_>, condition: Expr) -> Result<Vec<Skill>> {
    sql.rows(select("skills", &["record"]).and_where(condition), Fields::json)
}

fn is(holder: &Holder, name: &str) -> Expr {
    column("holder").eq(holder.key()).and(column("name").eq(name))
}

pub(super) fn get(sql: &mut Sql<'_>, holder: &Holder, name: &str) -> Result<Option<Skill>> {
    Ok(matching(sql, is(holder, name))?.pop())
}

pub(super) fn count(sql: &mut Sql<'_>, holder: &Holder) -> Result<usize> {
    Ok(sql.rows(select("skills", &["name"]).and_where(column("holder").eq(holder.key())), Fields::text)?.len())
}

/// The skills of a person, of all zones and of the system, by name. The one that overrides the others comes first.
pub(super) fn around(sql: &mut Sql<'_>, person: &Identity) -> Result<Vec<Skill>> {
    let keys = [Holder::Person(person.clone()).key(), Holder::System.key()];
    let mut skills = matching(sql, column("holder").is_in(keys).or(column("holder").like("zone:%")))?;
    skills.sort_by_cached_key(|skill| {
        let approved_ms = skill.approved.as_ref().map(|version| version.time_ms);
        (skill.name.clone(), skill.holder.rank(), std::cmp::Reverse(approved_ms), skill.holder.key())
    });
    Ok(skills)
}

pub(super) fn put(sql: &mut Sql<'_>, skill: &Skill) -> Result<()> {
    let row = [skill.holder.key(), skill.name.clone(), to_json(skill)?].map(sea_query::Value::from);
    sql.put("skills", &["holder", "name", "record"], 2, vec![row.into()])
}

pub(super) fn remove(sql: &mut Sql<'_>, skill: &Skill) -> Result<()> {
    sql.delete("skills", is(&skill.holder, &skill.name))?;
    [APPROVED, PENDING].into_iter().try_for_each(|purpose| bundles::release(sql, &skill.hold(purpose)))
}

/// Removes the skills of users who no longer exist.
pub(super) fn remove_orphans(sql: &mut Sql<'_>) -> Result<()> {
    let mut query = select("skills", &["holder"]);
    let mut holders = sql.rows(query.distinct().and_where(column("holder").like("user:%")), Fields::text)?;
    for user in users::all(sql)? {
        let key = Holder::Person(Identity { name: Principal::User(user.info.name).to_string(), id: user.id }).key();
        holders.retain(|holder| *holder != key);
    }
    holders.into_iter().try_for_each(|holder| {
        matching(sql, column("holder").eq(holder))?.iter().try_for_each(|skill| remove(sql, skill))
    })
}
