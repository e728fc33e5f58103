//! Store URLs, service endpoints and regions.

use std::net::IpAddr;
use std::path::Path;

use nexus_drivers::object_store::StoreUrl;

use super::address::HostPort;
use super::clean;
use super::path::expand_home;
use crate::config::environment::Environment;

/// Parses the URL of a store. Repeated slashes count as one.
pub fn store_url(text: &str) -> Result<StoreUrl, String> {
    let text = url_text(text)?;
    let Some((scheme, rest)) = text.split_once("://") else { return text.parse() };
    let mut rest = rest.to_owned();
    while rest.contains("//") {
        rest = rest.replace("//", "/");
    }
    format!("{scheme}://{rest}").parse()
}

/// Gives a URL the scheme that [`StoreUrl`] expects, and leaves its bucket and prefix as they are. A path
/// that starts with `/` or `~` becomes a `file://` URL.
pub fn url_text(text: &str) -> Result<String, String> {
    let cleaned = clean(text);
    let cleaned = cleaned.strip_prefix('<').and_then(|inner| inner.strip_suffix('>')).unwrap_or(cleaned);
    let (scheme, rest) = match cleaned.split_once(':') {
        _ if cleaned.starts_with(['/', '~']) => ("file".to_owned(), cleaned),
        Some((scheme, rest)) => (scheme.to_ascii_lowercase(), rest),
        None => return Ok(cleaned.to_owned()),
    };
    let scheme = match scheme.as_str() {
        "file" => return directory_url(text, rest),
        "s3" | "s3a" | "s3n" => "s3",
        "gs" | "gcs" => "gs",
        "az" | "azure" => "az",
        "memory" => "memory",
        "http" | "https" => {
            return Err("an http or https address does not say which part is the bucket: write the store like \
                        s3://bucket/prefix, and give the address of the service with --endpoint"
                .to_owned());
        }
        _ => return Ok(cleaned.to_owned()),
    };
    // A third slash stays and is refused: s3://$BUCKET/x with an empty variable must not mean bucket x.
    let rest = rest.strip_prefix("//").or_else(|| rest.strip_prefix('/')).unwrap_or(rest);
    Ok(format!("{scheme}://{rest}"))
}

/// The URL of the directory that `rest`, the part of `text` after `file:`, names.
fn directory_url(text: &str, rest: &str) -> Result<String, String> {
    let path = match rest.strip_prefix("//") {
        Some(after) if text.contains(':') => {
            after.strip_prefix("localhost").filter(|p| p.starts_with('/')).unwrap_or(after)
        }
        _ => rest,
    };
    // Stores in directories whose names end in a blank keep working.
    let literal =
        text.strip_prefix("file://").filter(|literal| literal.starts_with('/') && Path::new(literal).is_dir());
    let path = expand_home(Path::new(literal.unwrap_or(path)), &Environment::of_process())?;
    let path = path.to_str().ok_or_else(|| format!("invalid store {text:?}: the home directory is not UTF-8"))?;
    Ok(format!("file://{path}"))
}

/// Parses the address of a store's service into `SCHEME://HOST[:PORT][/PATH]`.
///
/// Without a scheme it is https, or http on this machine. For another host with a port of its own either
/// could be meant, and a guess could send requests unencrypted, so that is refused.
pub fn endpoint(text: &str) -> Result<String, String> {
    if text.contains('@') {
        // The text is not repeated: it may hold a password.
        return Err(
            "an endpoint must have no user and no password; credentials come from the environment or files".to_owned()
        );
    }
    let invalid = |why: &str| format!("invalid endpoint {text:?}: {why}");
    let cleaned = clean(text);
    let cleaned = cleaned.strip_prefix('<').and_then(|inner| inner.strip_suffix('>')).unwrap_or(cleaned);
    let (scheme, rest) = match cleaned.split_once(":/") {
        Some((scheme, rest)) => (Some(scheme.to_ascii_lowercase()), rest),
        None => (None, cleaned),
    };
    let mut parts = rest.split('/').filter(|part| !part.is_empty());
    let address = HostPort::parse(parts.next().unwrap_or_default()).ok().filter(|address| !address.host.is_empty());
    let address = address.filter(|_| !rest.contains(|c: char| c.is_whitespace() || c.is_control() || "?#".contains(c)));
    let address = address.ok_or_else(|| invalid("expected an address such as https://host or http://host:9000"))?;
    let is_loopback = address.host.eq_ignore_ascii_case("localhost")
        || address.host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
    let scheme = match (scheme.as_deref(), address.port) {
        (Some(scheme @ ("http" | "https")), _) => scheme,
        (Some(_), _) => return Err(invalid("the scheme must be http or https")),
        (None, None | Some(443)) => "https",
        (None, Some(_)) if is_loopback => "http",
        (None, Some(_)) => return Err(invalid(&format!("it has no scheme; write https://{rest} or http://{rest}"))),
    };
    Ok(parts.fold(format!("{scheme}://{address}"), |url, part| format!("{url}/{part}")))
}

/// Parses the name of a region. Its case is kept, because some services compare it exactly.
pub fn region(text: &str) -> Result<String, String> {
    let name = clean(text);
    if name.is_empty() || !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-') {
        return Err(format!("invalid region {text:?}: expected a name such as eu-west-1"));
    }
    Ok(name.to_owned())
}
