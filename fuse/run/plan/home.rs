//! Fills the empty home directory of a run as its preset says.

use std::ffi::OsStr;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use nexus_client::find;
use nexus_control::PrivateFolder;
use nexus_errors::{CodedResult, Context};
use nexus_sandbox::{Bind, FileCopy, Sandbox, seems_secret};
use nexus_services::api::{RawPath, Scope};

use crate::preset::{Preset, absolute};
use crate::start::logins::Logins;

/// The variables that name certificates, which may be in the home directory.
const CERTIFICATE_VARIABLES: [&str; 8] = [
    "SSL_CERT_FILE",
    "SSL_CERT_DIR",
    "NODE_EXTRA_CA_CERTS",
    "REQUESTS_CA_BUNDLE",
    "CURL_CA_BUNDLE",
    "GIT_SSL_CAINFO",
    "CARGO_HTTP_CAINFO",
    "PIP_CERT",
];
/// Settings that name package mirrors. They are copied unless they seem to hold a secret.
const PACKAGE_SETTINGS: [&str; 4] = [".npmrc", ".config/pip/pip.conf", ".pip/pip.conf", ".config/uv/uv.toml"];
/// The settings of git that pass. The others may hold credentials, or need programs and keys that the sandbox lacks.
const GIT_KEYS: &str = r"^(user\.(name|email)|init\.defaultbranch|core\.(autocrlf|excludesfile)|pull\.(rebase|ff))$";

impl Preset {
    /// Gives a sandbox the preset's files. Returns those that have to be written back.
    pub fn furnish(&self, project: &Path, sandbox: &mut Sandbox, scope: &mut Scope) -> CodedResult<Logins> {
        let settings = &self.settings;
        let all = |paths: &[PathBuf]| paths.iter().map(|path| absolute(path)).collect::<CodedResult<Vec<_>>>();
        let home = absolute("~".as_ref())?;
        sandbox.read_if_present.extend(all(&settings.install)?);
        show_programs(&home, sandbox);

        // What the user has given by flag is the real thing.
        let writable: Vec<_> = sandbox.write.iter().filter_map(|path| path.canonicalize().ok()).collect();
        let is_given = |path: &Path| {
            find::resolve_parents(path).is_some_and(|path| writable.iter().any(|dir| path.starts_with(dir)))
        };
        let caches = Caches::of(project, &home);
        let mut binds = Vec::new();
        for target in all(&settings.cache)?.into_iter().filter(|path| !is_given(path) && !is_covering(path, sandbox)) {
            binds.push(caches.bind(target)?);
        }
        for typed in &settings.state {
            let path = absolute(typed.as_ref())?;
            create(&path, typed.ends_with('/')).with_context(|| format!("cannot create {}", path.display()))?;
            binds.push(Bind { source: path.clone(), target: path });
        }
        // An earlier command may have left links in a cache, so no mount point is looked for in one.
        binds.sort_by(|a, b| a.target.cmp(&b.target));
        binds.dedup_by(|inner, outer| inner.target.starts_with(&outer.target));
        sandbox.binds.extend(binds);
        add_pnpm_store(project, &home, &caches, sandbox, scope)?;

        let harmless = |path: &PathBuf| fs::read_to_string(path).is_ok_and(|text| !seems_secret(&text));
        let mut copied = all(&settings.copy)?;
        copied.extend(PACKAGE_SETTINGS.iter().map(|name| home.join(name)).filter(harmless));
        sandbox
            .copies
            .extend(copied.into_iter().filter_map(|path| Some(FileCopy { content: fs::read(&path).ok()?, path })));
        add_git_identity(project, &home, sandbox);
        let mut logins = Logins::default();
        let kept = settings.keep.iter().map(|path| (path, None));
        for (typed, keys) in kept.chain(settings.keep_keys.iter().map(|(path, keys)| (path, Some(keys.clone())))) {
            let path = absolute(typed)?;
            if !is_given(&path) {
                sandbox.copies.extend(logins.add(path, keys));
            }
        }
        Ok(logins)
    }
}

/// Whether a cache at `dir` would cover the project or a path that the user has given.
fn is_covering(dir: &Path, sandbox: &Sandbox) -> bool {
    let canonical = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
    let mut shown = sandbox.read.iter().chain(&sandbox.write).chain(sandbox.fuse.as_ref().map(|fuse| &fuse.target));
    shown.any(|path| canonical(path).starts_with(canonical(dir)))
}

fn create(path: &Path, is_dir: bool) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(if is_dir { path } else { path.parent().unwrap_or(path) })?;
    if path.exists() { Ok(()) } else { File::options().append(true).create(true).mode(0o600).open(path).map(drop) }
}

/// The directory with the caches of one project's runs.
struct Caches(PathBuf);

impl Caches {
    fn of(project: &Path, home: &Path) -> Caches {
        let top = std::env::var_os("XDG_CACHE_HOME").map(PathBuf::from).filter(|dir| dir.is_absolute());
        Caches(top.unwrap_or_else(|| home.join(".cache")).join("nexus/projects").join(PrivateFolder::key(project)))
    }

