//! [`LastingHome`]: the plan for what outlasts a run of its home directory.

use std::path::{Path, PathBuf};

use nexus_control::{PrivateFolder, RawPath};
use nexus_errors::CodedResult;
use nexus_sandbox::Sandbox;

use super::flags::{Flags, forms, is_within};
use super::home::{AgentFiles, LoginFile};
use crate::home::answers::AnswerFile;
use crate::home::downloads::DEFAULT_LIMIT_BYTES;
use crate::home::layout::{Area, Layout, Subtrees, is_dotfile};
use crate::home::store::{Record, Store, Stores};
use crate::machine::Machine;
use crate::preset::{Settings, absolute};
use crate::rules::limit::SizeLimit;

/// The folders in the home directory that belong to no one program.
const SHARED_DIRS: [&str; 5] = [".cache", ".config", ".local", ".local/share", ".local/state"];

pub(crate) struct LastingHome {
    pub stores: Stores,
    pub store: Store,
    /// What this run adds to the store's record.
    pub record: Record,
    /// Missing if the command gets the user's own home directory.
    pub layout: Option<Layout>,
    pub logins: Vec<LoginFile>,
    pub answers: Vec<AnswerFile>,
    pub download_limit_bytes: Option<u64>,
}

pub(crate) struct LastingPlanner<'a> {
    pub settings: &'a Settings,
    pub branch: Option<&'a String>,
    pub flags: &'a Flags<'a>,
    pub machine: &'a Machine,
}

impl LastingPlanner<'_> {
    /// The sandbox must have all its paths by now.
    pub(super) fn plan(&self, files: AgentFiles, sandbox: &mut Sandbox) -> CodedResult<LastingHome> {
        let machine = self.machine;
        let stores = Stores::of_user(machine)?;
        let store = stores.of_project(&files.project);
        let given = machine.all_canonical(sandbox.read.iter().chain(&sandbox.write));
        // The caches of other projects may hold their conversations.
        let caches = machine.canonical_or_same(&stores.caches);
        if !sandbox.binds.iter().any(|bind| bind.source != bind.target && stores.caches.starts_with(&bind.target))
            && !given.iter().any(|path| path.starts_with(&caches))
        {
            sandbox.hide.push(caches);
        }
        let mut layout = None;
        if let Some(home) = sandbox.homes.first().and_then(|home| machine.canonical(home))
            && !is_within(&home, &given, machine)
        {
            let planned = layout.insert(self.layout(&home, &files)?);
            // This is for `--explain`. The start puts the run's own folder here.
            sandbox.home_source = Some(store.dir.join(planned.folder(Area::Files)));
        }
        Ok(LastingHome {
            record: self.record(&files.project, &store, sandbox)?,
            stores,
            store,
            layout,
            logins: files.logins,
            answers: files.answers,
            download_limit_bytes: self.settings.download_limit.map_or(Some(DEFAULT_LIMIT_BYTES), SizeLimit::finite),
        })
    }

    fn all_absolute<P: AsRef<Path>>(&self, paths: impl IntoIterator<Item = P>) -> CodedResult<Vec<PathBuf>> {
        paths.into_iter().map(|path| absolute(path.as_ref(), self.machine)).collect()
    }

    /// The paths of `cache` and `history`.
    fn lasting_paths(&self) -> CodedResult<Vec<PathBuf>> {
        Ok([self.all_absolute(&self.settings.cache)?, self.all_absolute(&self.settings.history)?].concat())
    }

    fn record(&self, project: &Path, store: &Store, sandbox: &Sandbox) -> CodedResult<Record> {
        let mut record = Record { project: Some(RawPath(project.to_owned())), ..Record::default() };
        let lasting = self.lasting_paths()?;
        for bind in &sandbox.binds {
            let name = PathBuf::from(PrivateFolder::key(&bind.target));
            if bind.source == store.cache_dir.join(&name) {
                let inner = lasting.iter().filter_map(|path| path.strip_prefix(&bind.target).ok());
                record.lasting.extend(inner.map(|path| name.join(path)));
                record.downloads.insert(name);
            }
        }
        Ok(record)
    }

    fn layout(&self, home: &Path, files: &AgentFiles) -> CodedResult<Layout> {
        let settings = self.settings;
        let at_home = |paths: &[PathBuf]| {
            let mut subtrees = Subtrees::default();
            for form in paths.iter().flat_map(|path| forms(path, self.machine)) {
                if let Ok(below) = form.strip_prefix(home)
                    && form != home
                {
                    subtrees.0.push(RawPath(below.to_owned()));
                }
            }
            subtrees
        };
        let logins = self.all_absolute(settings.keep.iter().chain(settings.keep_keys.keys()))?;
        let copies = self.all_absolute(settings.copy.iter().chain(settings.answers.keys()))?;
        let of_agent = [copies.clone(), self.all_absolute(&settings.agent_install)?].concat();

        let typed_home = absolute("~".as_ref(), self.machine)?;
        let mut inactive = of_agent.clone();
        for path in self.all_absolute(&settings.inactive)? {
            // Agents look for settings in all directories above the project.
            if let Some(name) = path.file_name()
                && path.parent() == Some(&typed_home)
            {
                let between = files.project.ancestors().skip(1).take_while(|dir| dir.starts_with(home) && *dir != home);
                inactive.extend(between.map(|dir| dir.join(name)));
            }
            inactive.push(path);
        }
        // No preset can list all that its program loads from the folder with its settings.
        for dir in copies.iter().chain(&logins).filter_map(|path| path.parent()) {
            if let Ok(below) = dir.strip_prefix(&typed_home)
                && is_dotfile(below)
                && !SHARED_DIRS.iter().any(|shared| below == Path::new(shared))
            {
                inactive.push(dir.to_owned());
            }
        }
        inactive.sort();
        inactive.dedup();
        let search_path = self.machine.search_path().into_iter().filter(|dir| dir.is_absolute());
        Ok(Layout {
            home: RawPath(home.to_owned()),
            preset: settings.name.clone(),
            branch: self.branch.cloned(),
            beside: at_home(files.project.parent().map(Path::to_owned).as_slice()),
            inactive: at_home(&inactive),
            history: at_home(&self.lasting_paths()?),
            settings: at_home(&of_agent),
            temporary: at_home(&self.all_absolute(&settings.temporary)?),
            logins: at_home(&logins),
            hidden: at_home(&self.flags.hide),
            linked_dotfiles: Subtrees::default(),
            search_path: search_path.flat_map(|dir| forms(&dir, self.machine)).map(RawPath).collect(),
        })
    }
}
