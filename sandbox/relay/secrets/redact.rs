//! Overwrites the values of secrets in responses. Lengths stay the same, so all framing stays valid.

use std::collections::BTreeSet;

use base64::Engine;
use base64::engine::general_purpose::{STANDARD_NO_PAD, URL_SAFE_NO_PAD};
use memchr::memmem::Finder;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

/// All but the unreserved characters of a URL.
const ESCAPED_IN_URLS: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

#[derive(Default)]
pub(super) struct Redactor {
    /// The longest comes first, since one value may contain another.
    forms: Vec<Finder<'static>>,
    has_spaces: bool,
}

impl Redactor {
    pub(super) fn new(values: &[String]) -> Redactor {
        let forms: BTreeSet<_> = values.iter().flat_map(|value| forms(value)).filter(|form| !form.is_empty()).collect();
        let mut forms: Vec<_> = forms.iter().map(|form| Finder::new(form).into_owned()).collect();
        forms.sort_by_key(|form| std::cmp::Reverse(form.needle().len()));
        Redactor { forms, has_spaces: values.iter().any(|value| value.contains(' ')) }
    }

    pub(super) fn redact(&self, bytes: &mut [u8]) {
        for form in &self.forms {
            for start in form.find_iter(bytes).collect::<Vec<_>>() {
                bytes.get_mut(start..start + form.needle().len()).unwrap_or_default().fill(b'*');
            }
        }
    }

    /// Redacts the unsent part of a stream, and takes from it what cannot be the start of a value.
    ///
    /// The last word stays whatever its letters are. If only a real prefix did, the command could have guesses echoed,
    /// and learn the value letter by letter from what arrives late. Streamed events end in a newline, and never wait.
    pub(super) fn take_safe(&self, pending: &mut Vec<u8>) -> Vec<u8> {
        self.redact(pending);
        let longest = self.forms.first().map_or(0, |form| form.needle().len());
        let is_of_value = |byte: &&u8| byte.is_ascii_graphic() || self.has_spaces && **byte == b' ';
        let held_bytes = pending.iter().rev().take(longest).take_while(is_of_value).count();
        let held = pending.split_off(pending.len() - held_bytes);
        std::mem::replace(pending, held)
    }
}

/// A value as servers quote it: as it is, in JSON, in a URL, and at any position of a text in Base64.
fn forms(value: &str) -> Vec<String> {
    let in_json = value.replace('\\', "\\\\").replace('"', "\\\"");
    let in_url = utf8_percent_encode(value, ESCAPED_IN_URLS).to_string();
    let mut forms = vec![value.to_owned(), in_json.replace('/', "\\/"), in_json, in_url.replace("%2F", "/"), in_url];
    for offset in 0..3_usize {
        let shifted = " ".repeat(offset) + value;
        for engine in [STANDARD_NO_PAD, URL_SAFE_NO_PAD] {
            // The letters at both ends also depend on the neighbouring bytes.
            let own = (offset * 8).div_ceil(6)..shifted.len() * 8 / 6;
            forms.extend(engine.encode(&shifted).get(own).map(str::to_owned));
        }
    }
    forms
}
