//! Answers the requests about search.

use std::path::{Path, PathBuf};

use super::Services;
use crate::api::search::{HitInfo, IndexInfo, SearchRequest, SearchResponse};
use crate::api::{Action, RawPath};
use crate::error::{Error, Result, invalid};
use crate::host::MountMap;
use crate::principal::Caller;
use crate::search::{Hit, Index, Question, Reader};
use crate::tasks::Identity;

impl Services {
    pub(super) fn answer_search(
        &self,
        caller: &Caller,
        request: &SearchRequest,
        mounts: &MountMap,
    ) -> Result<SearchResponse> {
        let identity = || Identity::of(&mut self.db.read()?, &caller.identity()?);
        let visible = |dir: Option<&RawPath>| -> Result<PathBuf> {
            let Some(dir) = dir else { return Ok("/".into()) };
            let dir = mounts.to_volume(&dir.0)?;
            self.viewpoint(caller)?.resolve(&dir, mounts).map(|_| dir)
        };
        let describe = |indexes: Vec<(PathBuf, Index)>| {
            let infos = indexes.iter().map(|(dir, index)| self.search.describe(index, mounts.show(dir)));
            infos.collect::<Result<Vec<IndexInfo>>>().map(SearchResponse::Indexes)
        };
        match request {
            SearchRequest::Find { query, is_semantic, dir, limit } => {
                let (below, limit) = (visible(dir.as_ref())?, usize::try_from(*limit).unwrap_or(usize::MAX));
                let hits = self.find(caller, &Question { query, is_semantic: *is_semantic, below: &below, limit })?;
                let show = |hit: Hit| HitInfo { path: mounts.show(&hit.path), line: hit.line, excerpt: hit.excerpt };
                Ok(SearchResponse::Hits(hits.into_iter().map(show).collect()))
            }
            SearchRequest::Add { dir } => {
                let dir = visible(Some(dir))?;
                let found = self.tree.resolve(&dir)?;
                if !found.inode.is_dir() {
                    return Err(invalid!("{} is not a directory", mounts.text(&dir)));
                }
                self.require_subtree(caller, found.node, Action::Read)?;
                describe(vec![(dir.clone(), self.search.add(&dir, &identity()?)?)])
            }
            SearchRequest::List => describe(self.readable_indexes(caller, Path::new("/"))?),
            SearchRequest::Scan { dir } => {
                let mut indexes = self.readable_indexes(caller, &visible(dir.as_ref())?)?;
                if indexes.is_empty() {
                    return Err(invalid!("there is no index to wait for: `nexus-fuse index add DIR` makes one"));
                }
                for (_, index) in &mut indexes {
                    *index = self.search.request_scan(index.id)?;
                }
                describe(indexes)
            }
            SearchRequest::Remove { dir } => {
                let (dir, identity) = (mounts.to_volume(&dir.0)?, identity()?);
                let mut indexes = self.search.indexes(&dir)?.into_iter();
                let found = indexes.find(|(at, index)| *at == dir && (caller.is_admin() || index.added_by == identity));
                let (_, index) = found.ok_or_else(|| {
                    invalid!("{} has no index that you can remove: see `nexus-fuse index ls`", mounts.text(&dir))
                })?;
                self.search.remove(index.id).map(|()| SearchResponse::Done)
            }
            SearchRequest::GetEndpoint => self.search.endpoint().map(SearchResponse::Endpoint),
            SearchRequest::SetEndpoint { endpoint } => {
                self.search.set_endpoint(endpoint.as_ref())?;
                self.search.endpoint().map(SearchResponse::Endpoint)
            }
        }
    }

    /// Excerpts are read through the caller's view, so that guards and the audit log see each file that is shown.
    fn find(&self, caller: &Caller, question: &Question<'_>) -> Result<Vec<Hit>> {
        if caller.is_admin() {
            return self.search.answer(question, &|_| true, &Reader::Direct);
        }
        let (viewpoint, view) = (self.viewpoint(caller)?, self.open_own_view(caller)?);
        let is_visible = |path: &Path| {
            let key = self.tree.resolve(path).and_then(|found| self.tree.key(found.node));
            key.and_then(|key| viewpoint.could_read(&key, path)) == Ok(true)
        };
        let hits =
            Reader::through(&view, &self.tree).and_then(|reader| self.search.answer(question, &is_visible, &reader));
        view.closer()();
        hits
    }

    /// An index's figures tell of all its files, so only those who may read them all learn of it.
    fn readable_indexes(&self, caller: &Caller, overlapping: &Path) -> Result<Vec<(PathBuf, Index)>> {
        let mut readable = Vec::new();
        for (dir, index) in self.search.indexes(overlapping)? {
            match self.tree.resolve(&dir).and_then(|found| self.require_subtree(caller, found.node, Action::Read)) {
                Err(error @ Error::Store(_)) => return Err(error),
                Err(_) if !caller.is_admin() => {}
                _ => readable.push((dir, index)),
            }
        }
        Ok(readable)
    }
}
