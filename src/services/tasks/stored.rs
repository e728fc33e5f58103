//! The stored form of a command and of its rights, which any member of their zone can use.

use std::collections::BTreeMap;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::{RestoredZone, bundles};
use crate::agents::{Rule, store as agents};
use crate::api::{Bundle, CommandSpec, RawPath, Scope};
use crate::auth::users;
use crate::db::Sql;
use crate::error::{Error, Result, invalid, refused};
use crate::host::MountMap;
use crate::principal::Principal;
use crate::tree::Tree;

const MAX_SCRIPT_BYTES: usize = 256 << 10;
/// The limit of a command's arguments and variables together.
const MAX_COMMAND_BYTES: usize = 64 << 10;

/// A principal, as opposed to a later one of the same name.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Identity {
    pub name: String,
    pub id: i64,
}

impl Identity {
    pub(crate) fn of(sql: &mut Sql<'_>, principal: &Principal) -> Result<Identity> {
        let id = match principal {
            Principal::Owner => 0,
            Principal::User(name) => users::require(sql, name)?.id,
            Principal::Agent(name) => agents::require(sql, name)?.record.id,
        };
        Ok(Identity { name: principal.to_string(), id })
    }

    /// Whether it has not been removed.
    pub(crate) fn exists(&self, sql: &mut Sql<'_>) -> Result<bool> {
        Ok(match self.principal()? {
            Principal::Owner => true,
            Principal::User(name) => users::named(sql, &name)?.is_some_and(|user| user.id == self.id),
            Principal::Agent(name) => agents::named(sql, &name)?.is_some_and(|agent| agent.record.id == self.id),
        })
    }

    pub(crate) fn principal(&self) -> Result<Principal> {
        Principal::parse(&self.name)
    }

    /// The error for a principal that no longer exists.
    pub(crate) fn removed(&self) -> Error {
        Error::Denied(format!("{} has been removed", self.name))
    }
}

/// Whose rights a command has, and where it sees the volume. Paths start at the root of the volume that it was added on.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Confinement {
    pub added_by: Identity,
    /// `added_by` or one of its agents.
    pub runs_as: Identity,
    /// Without paths, it only adds its patterns.
    pub scope: Scope,
    /// The rules that followed from the files when it was added.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub derived: Vec<Rule>,
    /// The working directory.
    pub dir: RawPath,
    /// The innermost zone that has all its paths.
    pub zone: [u8; 16],
    pub zone_path: RawPath,
    pub mount_point: RawPath,
    /// The directory that is shown at the mount point.
    pub subdir: RawPath,
}

impl Confinement {
    /// Translates its paths to this node's volume, where the zone may have another path.
    pub(crate) fn paths(&self, tree: &Tree) -> Result<MountMap> {
        let site = tree.zone_sites()?.into_values().find(|site| site.id == self.zone);
        let site = site.ok_or_else(|| refused!(InvalidState, "this node does not show the command's zone"))?;
        Ok(MountMap::new([(self.zone_path.0.clone(), site.path), ("/".into(), PathBuf::new())]))
    }

    /// Translates between the paths that the command sees and those of this node's volume.
    pub(crate) fn mounts(&self, tree: &Tree) -> Result<MountMap> {
        Ok(MountMap::new([(self.mount_point.0.clone(), self.paths(tree)?.to_volume(&self.subdir.0)?)]))
    }

    /// Returns a path of this node's volume as the command would see it on the node that it was added on.
    pub(crate) fn export_path(&self, path: &Path, tree: &Tree) -> Result<RawPath> {
        Ok(self.original_mounts().show(&self.paths(tree)?.show(path).0))
    }

    /// Returns a result of [`Confinement::export_path`] as the command sees it on this node.
    pub(crate) fn import_path(&self, path: &Path, tree: &Tree) -> Result<RawPath> {
        let Ok(original) = self.original_mounts().to_volume(path) else { return Ok(RawPath(path.into())) };
        Ok(self.mounts(tree)?.show(&self.paths(tree)?.to_volume(&original)?))
    }

    /// Makes it refer to a restored zone in place of the one that it was restored from.
    pub(crate) fn follow(&mut self, restored: &RestoredZone) {
        restored.replace_zone(&mut self.zone);
        for key in self.derived.iter_mut().flat_map(|rule| &mut rule.base) {
            *key = restored.successor(key).unwrap_or(*key);
        }
    }

    fn original_mounts(&self) -> MountMap {
        MountMap::new([(self.mount_point.0.clone(), self.subdir.0.clone())])
    }
}

/// A command whose script is pinned.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Program {
    pub argv: Vec<RawPath>,
    pub script: Option<Script>,
    pub env: BTreeMap<String, String>,
}

/// The script of a [`Program`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Script {
    /// Its position among the arguments.
    pub position: usize,
    /// The SHA-256 of its content.
    pub sha256: String,
    /// The digest of the bundle that has it as its only file.
    pub bundle: String,
}

impl Program {
    /// Checks a command. The bundle has its script, if any, and must be stored for as long as the program is.
    pub(crate) fn new(spec: &CommandSpec) -> Result<(Program, Bundle)> {
        let CommandSpec { argv, script, env } = spec;
        let variables = env.iter().flat_map(|(name, value)| [name.as_bytes(), value.as_bytes()]);
        let texts: Vec<_> = argv.iter().map(|argument| argument.0.as_os_str().as_bytes()).chain(variables).collect();
        if argv.first().is_none_or(|program| program.0.as_os_str().is_empty()) {
            return Err(invalid!("the command is empty"));
        }
        if texts.iter().map(|text| text.len() + 1).sum::<usize>() > MAX_COMMAND_BYTES {
            return Err(refused!(
                LimitExceeded,
                "a command with its variables has at most {} KiB",
                MAX_COMMAND_BYTES >> 10
            ));
        }
        if texts.iter().any(|text| text.contains(&0)) || env.keys().any(|name| name.is_empty() || name.contains('=')) {
            return Err(invalid!(
                "a command cannot contain NUL, and the name of a variable cannot be empty or contain ="
            ));
        }
        let (mut program, mut bundle) =
            (Program { argv: argv.clone(), script: None, env: env.clone() }, Bundle::default());
        if let Some((position, content)) = script {
            let name = argv.get(*position).and_then(|path| path.0.file_name());
            let name = name.ok_or_else(|| invalid!("the script is not one of the command's arguments"))?;
            if content.0.len() > MAX_SCRIPT_BYTES {
                return Err(refused!(LimitExceeded, "a script has at most {} KiB", MAX_SCRIPT_BYTES >> 10));
            }
            bundle.add(Path::new("script").join(name), true, &*content.0);
            program.script =
                Some(Script { position: *position, sha256: bundles::sha256(&content.0), bundle: bundle.digest()? });
        }
        Ok((program, bundle))
    }

    /// Returns the bundle that [`Program::new`] made.
    pub(crate) fn load_script(&self, sql: &mut Sql<'_>) -> Result<Bundle> {
        self.script.as_ref().map_or(Ok(Bundle::default()), |script| bundles::load(sql, &script.bundle))
    }
}