    fn bind(&self, target: PathBuf) -> CodedResult<Bind> {
        let source = self.0.join(PrivateFolder::key(&target));
        create(&source, true).with_context(|| format!("cannot create {}", source.display()))?;
        Ok(Bind { source, target })
    }
}

/// Shows the directories of `PATH` with their npm prefixes, the command's own installation, and certificates.
fn show_programs(home: &Path, sandbox: &mut Sandbox) {
    let search_path = std::env::var_os("PATH").unwrap_or_default();
    let dirs = std::env::split_paths(&search_path).filter(|dir| dir.is_absolute());
    let dirs = dirs.flat_map(|dir| [dir.with_file_name("lib").join("node_modules"), dir]);
    let own = sandbox.command.first().into_iter().flat_map(|program| installation(program));
    let certificates =
        CERTIFICATE_VARIABLES.iter().filter_map(|name| sandbox.env.get(OsStr::new(name))).map(PathBuf::from);
    let paths = dirs.chain(own).chain(std::env::current_exe()).chain(certificates);
    let paths: Vec<_> = paths.filter(|path| path.is_absolute() && !home.starts_with(path)).collect();
    sandbox.read_if_present.extend(paths);
}

/// What a sandbox needs of a program that the host has: the file that `PATH` leads to, and its npm tree or Python
/// environment.
pub fn installation(program: &OsStr) -> Vec<PathBuf> {
    let search_path = std::env::var_os("PATH").unwrap_or_default();
    let found = match program.as_bytes().contains(&b'/') {
        true => Some(PathBuf::from(program)),
        false => std::env::split_paths(&search_path).map(|dir| dir.join(program)).find(|path| path.is_file()),
    };
    let Some(path) = found.filter(|path| path.is_absolute() && path.is_file()) else { return Vec::new() };
    let real = path.canonicalize().unwrap_or_default();
    let is_package = |dir: &&Path| dir.ends_with("node_modules") || dir.join("pyvenv.cfg").exists();
    real.ancestors().filter(is_package).last().map(Path::to_owned).into_iter().chain([path]).collect()
}

fn add_git_identity(project: &Path, home: &Path, sandbox: &mut Sandbox) {
    // Only absolute directories are searched, so that the project cannot supply the program.
    let Some(git) = installation("git".as_ref()).pop().filter(|git| !git.starts_with(project)) else { return };
    let mut command = Command::new(git);
    command.args(["config", "--global", "--includes", "--null", "--get-regexp", GIT_KEYS]);
    let Ok(output) = command.current_dir(project).stdin(Stdio::null()).output() else { return };
    let mut text = String::new();
    for setting in String::from_utf8_lossy(&output.stdout).split('\0') {
        let Some((key, value)) = setting.split_once('\n') else { continue };
        let Some((section, name)) = key.split_once('.') else { continue };
        sandbox
            .read_if_present
            .extend(absolute(value.as_ref()).ok().filter(|path| name == "excludesfile" && path.is_file()));
        let quoted = value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
        text += &format!("[{section}]\n\t{name} = \"{quoted}\"\n");
    }
    sandbox.copies.insert(0, FileCopy { path: home.join(".gitconfig"), content: text.into_bytes() });
}

/// pnpm records the path of its store in `node_modules`, and refuses to work with another. So the run's store must have
/// the path of the owner's: in the home directory, or else as high as it can be on the project's file system.
fn add_pnpm_store(
    project: &Path,
    home: &Path,
    caches: &Caches,
    sandbox: &mut Sandbox,
    scope: &mut Scope,
) -> CodedResult<()> {
    if installation("pnpm".as_ref()).is_empty() {
        return Ok(());
    }
    let device = |path: &Path| path.metadata().ok().map(|metadata| metadata.dev());
    let variable = |name: &str| std::env::var_os(name).map(PathBuf::from).filter(|dir| dir.is_absolute());
    let data = variable("XDG_DATA_HOME").unwrap_or_else(|| home.join(".local/share"));
    let mut store = variable("PNPM_HOME").unwrap_or_else(|| data.join("pnpm")).join("store");
    if device(project) != device(home) {
        let is_usable = |dir: &&Path| {
            device(dir) == device(project) && rustix::fs::access(*dir, rustix::fs::Access::WRITE_OK).is_ok()
        };
        store = project.ancestors().filter(is_usable).last().unwrap_or(project).join(".pnpm-store");
        if !project.join("package.json").exists() || store.starts_with(project) || fs::create_dir_all(&store).is_err() {
            return Ok(());
        }
        let is_in_view = sandbox.fuse.as_ref().is_some_and(|fuse| store.starts_with(&fuse.target));
        scope.read.extend(is_in_view.then(|| RawPath(store.clone())));
    }
    let quoted = serde_json::json!(store.to_string_lossy());
    for (name, content) in [("rc", format!("store-dir={quoted}\n")), ("config.yaml", format!("storeDir: {quoted}\n"))] {
        sandbox.copies.push(FileCopy { path: home.join(".config/pnpm").join(name), content: content.into_bytes() });
    }
    sandbox.binds.push(caches.bind(store)?);
    Ok(())
}
