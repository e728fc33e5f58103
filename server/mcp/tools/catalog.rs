//! The list of tools, with their descriptions and the schemas of their arguments.

use nexus_errors::CodedResult;
use serde_json::{Map, Value, json};

use super::call::{Answer, Call};
use super::{edit, history, list, read, write};

pub(super) struct Tool {
    pub name: &'static str,
    pub run: fn(&Call<'_>) -> CodedResult<Answer>,
    effect: Effect,
    description: &'static str,
    required: &'static [Argument],
    optional: &'static [Argument],
}

#[derive(Clone, Copy, PartialEq)]
enum Effect {
    Reads,
    Changes { destructive: bool, idempotent: bool },
}

/// The name, type and description of an argument.
type Argument = (&'static str, Type, &'static str);

#[derive(Clone, Copy)]
enum Type {
    Text,
    Number,
    Flag,
    /// Strings, by default none.
    List,
    /// At least one string.
    Paths,
    Order,
    Edits,
}

const OVERWRITES: Effect = Effect::Changes { destructive: true, idempotent: true };
const MODIFIES: Effect = Effect::Changes { destructive: true, idempotent: false };

const PATH: Argument = ("path", Type::Text, "An absolute path, or one relative to the first allowed directory");
const LINES: &[Argument] = &[
    ("tail", Type::Number, "Return only this many lines from the end"),
    ("head", Type::Number, "Return only this many lines from the start"),
];
const EXCLUDE: Argument = ("excludePatterns", Type::List, "Glob patterns of the paths to skip, relative to `path`");
const SNAPSHOT: Argument = ("name", Type::Text, "The name of one of your snapshots");
const PART: Argument = ("path", Type::Text, "Only this file or directory, which need not exist any more");

pub(super) const TOOLS: &[Tool] = &[
    Tool {
        name: "read_file",
        run: read::text,
        effect: Effect::Reads,
        description: "The former name of read_text_file. Use that instead.",
        required: &[PATH],
        optional: LINES,
    },
    Tool {
        name: "read_text_file",
        run: read::text,
        effect: Effect::Reads,
        description: "Return the content of a file as UTF-8 text. Above 3 MiB, ask for its head or tail.",
        required: &[PATH],
        optional: LINES,
    },
    Tool {
        name: "read_media_file",
        run: read::media,
        effect: Effect::Reads,
        description: "Return an image, a sound or another binary file of up to 3 MiB in Base64, with its MIME type.",
        required: &[PATH],
        optional: &[],
    },
    Tool {
        name: "read_multiple_files",
        run: read::several,
        effect: Effect::Reads,
        description: "Return several text files, each after its path. One that fails does not stop the others.",
        required: &[("paths", Type::Paths, "The files to read")],
        optional: &[],
    },
    Tool {
        name: "write_file",
        run: write::file,
        effect: OVERWRITES,
        description: "Create a text file, or replace all of its content. Its directory must exist.",
        required: &[PATH, ("content", Type::Text, "The whole new content")],
        optional: &[],
    },
    Tool {
        name: "edit_file",
        run: edit::file,
        effect: MODIFIES,
        description: "Replace passages of a text file, and return a unified diff. Each edit replaces the first match \
                      of its oldText, or else the first lines that differ from it only in indentation. If one edit \
                      has no match, the file is not changed.",
        required: &[PATH, ("edits", Type::Edits, "The replacements, which are applied in order")],
        optional: &[("dryRun", Type::Flag, "Return the diff without changing the file")],
    },
    Tool {
        name: "create_directory",
        run: write::directory,
        effect: Effect::Changes { destructive: false, idempotent: true },
        description: "Create a directory and any missing parents. It is no error if it exists.",
        required: &[PATH],
        optional: &[],
    },
    Tool {
        name: "list_directory",
        run: list::names,
        effect: Effect::Reads,
        description: "List the entries of a directory, each marked [FILE] or [DIR].",
        required: &[PATH],
        optional: &[],
    },
    Tool {
        name: "list_directory_with_sizes",
        run: list::sizes,
        effect: Effect::Reads,
        description: "List the entries of a directory with the sizes of its files, and their total.",
        required: &[PATH],
        optional: &[("sortBy", Type::Order, "Sort by name, or with the largest first")],
    },
    Tool {
        name: "directory_tree",
        run: list::tree,
        effect: Effect::Reads,
        description: "Return everything below a directory as JSON. Each entry has a name and a type, and a directory \
                      also has children.",
        required: &[PATH],
        optional: &[EXCLUDE],
    },
    Tool {
        name: "move_file",
        run: write::rename,
        effect: MODIFIES,
        description: "Move or rename a file or directory. It fails if the destination exists.",
        required: &[("source", Type::Text, "The present path"), ("destination", Type::Text, "The new path")],
        optional: &[],
    },
    Tool {
        name: "search_files",
        run: list::search,
        effect: Effect::Reads,
        description: "Find files and directories by a glob pattern, and return their full paths. `*.rs` matches only \
                      directly in the directory, and `**/*.rs` at any depth. Content is not searched.",
        required: &[PATH, ("pattern", Type::Text, "A glob pattern, relative to `path`")],
        optional: &[EXCLUDE],
    },
    Tool {
        name: "get_file_info",
        run: read::info,
        effect: Effect::Reads,
        description: "Return the size, times, type and permissions of a file or directory.",
        required: &[PATH],
        optional: &[],
    },
    Tool {
        name: "list_allowed_directories",
        run: list::allowed,
        effect: Effect::Reads,
        description: "List the directories that the other tools can reach, with everything below them.",
        required: &[],
        optional: &[],
    },
    Tool {
        name: "snapshot",
        run: history::snapshot,
        effect: Effect::Changes { destructive: false, idempotent: false },
        description: "Save the present state of a directory, without copying it. Take one before a risky change, to \
                      use diff and restore afterwards. You must be able to read everything below the directory.",
        required: &[PATH],
        optional: &[("name", Type::Text, "A name for the snapshot. The default is the present time")],
    },
    Tool {
        name: "list_snapshots",
        run: history::list,
        effect: Effect::Reads,
        description: "List your snapshots, oldest first, with their times and directories.",
        required: &[],
        optional: &[],
    },
    Tool {
        name: "delete_snapshot",
        run: history::delete,
        effect: OVERWRITES,
        description: "Delete one of your snapshots. The present files do not change.",
        required: &[SNAPSHOT],
        optional: &[],
    },
    Tool {
        name: "diff",
        run: history::diff,
        effect: Effect::Reads,
        description: "Return what has changed since a snapshot, as a git patch. It leaves out .git and what \
                      .gitignore names.",
        required: &[SNAPSHOT],
        optional: &[PART, ("namesOnly", Type::Flag, "List only the changed paths, including binary files")],
    },
    Tool {
        name: "restore",
        run: history::restore,
        effect: OVERWRITES,
        description: "Make a directory equal to its snapshot, in one atomic step. This discards all later changes, \
                      also those of others, and removes the files that were created since.",
        required: &[SNAPSHOT],
        optional: &[PART],
    },
    Tool {
        name: "log",
        run: history::log,
        effect: Effect::Reads,
        description: "Return what you and your sub-agents have done to files, from the audit log: one JSON object \
                      per line, oldest first.",
        required: &[],
        optional: &[
            PART,
            ("operations", Type::List, "Only these operations, such as create, write, rename, open or denied"),
            ("after", Type::Number, "Only the events after the one with this seq"),
            ("limit", Type::Number, "The most events to return: 100 by default, and at most 1000"),
        ],
    },
];

/// The tools, as the protocol lists them.
pub(crate) fn describe(read_only: bool) -> Value {
    TOOLS.iter().filter(|tool| !(read_only && tool.makes_changes())).map(Tool::describe).collect()
}

impl Tool {
    pub(super) fn makes_changes(&self) -> bool {
        self.effect != Effect::Reads
    }

