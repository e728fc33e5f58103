//! Recognises credentials and proxies in keys, values and URLs, whatever the syntax around them.

const KEY_PARTS: [&str; 12] = [
    "token",
    "password",
    "passwd",
    "passphrase",
    "secret",
    "apikey",
    "accesskey",
    "privatekey",
    "authident",
    "authorization",
    "extraheader",
    "httpheaders",
];
const KEY_ENDINGS: [&str; 8] = ["auth", "pass", "pwd", "key", "credential", "credentials", "cookie", "cookiefile"];
/// These are too short to be looked for inside a word.
const LAST_WORDS: [&str; 5] = ["pat", "otp", "jwt", "sig", "signature"];
/// Bundler's other keys with two underscores name a host, and hold its login.
const BUNDLER_GROUPS: [&str; 5] = ["BUILD", "GEM", "LOCAL", "MIRROR", "PATH"];
const TOKEN_PREFIXES: [&str; 14] = [
    "ghp_",
    "gho_",
    "ghs_",
    "ghu_",
    "github_pat_",
    "glpat-",
    "npm_",
    "pypi-Ag",
    "xoxb-",
    "AKIA",
    "sk-ant-",
    "sk-proj-",
    "sk_live_",
    "xoxp-",
];
const QUANTITY_WORDS: [&str; 9] = ["max", "min", "ttl", "length", "limit", "timeout", "expiry", "seconds", "rounds"];
/// The last words of the keys that describe a form's field.
const LABEL_WORDS: [&str; 8] = ["label", "placeholder", "prompt", "title", "message", "description", "error", "help"];
/// The labels of a form's fields for credentials, in common languages.
const FIELD_LABELS: &str = "Password Passphrase Token Passwort Kennwort Contraseña Senha Wachtwoord Lösenord Passord \
    Adgangskode Salasana Hasło Heslo Jelszó Şifre Parola Пароль 密码 密碼 パスワード 비밀번호";
const MAX_WORD_LETTERS: usize = 24;
const MIN_TOKEN_LENGTH: usize = 20;
const QUOTES: [char; 2] = ['"', '\''];

/// The last part of a key such as `//host/:_authToken` or `registry.token`, in lower case.
fn last_part(key: &str) -> String {
    let key = key.trim_matches(|c: char| !c.is_alphanumeric());
    key.rsplit([':', '.', '/']).next().unwrap_or(key).to_ascii_lowercase()
}

pub(super) fn is_credential_key(key: &str) -> bool {
    if let Some((group, _)) = key.strip_prefix("BUNDLE_").and_then(|rest| rest.split_once("__")) {
        return !BUNDLER_GROUPS.contains(&group);
    }
    // Except in a key that starts with a host or scope, any part counts, as in `pypi-token.own`.
    let name = if key.contains(['/', '@']) { last_part(key) } else { key.to_ascii_lowercase() };
    let letters = name.replace(|c: char| !c.is_alphanumeric(), "");
    KEY_PARTS.iter().any(|part| letters.contains(part))
        || KEY_ENDINGS.iter().any(|end| letters.ends_with(end))
        || last_part(key).rsplit(['_', '-']).next().is_some_and(|word| LAST_WORDS.contains(&word))
}

/// Whether a setting is a credential. `MAX_TOKENS=4096` is none, and `PASSWORD=4096` is one.
pub(super) fn is_credential(key: &str, value: &str) -> bool {
    let is_quantity = || {
        value.trim().trim_matches(QUOTES).parse::<u32>().is_ok()
            && last_part(key).split(['_', '-', ' ']).any(|word| QUANTITY_WORDS.contains(&word))
    };
    let is_label = || LABEL_WORDS.iter().any(|word| last_part(key).ends_with(word)) && is_text(value);
    is_credential_key(key) && !is_harmless(value) && !is_quantity() && !is_label()
}

/// Whether a value consists of words. So does a weak password, so the caller needs further evidence.
pub fn is_text(value: &str) -> bool {
    let is_word = |word: &str| {
        let has_inner_capital = word.chars().skip(1).any(char::is_uppercase) && word.contains(char::is_lowercase);
        let is_plain = word.len() <= MAX_WORD_LETTERS && !has_inner_capital && !word.contains(char::is_numeric);
        is_plain || word.parse::<u8>().is_ok()
    };
    value.split(|c: char| !c.is_ascii_alphanumeric()).all(is_word)
}

