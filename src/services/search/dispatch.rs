//! Answers the requests about search.

use std::path::{Path, PathBuf};

use super::Services;
use crate::api::search::{HitInfo, IndexInfo, SearchRequest, SearchResponse};
use crate::api::{Action, RawPath};
use crate::error::{Error, Result, invalid, refused};
use crate::host::MountMap;
use crate::principal::Caller;
use crate::search::{Hit, Index, Question, Reader};
use crate::tasks::Identity;

pub(super) fn answer(
    services: &Services,
    caller: &Caller,
    request: &SearchRequest,
    mounts: &MountMap,
) -> Result<SearchResponse> {
    let identity = || Identity::of(&mut services.db.read()?, &caller.identity()?);
    let visible = |dir: Option<&RawPath>| -> Result<PathBuf> {
        let Some(dir) = dir else { return Ok("/".into()) };
        let dir = mounts.to_volume(&dir.0)?;
        services.viewpoint(caller)?.resolve(&dir, mounts).map(|_| dir)
    };
    let describe = |indexes: Vec<(PathBuf, Index)>| {
        let infos = indexes.iter().map(|(dir, index)| services.search.describe(index, mounts.show(dir)));
        infos.collect::<Result<Vec<IndexInfo>>>().map(SearchResponse::Indexes)
    };
    match request {
        SearchRequest::Find { query, is_semantic, dir, limit } => {
            let (below, limit) = (visible(dir.as_ref())?, usize::try_from(*limit).unwrap_or(usize::MAX));
            let hits = find(services, caller, &Question { query, is_semantic: *is_semantic, below: &below, limit })?;
            let show = |hit: Hit| HitInfo { path: mounts.show(&hit.path), line: hit.line, excerpt: hit.excerpt };
            Ok(SearchResponse::Hits(hits.into_iter().map(show).collect()))
        }
        SearchRequest::Add { dir } => {
            let dir = visible(Some(dir))?;
            let found = services.tree.resolve(&dir)?;
            if !found.inode.is_dir() {
                return Err(invalid!("{} is not a directory", mounts.text(&dir)));
            }
            services.require_subtree(caller, found.node, Action::Read)?;
            describe(vec![(dir.clone(), services.search.add(&dir, &identity()?)?)])
        }
        SearchRequest::List => describe(readable_indexes(services, caller, Path::new("/"))?),
        SearchRequest::Scan { dir } => {
            let mut indexes = readable_indexes(services, caller, &visible(dir.as_ref())?)?;
            if indexes.is_empty() {
                return Err(
                    refused!(NotFound, "there is no index to wait for").hint("`nexus-fuse index add DIR` makes one")
                );
            }
            for (_, index) in &mut indexes {
                *index = services.search.request_scan(index.id)?;
            }
            describe(indexes)
        }
        SearchRequest::Remove { dir } => {
            let (dir, identity) = (mounts.to_volume(&dir.0)?, identity()?);
            let mut indexes = services.search.indexes(&dir)?.into_iter();
            let found = indexes.find(|(at, index)| *at == dir && (caller.is_admin() || index.added_by == identity));
            let (_, index) = found.ok_or_else(|| {
                refused!(NotFound, "{} has no index that you can remove", mounts.text(&dir))
                    .hint("see `nexus-fuse index ls`")
            })?;
            services.search.remove(index.id).map(|()| SearchResponse::Done)
        }
        SearchRequest::GetEndpoint => services.search.endpoint().map(SearchResponse::Endpoint),
        SearchRequest::SetEndpoint { endpoint } => {
            services.search.set_endpoint(endpoint.as_ref())?;
            services.search.endpoint().map(SearchResponse::Endpoint)
        }
    }
}

/// Excerpts are read through the caller's view, so that guards and the audit log see each file that is shown.
fn find(services: &Services, caller: &Caller, question: &Question<'_>) -> Result<Vec<Hit>> {
    if caller.is_admin() {
        return services.search.answer(question, &|_| true, &Reader::Direct);
    }
    let (viewpoint, view) = (services.viewpoint(caller)?, services.open_own_view(caller)?);
    let is_visible = |path: &Path| {
        let key = services.tree.resolve(path).and_then(|found| services.tree.key(found.node));
        key.and_then(|key| viewpoint.could_read(&key, path)) == Ok(true)
    };
    let hits = Reader::through(&view, &services.tree)
        .and_then(|reader| services.search.answer(question, &is_visible, &reader));
    view.closer()();
    hits
}

/// An index's figures tell of all its files, so only those who may read them all learn of it.
fn readable_indexes(services: &Services, caller: &Caller, overlapping: &Path) -> Result<Vec<(PathBuf, Index)>> {
    let mut readable = Vec::new();
    for (dir, index) in services.search.indexes(overlapping)? {
        match services.tree.resolve(&dir).and_then(|found| services.require_subtree(caller, found.node, Action::Read)) {
            Err(error @ Error::Store(_)) => return Err(error),
            Err(_) if !caller.is_admin() => {}
            _ => readable.push((dir, index)),
        }
    }
    Ok(readable)
}
