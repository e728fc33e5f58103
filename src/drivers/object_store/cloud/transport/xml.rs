//! A minimal XML tree for checking replies. It borrows from the text and leaves it escaped, because listings can hold
//! character references that XML forbids.

use quick_xml::Reader;
use quick_xml::events::Event;

/// No reply of a storage service nests this deeply.
const MAX_DEPTH: usize = 32;

/// An element and its descendants.
pub(crate) struct Element<'a> {
    /// The name, without a namespace prefix.
    pub name: String,
    /// The element as written, with its tags.
    pub outer: &'a str,
    /// The content as written, between the tags.
    pub inner: &'a str,
    /// The child elements.
    pub children: Vec<Element<'a>>,
}

impl<'a> Element<'a> {
    /// The root element of a document; `None` if the text is not XML or ends before the root does.
    pub(crate) fn parse(text: &'a str) -> Option<Element<'a>> {
        let text = text.trim_start_matches('\u{feff}');
        let mut reader = Reader::from_str(text);
        reader.config_mut().allow_dangling_amp = true;
        // Each open element: where its start tag begins and ends, and its children so far.
        let mut open: Vec<(usize, usize, Vec<Element<'a>>)> = Vec::new();
        loop {
            let before = usize::try_from(reader.buffer_position()).ok()?;
            let event = reader.read_event().ok()?;
            let after = usize::try_from(reader.buffer_position()).ok()?;
            let (name, (start, content, children)) = match &event {
                Event::Start(_) if open.len() < MAX_DEPTH => {
                    open.push((before, after, Vec::new()));
                    continue;
                }
                Event::Empty(tag) => (tag.local_name(), (before, before, Vec::new())),
                Event::End(tag) => (tag.local_name(), open.pop()?),
                Event::Start(_) | Event::Eof => return None,
                _ => continue,
            };
            let name = name.as_ref().to_owned();
            let element = Element { name, outer: text.get(start..after)?, inner: text.get(content..before)?, children };
            match open.last_mut() {
                Some((_, _, siblings)) => siblings.push(element),
                None => return Some(element),
            }
        }
    }

    /// The first child with this name.
    pub(crate) fn child(&self, name: &str) -> Option<&Element<'a>> {
        self.children.iter().find(|child| child.name == name)
    }

    /// The unescaped text of the first child with this name; empty if there is none.
    pub(crate) fn text_of(&self, name: &str) -> String {
        let raw = self.child(name).map_or("", |child| child.inner);
        quick_xml::escape::unescape(raw).map_or_else(|_| raw.to_owned(), Into::into)
    }
}
