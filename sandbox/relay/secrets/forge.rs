//! Classifies a request by what it could change in a repository.
//!
//! Pushes are recognised at every host. A forge can also move refs through its API, so there only the requests that are
//! listed here pass. The paths are those of GitHub, GitLab, Gitea, Forgejo and Bitbucket.

use hyper::Method;
use hyper::header::{CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, TRANSFER_ENCODING};
use hyper::http::request::Parts;

use super::credentials::{decoded, parameter_names};
use super::denial::Denial;
use super::lfs;
use super::pull_requests::PullRequestName;
use super::settings::{PushRule, Settings};

const RECEIVE_PACK: &str = "git-receive-pack";

/// What remains to be checked of a request whose head is acceptable.
pub(super) enum BodyCheck<'a> {
    None,
    Push(&'a PushRule),
    GraphQl,
    /// At a forge.
    LfsBatch,
    NewPullRequest,
    /// It sets the labels, assignees or reviewers of this one.
    PullRequestEdit(PullRequestName),
}

pub(super) fn classify<'a>(request: &Parts, host: &str, settings: &'a Settings) -> Result<BodyCheck<'a>, Denial> {
    let path = decoded(request.uri.path());
    let is_read = matches!(request.method, Method::GET | Method::HEAD | Method::OPTIONS);
    let is_forge = settings.forges.iter().any(|forge| forge == host);
    if is_forge || path.contains(RECEIVE_PACK) {
        check_method_is_real(request, is_read)?;
    }
    if !is_read && path.contains(RECEIVE_PACK) {
        let rule = push_rule(request.uri.path().strip_suffix("/git-receive-pack"), host, settings)?;
        check_readable_post(request, "application/x-git-receive-pack-request")?;
        return Ok(BodyCheck::Push(rule));
    }
    // This only lists refs, but git shows the reason of a refusal here.
    if path.ends_with("/info/refs") && decoded(request.uri.query().unwrap_or_default()).contains(RECEIVE_PACK) {
        push_rule(request.uri.path().strip_suffix("/info/refs"), host, settings)?;
    }
    if !is_forge {
        return Ok(BodyCheck::None);
    }
    if !is_read {
        return classify_write(request, host);
    }
    if path.contains("graphql") && parameter_names(request).any(|name| name == "query") {
        return Err(Denial::Unclassified("it has GraphQL in its URL"));
    }
    Ok(BodyCheck::None)
}

/// Web frameworks let a header, a parameter or a form replace the method.
fn check_method_is_real(request: &Parts, is_read: bool) -> Result<(), Denial> {
    let headers = &request.headers;
    if headers.keys().any(|name| name.as_str().starts_with('x') && name.as_str().contains("method"))
        || parameter_names(request).any(|name| name == "_method")
    {
        return Err(Denial::Unclassified("it overrides its method"));
    }
    if is_read && (headers.contains_key(TRANSFER_ENCODING) || headers.get(CONTENT_LENGTH).is_some_and(|it| it != "0")) {
        return Err(Denial::Unclassified("it is a read with a body"));
    }
    Ok(())
}

/// `path` is that of a repository in a URL.
pub(super) fn push_rule<'a>(path: Option<&str>, host: &str, settings: &'a Settings) -> Result<&'a PushRule, Denial> {
    let rule = settings.push.as_ref().ok_or(Denial::NoPush)?;
    let path = path.and_then(|path| path.strip_prefix('/')).unwrap_or_default();
    if rule.host != host || rule.repository != path.strip_suffix(".git").unwrap_or(path) {
        return Err(Denial::OtherRepository(format!("{}/{}", rule.host, rule.repository)));
    }
    Ok(rule)
}

fn classify_write(request: &Parts, host: &str) -> Result<BodyCheck<'static>, Denial> {
    let segments: Vec<_> = request.uri.path().split('/').skip(1).collect();
    // GitLab names a project by its path, with escaped slashes.
    if let ["api", "v4", "projects", project, "merge_requests"] = segments.as_slice()
        && decoded(project).split('/').all(is_plain)
    {
        return check_readable_post(request, "application/json").map(|()| BodyCheck::None);
    }
    if let Some(name) = edited_pull_request(&segments) {
        return Ok(BodyCheck::PullRequestEdit(name));
    }
    if request.method != Method::POST || !segments.iter().copied().all(is_plain) {
        return Err(Denial::ForgeWrite);
    }
    // The path of a file in an API can end like one of git's.
    let is_api = host.starts_with("api.")
        || host.starts_with("uploads.")
        || segments.first().is_some_and(|first| first.eq_ignore_ascii_case("api"))
        || segments.contains(&"-");
    match segments.as_slice() {
        ["repos", _, _, "pulls"]
        | ["api", "v1" | "v3", "repos", _, _, "pulls"]
        | ["2.0", "repositories", _, _, "pullrequests"] => Ok(BodyCheck::NewPullRequest),
        ["graphql"] | ["api", "graphql"] => {
            check_readable_post(request, "application/json").map(|()| BodyCheck::GraphQl)
        }
        [.., "git-upload-pack"] if !is_api => {
            check_post(request, "application/x-git-upload-pack-request").map(|()| BodyCheck::None)
        }
        [.., "info", "lfs", "objects", "batch"] if !is_api => {
            check_readable_post(request, lfs::MEDIA_TYPE).map(|()| BodyCheck::LfsBatch)
        }
        // This only lists locks. Git LFS asks before every push.
        [.., "info", "lfs", "locks", "verify"] if !is_api => {
            check_post(request, lfs::MEDIA_TYPE).map(|()| BodyCheck::None)
        }
        _ => Err(Denial::ForgeWrite),
    }
}

fn edited_pull_request(segments: &[&str]) -> Option<PullRequestName> {
    if !segments.iter().copied().all(is_plain) {
        return None;
    }
    let (["repos", owner, repository, rest @ ..] | ["api", "v1" | "v3", "repos", owner, repository, rest @ ..]) =
        segments
    else {
        return None;
    };
    match rest {
        ["issues", number, "labels" | "assignees"]
        | ["issues", number, "labels", _]
        | ["pulls", number, "requested_reviewers"] => Some(PullRequestName::numbered(owner, repository, number)),
        _ => None,
    }
}

/// Whether all servers read a segment of a path alike.
fn is_plain(segment: &str) -> bool {
    !matches!(segment, "" | "." | "..")
        && segment.replace("%20", "_").bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._~+@".contains(&byte))
}

fn check_post(request: &Parts, media_type: &str) -> Result<(), Denial> {
    if request.method != Method::POST {
        return Err(Denial::ForgeWrite);
    }
    if request.uri.query().is_some() {
        return Err(Denial::Unclassified("it has a query besides its body"));
    }
    let types = request.headers.get_all(CONTENT_TYPE).iter().map(|value| String::from_utf8_lossy(value.as_bytes()));
    let given = types.collect::<Vec<_>>().join(",").to_ascii_lowercase().replace(' ', "");
    if given.strip_suffix(";charset=utf-8").unwrap_or(&given) != media_type {
        return Err(Denial::Unclassified("its Content-Type is not the usual one"));
    }
    Ok(())
}

fn check_readable_post(request: &Parts, media_type: &str) -> Result<(), Denial> {
    if request.headers.contains_key(CONTENT_ENCODING) {
        return Err(Denial::Unclassified("its body is compressed"));
    }
    check_post(request, media_type)
}
