//! The subcommands of `nexus-fuse rebac` that write and query relationship tuples.

use std::path::Path;

use clap::{Args, Subcommand};
use nexus_client::find::Volume;
use nexus_client::lookup::absolute;
use nexus_control::calls::{self, Call};
use nexus_errors::{CodedResult, error};
use nexus_kernel::util::text::printable;
use nexus_services::api::{RawPath, Request, TupleText};

use crate::exit::CommandResult;
use crate::output::Format;
use crate::services::{ConditionArgs, MountFlag, change, check, json_object};

const CHECK: &str = "\
Examples:
  nexus-fuse rebac check user:bob can_read file:/mnt/nexus/apollo

The exit status is 1 if the user does not have the relation.";

const LIST_OBJECTS: &str = "\
Examples:
  nexus-fuse rebac list-objects user:bob member group
  nexus-fuse rebac list-objects user:bob can_write file

Of files, it lists only those that have tuples of their own, and not what is below them.";

const LIST_USERS: &str = "\
Examples:
  nexus-fuse rebac list-users file:/mnt/nexus/deals can_read
  nexus-fuse rebac list-users file:/mnt/nexus/deals can_read 'group#member'";

#[derive(Subcommand, Debug, Clone)]
pub(crate) enum TupleCommand {
    /// Add a tuple
    #[command(after_help = "Examples:\n  nexus-fuse rebac write user:bob member project:apollo")]
    Write {
        #[command(flatten)]
        tuple: TupleArgs,
        #[command(flatten)]
        condition: ConditionArgs,
    },
    /// Remove a tuple
    #[command(after_help = "Examples:\n  nexus-fuse rebac delete user:bob member project:apollo")]
    Delete(TupleArgs),
    /// Check whether a user has a relation to an object
    #[command(after_help = CHECK)]
    Check {
        #[command(flatten)]
        tuple: TupleArgs,
        #[command(flatten)]
        query: QueryArgs,
    },
    /// List the objects to which a user has a relation
    #[command(after_help = LIST_OBJECTS)]
    ListObjects {
        /// Such as user:bob
        user: String,
        /// A relation of the type
        relation: String,
        /// The type of the objects
        #[arg(value_name = "TYPE")]
        kind: String,
        #[command(flatten)]
        query: QueryArgs,
    },
    /// List the users that have a relation to an object
    #[command(after_help = LIST_USERS)]
    ListUsers {
        /// Such as project:apollo or file:/mnt/nexus/apollo
        object: String,
        /// A relation of the object's type
        relation: String,
        /// The type of the users, or a type and relation such as group#member
        #[arg(default_value = "user")]
        filter: String,
        #[command(flatten)]
        query: QueryArgs,
    },
}

#[derive(Args, Debug, Clone)]
pub(crate) struct TupleArgs {
    /// Such as user:bob or group:legal#member
    user: String,
    /// A relation of the object's type
    relation: String,
    /// Such as project:apollo or file:/mnt/nexus/apollo
    object: String,
}

#[derive(Args, Debug, Clone)]
pub(crate) struct QueryArgs {
    /// Parameters for conditions, as a JSON object
    #[arg(long, value_name = "JSON", value_parser = json_object)]
    context: Option<String>,
    #[command(flatten)]
    format: Format,
}

/// Runs the command.
pub(super) fn run(command: TupleCommand, mount: &MountFlag) -> CommandResult {
    let list = |volume: Volume, call: Call<Vec<String>>, format: Format| {
        volume.call(call).and_then(|all| format.print(&all, &all))
    };
    match command {
        TupleCommand::Write { tuple: TupleArgs { mut user, relation, mut object }, condition } => {
            let volume = resolve(mount, [&mut object, &mut user])?;
            let add = vec![TupleText { user, relation, object, condition: condition.get() }];
            change(&volume, Request::WriteTuples { add, remove: Vec::new() }, "wrote the tuple")
        }
        TupleCommand::Delete(TupleArgs { mut user, relation, mut object }) => {
            let volume = resolve(mount, [&mut object, &mut user])?;
            let remove = vec![TupleText { user, relation, object, condition: None }];
            change(&volume, Request::WriteTuples { add: Vec::new(), remove }, "deleted the tuple")
        }
        TupleCommand::Check { tuple: TupleArgs { mut user, relation, mut object }, query } => {
            let volume = resolve(mount, [&mut object, &mut user])?;
            check(&volume, calls::check_relation(user, relation, object, query.context), query.format)
        }
        TupleCommand::ListObjects { mut user, relation, kind, query } => {
            let volume = resolve(mount, [&mut user])?;
            list(volume, calls::list_objects(user, relation, kind, query.context), query.format)
        }
        TupleCommand::ListUsers { mut object, relation, filter, query } => {
            let volume = resolve(mount, [&mut object])?;
            list(volume, calls::list_related(object, relation, filter, query.context), query.format)
        }
    }
}

/// Makes the paths in `file:PATH` arguments absolute, and finds their volume.
fn resolve<const N: usize>(mount: &MountFlag, arguments: [&mut String; N]) -> CodedResult<Volume> {
    let mut paths: Vec<RawPath> = Vec::new();
    for argument in arguments {
        let Some(typed) = argument.strip_prefix("file:").filter(|id| id.starts_with(['/', '.'])) else { continue };
        let path = absolute(Path::new(typed))?;
        let text = path
            .0
            .to_str()
            .ok_or_else(|| error!(InvalidInput, "{} is not UTF-8", printable(&path.0)).hint("use `grant`"))?;
        *argument = format!("file:{text}");
        paths.push(path);
    }
    mount.volume_of(&paths)
}