    fn describe(&self) -> Value {
        let annotations = match self.effect {
            Effect::Reads => json!({ "readOnlyHint": true, "openWorldHint": false }),
            Effect::Changes { destructive, idempotent } => json!({
                "readOnlyHint": false, "destructiveHint": destructive, "idempotentHint": idempotent, "openWorldHint": false
            }),
        };
        let properties: Map<_, _> = self.required.iter().chain(self.optional).map(property).collect();
        let required: Vec<_> = self.required.iter().map(|(name, ..)| name).collect();
        let content = match self.name {
            "read_media_file" => json!({ "type": "array", "items": { "type": "object" } }),
            _ => json!({ "type": "string" }),
        };
        json!({
            "name": self.name,
            "description": self.description,
            "inputSchema": { "type": "object", "properties": properties, "required": required },
            "outputSchema": { "type": "object", "properties": { "content": content }, "required": ["content"] },
            "annotations": annotations,
        })
    }
}

fn property((name, kind, description): &Argument) -> (String, Value) {
    let text = json!({ "type": "string" });
    let mut schema = match kind {
        Type::Text => text,
        Type::Number => json!({ "type": "number" }),
        Type::Flag => json!({ "type": "boolean", "default": false }),
        Type::List => json!({ "type": "array", "items": text, "default": [] }),
        Type::Paths => json!({ "type": "array", "items": text, "minItems": 1 }),
        Type::Order => json!({ "type": "string", "enum": ["name", "size"], "default": "name" }),
        Type::Edits => json!({ "type": "array", "items": {
            "type": "object", "properties": { "oldText": text, "newText": text }, "required": ["oldText", "newText"]
        } }),
    };
    if let Some(fields) = schema.as_object_mut() {
        fields.insert("description".to_owned(), (*description).into());
    }
    ((*name).to_owned(), schema)
}
