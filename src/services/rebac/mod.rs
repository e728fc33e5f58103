//! [`Rebac`]: the authorization model and its tuples. The engine is the crate `nexus-rebac`.

mod cached;
mod dispatch;
mod queries;
mod relations;
mod replaced;
pub(crate) mod restored;
pub(crate) mod tuples;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use nexus_kernel::{FileId, Ino, ZoneIndex};
use nexus_rebac::{Condition, Model, Object, Tuple, User};
use parking_lot::Mutex;
use sea_query::ExprTrait;

use crate::api::Action;
use crate::auth::{Auth, require_group, users};
use crate::clock::WallClock;
use crate::db::shared_cache::{Key, SharedCache, Slot};
use crate::db::{Db, Fields, Revision, Sql, column, select};
use crate::error::{Result, invalid, refused};
use crate::registry::{Context, Service};
use crate::tree::{FileKey, Tree};

use cached::CachedRelations;
pub(crate) use relations::{Lineage, Relations, Rights};
use tuples::{FILE, file_key};

const BUILT_IN_MODEL: &str = include_str!("files.fga");
/// The relation from a file to its directory.
const PARENT: &str = "parent";
/// The most nested steps of one check.
const MAX_DEPTH: usize = 200;
/// The longest stored tuple, which PostgreSQL must be able to index.
const MAX_TUPLE_BYTES: usize = 1024;

fn relation_of(action: Action) -> &'static str {
    match action {
        Action::Read => "can_read",
        Action::Write => "can_write",
        Action::Share => "can_share",
    }
}

/// The parameters that every condition gets.
fn base_context(clock: WallClock<'_>) -> nexus_rebac::Context {
    let now = jiff::Timestamp::from_nanosecond(clock.now_ns().into()).unwrap_or_default().to_string();
    nexus_rebac::Context::from_iter([("current_time".to_owned(), now.into())])
}

fn parse_context(text: &str) -> Result<nexus_rebac::Context> {
    serde_json::from_slice(text.as_bytes())
        .map_err(|error| invalid!("invalid context: expected a JSON object: {error}"))
}

/// Parses a condition's name and parameters.
fn parse_condition(given: Option<&(String, String)>) -> Result<Option<Condition>> {
    given.map(|(name, context)| Ok(Condition { name: name.clone(), context: parse_context(context)? })).transpose()
}

/// Parses the user of a grant. A bare name is a user, and a group stands for its members.
pub(crate) fn parse_grantee(text: &str) -> Result<User> {
    match text.split_once(':') {
        None => Ok(User::Object(Object::new("user", text))),
        Some(("agent", _)) => {
            Err(invalid!("an agent has no grants of its own").hint("grant to its owner, and set its scope"))
        }
        Some(("group", name)) if !name.contains('#') => Ok(User::Userset(Object::new("group", name), "member".into())),
        _ => Ok(text.parse()?),
    }
}

/// Keeps the model and the tuples.
pub(crate) struct Rebac {
    db: Arc<Db>,
    revision: Arc<Revision>,
    cache: Arc<SharedCache>,
    tree: Tree,
    /// The last model that was parsed, with its text.
    parsed: Mutex<Option<(String, Arc<Model>)>>,
}

impl Rebac {
    pub(crate) const NAME: &str = "rebac";

    pub(crate) fn new(db: Arc<Db>, revision: Arc<Revision>, cache: Arc<SharedCache>, tree: Tree) -> Rebac {
        Rebac { db, revision, cache, tree, parsed: Mutex::default() }
    }

    fn model_text(&self, sql: &mut Sql<'_>) -> Result<String> {
        let stored = sql.row(select("models", &["source"]).and_where(column("name").eq(FILE)), Fields::text)?;
        Ok(stored.unwrap_or_else(|| BUILT_IN_MODEL.to_owned()))
    }

    fn model(&self, sql: &mut Sql<'_>) -> Result<Arc<Model>> {
        self.parse_model(&self.model_text(sql)?)
    }

    fn parse_model(&self, text: &str) -> Result<Arc<Model>> {
        let mut parsed = self.parsed.lock();
        if let Some((_, model)) = parsed.as_ref().filter(|(known, _)| known == text) {
            return Ok(model.clone());
        }
        let model = Arc::new(Model::parse(text)?);
        *parsed = Some((text.to_owned(), model.clone()));
        Ok(model)
    }

    /// Replaces the model, or returns to the built-in one. Tuples that it does not allow stay, and have no effect.
    fn set_model(&self, text: Option<&str>) -> Result<()> {
        let Some(text) = text else {
            return self.revision.change(|sql| sql.delete("models", column("name").eq(FILE)).map(drop));
        };
        let model = Model::parse(text)?;
        let checks = [Action::Read, Action::Write, Action::Share].map(|action| (FILE, relation_of(action)));
        for (kind, relation) in checks.into_iter().chain([(FILE, PARENT), ("group", "member")]) {
            if !model.has_relation(kind, relation) {
                return Err(invalid!("the model must define {relation} on type {kind}")
                    .hint("`nexus-fuse rebac model` prints one"));
            }
        }
        self.revision.change(|sql| sql.put("models", &["name", "source"], 1, vec![vec![FILE.into(), text.into()]]))
    }

