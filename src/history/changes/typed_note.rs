//! [`TypedNote`]: a note of a diff or merge with its kind, so that no program has to read the wording.

use serde::{Deserialize, Serialize};

/// What a note of a diff or merge is about.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum NoteKind {
    /// Files may be half written, because a client has them open for writing.
    OpenOnClient,
    /// Files may be half written, because a mount or run on the server has them open for writing.
    OpenInMount,
    /// Files may be half written, because their writer was killed or a write has failed.
    WriteInterrupted,
    /// Files may be half written, because they were open when a client's session was lost. The branch is incomplete.
    SessionLost,
    /// The branch is incomplete for another reason.
    Incomplete,
    /// The branch may lack changes, because its client does not answer.
    ClientSilent,
    /// Any other note, or a kind of a later release.
    #[serde(other)]
    Other,
}

impl NoteKind {
    /// The name in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            NoteKind::OpenOnClient => "open_on_client",
            NoteKind::OpenInMount => "open_in_mount",
            NoteKind::WriteInterrupted => "write_interrupted",
            NoteKind::SessionLost => "session_lost",
            NoteKind::Incomplete => "incomplete",
            NoteKind::ClientSilent => "client_silent",
            NoteKind::Other => "other",
        }
    }
}

/// A note of a diff or merge, with its kind.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TypedNote {
    pub kind: NoteKind,
    /// The words for the user.
    pub text: String,
}

impl TypedNote {
    pub fn new(kind: NoteKind, text: impl Into<String>) -> TypedNote {
        TypedNote { kind, text: text.into() }
    }

    /// Gives each of `notes` the kind that it has in `known`, or else [`NoteKind::Other`].
    pub fn of_all(notes: &[String], known: &[TypedNote]) -> Vec<TypedNote> {
        let kind_of =
            |text: &str| known.iter().find(|note| note.text == text).map_or(NoteKind::Other, |note| note.kind);
        notes.iter().map(|text| TypedNote::new(kind_of(text), text)).collect()
    }
}