/// Whether a string of a JSON or TOML document is or contains a credential. A sentence or a field's label is none.
pub fn is_secret_setting(key: &str, value: &str) -> bool {
    if has_token(value) || without_logins(value) != value {
        return true;
    }
    if let Some((_, login)) = ["Bearer ", "Basic "].iter().find_map(|scheme| value.split_once(scheme)) {
        return !is_harmless(login) && !login.contains(' ') && !is_text(login);
    }
    let word = value.trim_end_matches([':', '：', '*']);
    if word.is_empty() || value.contains(char::is_whitespace) || FIELD_LABELS.split(' ').any(|label| label == word) {
        return false;
    }
    is_credential(key, value) || holds_credential(value)
}

fn is_outside_word(c: char) -> bool {
    !c.is_ascii_alphanumeric() && !"_-".contains(c)
}

/// Whether a text has a token of a well-known form.
pub fn has_token(text: &str) -> bool {
    text.split(is_outside_word).any(|word| {
        word.len() >= MIN_TOKEN_LENGTH
            && word.contains(|c: char| c.is_ascii_uppercase())
            && TOKEN_PREFIXES.iter().any(|prefix| word.starts_with(prefix))
    })
}

/// `GOPROXY` is none: it names a registry.
pub(super) fn is_proxy_key(key: &str) -> bool {
    let name = last_part(key).replace(['_', '-'], "");
    let rest = ["https", "http", "socks", "all", "non", "no"].iter().find_map(|start| name.strip_prefix(start));
    ["proxy", "proxies", "proxyhost", "proxyhosts", "proxyport", "proxyservers"].contains(&rest.unwrap_or(&name))
}

/// Whether a value is a switch, or only refers to a variable.
fn is_harmless(value: &str) -> bool {
    let value = value.trim().trim_matches(QUOTES);
    let is_name = |name: &str| name.chars().all(|c| c.is_ascii_alphanumeric() || "_.".contains(c));
    if let Some(name) = value.strip_prefix("${").and_then(|rest| rest.strip_suffix('}')) {
        return is_name(name.trim_end_matches([':', '-', '?']));
    }
    if let Some(name) = value.strip_prefix('$') {
        return name.chars().all(|c| c.is_ascii_uppercase() || c == '_');
    }
    ["true", "false"].contains(&value)
}

/// Whether free text, such as a comment or a command, assigns a credential or has a token of a well-known form.
pub(super) fn holds_credential(text: &str) -> bool {
    if has_token(text) {
        return true;
    }
    for separator in ["=", ": ", "\":", " \""] {
        for (at, _) in text.match_indices(separator) {
            let before = text[..at].trim_end().trim_end_matches(QUOTES);
            let key = before.rsplit(is_outside_word).next().unwrap_or_default();
            let value = text[at + separator.len()..].split_whitespace().next();
            if value.is_some_and(|value| is_credential(key, value.trim_end_matches(','))) {
                return true;
            }
        }
    }
    ["PRIVATE KEY", "Bearer ", "--password ", "--token "].iter().any(|sign| text.contains(sign))
}

/// Removes the login from each URL in a text.
pub(super) fn without_logins(text: &str) -> String {
    let mut kept = String::new();
    let mut rest = text;
    while let Some((before, after)) = rest.split_once("://") {
        let end = after.find(|c: char| c.is_whitespace() || "\"<>".contains(c)).unwrap_or(after.len());
        // Go separates URLs with commas, which a password may have too.
        let next = after[..end].find("://").map(|at| after[..at].trim_end_matches(char::is_alphabetic).len());
        let (url, tail) = after.split_at(next.unwrap_or(end));
        kept += before;
        kept += "://";
        let (login, place) = split_login(url);
        if let Some(login) = login {
            let (user, password) = login.split_once(':').unwrap_or((login, login));
            if is_harmless(password) {
                kept += &format!("{login}@");
            } else if before.ends_with("ssh") {
                kept += &format!("{user}@");
            }
        }
        kept += &without_tokens(place);
        rest = tail;
    }
    kept + rest
}

/// Splits a URL that has no scheme.
fn split_login(url: &str) -> (Option<&str>, &str) {
    let authority = url.split('/').next().unwrap_or(url);
    // What follows a colon and is no port is the start of a password with a slash in it.
    let is_cut_short =
        !authority.starts_with('[') && authority.split_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_err());
    match authority.rfind('@').or(if is_cut_short { url.find('@') } else { None }) {
        Some(at) => (Some(&url[..at]), &url[at + 1..]),
        None => (None, url),
    }
}

/// Removes a query with a credential, and conda's `HOST/t/TOKEN/`.
fn without_tokens(place: &str) -> String {
    let mut place = place.to_owned();
    if let Some((start, query)) = place.split_once('?')
        && holds_credential(query)
    {
        place = format!("{start}{}", query.find('\'').map_or("", |quote| &query[quote..]));
    }
    if let [host, "t", _, channel] = place.splitn(4, '/').collect::<Vec<_>>().as_slice() {
        return format!("{host}/{channel}");
    }
    place
}