    /// Loads what concerns a user, who must exist.
    pub(crate) fn relations(&self, user: &str) -> Result<Relations> {
        let mut sql = self.db.read()?;
        let slot = self.cache.slot(&Key::Relations { user });
        if let Some(found) = slot.as_ref().and_then(Slot::get::<CachedRelations>) {
            let model = self.parse_model(&found.model)?;
            return Ok(Relations::new(model, &found.name, found.id, found.tuples.parse()?, sql.clock()));
        }
        let user = users::require(&mut sql, user)?;
        let model = self.model_text(&mut sql)?;
        let parsed = self.parse_model(&model)?;
        let closure = relations::closure(&mut sql, &user.info.name)?;
        if let Some(slot) = slot
            && let Some(tuples) = cached::PlainTuples::of(&closure)
        {
            slot.put(&CachedRelations { name: user.info.name.clone(), id: user.id, model, tuples }, None);
        }
        Ok(Relations::new(parsed, &user.info.name, user.id, closure, sql.clock()))
    }

    /// Adds and removes tuples, all or nothing. Removing one that does not exist is an error.
    fn write(&self, add: Vec<Tuple>, remove: &[(Object, Option<String>, User)]) -> Result<()> {
        let key = |tuple: &Tuple| (tuple.object.clone(), tuple.relation.clone(), tuple.user.clone());
        let add = Vec::from_iter(BTreeMap::from_iter(add.into_iter().map(|tuple| (key(&tuple), tuple))).into_values());
        self.revision.change(|sql| {
            for (object, relation, user) in remove {
                if tuples::remove(sql, object, relation.as_deref(), user)? == 0 {
                    let (user, what) = (user.to_string(), relation.as_deref().unwrap_or("any relation"));
                    return Err(refused!(NotFound, "{user:?} was not granted {what:?} there")
                        .hint("`nexus-fuse grants` shows what is inherited"));
                }
            }
            let (model, mut known) = (self.model(sql)?, HashSet::new());
            for tuple in &add {
                if known.insert(&tuple.user) {
                    check_user(sql, &tuple.user)?;
                }
                check_tuple(&model, tuple)?;
            }
            tuples::put(sql, &add)
        })
    }

    /// Moves the grants on the files that have become the zone `to`. They have kept their inode numbers, which are below
    /// `first_new`, except for the directory `top`.
    pub(crate) fn carry_over(&self, top: FileKey, first_new: Ino, to: ZoneIndex) -> Result<()> {
        let moved = self.moved_key(top, first_new, to)?;
        self.revision.change(|sql| {
            tuples::each_object(sql, |sql, object| {
                match file_key(&object).and_then(|old| Some((old, moved(&old)?))) {
                    Some(keys) => tuples::move_files(sql, &HashMap::from([keys])),
                    None => Ok(()),
                }
            })?;
            crate::agents::store::move_anchors(sql, &moved)
        })
    }

    fn moved_key(&self, top: FileKey, first_new: Ino, to: ZoneIndex) -> Result<impl Fn(&FileKey) -> Option<FileKey>> {
        let (zone, root) = (self.tree.zone(to)?, self.tree.key(FileId::new(to, Ino::ROOT))?);
        Ok(move |key: &FileKey| {
            let is_below =
                || key.ino != root.ino && key.ino < first_new.0 && matches!(zone.inode(Ino(key.ino)), Ok(Some(_)));
            if *key == top {
                Some(root)
            } else {
                (key.zone == top.zone && is_below()).then_some(FileKey { ino: key.ino, ..root })
            }
        })
    }
}

/// Refuses users and groups that do not exist, whose grants would go to whoever takes the name.
fn check_user(sql: &mut Sql<'_>, user: &User) -> Result<()> {
    let (User::Object(object) | User::Userset(object, _)) = user else { return Ok(()) };
    match object.kind.as_str() {
        "user" => users::require(sql, &object.id).map(drop),
        "group" => require_group(sql, &object.id).map(drop),
        FILE => Err(invalid!("a file cannot be the user of a tuple: only the directory tree relates files")),
        _ => Ok(()),
    }
}

fn check_tuple(model: &Model, tuple: &Tuple) -> Result<()> {
    if tuple.object.kind == "group" && tuple.relation == "member" {
        return Err(invalid!("use `nexus-fuse group add` to add members to a group"));
    }
    if tuple.object.to_string().len() + tuple.relation.len() + tuple.user.to_string().len() > MAX_TUPLE_BYTES {
        return Err(invalid!("a tuple's user, relation and object have at most {MAX_TUPLE_BYTES} bytes together"));
    }
    if tuple.condition.as_ref().is_some_and(|condition| condition.context.contains_key("current_time")) {
        return Err(invalid!("a grant cannot set current_time: each check supplies it"));
    }
    if !model.has_relation(&tuple.object.kind, &tuple.relation) {
        return Err(invalid!("the model has no type {:?} with a relation {:?}", tuple.object.kind, tuple.relation)
            .hint("`nexus-fuse rebac model` prints it"));
    }
    Ok(model.validate_tuple(tuple)?)
}

impl Service for Rebac {
    fn name(&self) -> &str {
        Rebac::NAME
    }

    fn summary(&self) -> &str {
        "grants, and the model that turns them into rights"
    }

    fn needs(&self) -> &[&str] {
        &[Auth::NAME]
    }

    fn start(&self, _: &Context) -> nexus_kernel::Result<()> {
        Ok(())
    }

    fn stop(&self) {}
}
