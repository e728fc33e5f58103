//! `nexus-fuse undo -p`: asks which hunks and files to take back. Nothing changes before the last answer.

use std::io::{self, IsTerminal, Write};

use nexus_client::find::{STEP_TIMEOUT, Volume};
use nexus_control::{
    Choice, PathArgument, PickedHunks, RawPath, Reply, RevertScope, RunReply, RunRequest, RunSelector, calls,
};
use nexus_errors::{CodedResult, Context, error};
use nexus_kernel::util::text::printable;

use crate::commands::diff::patch::{Color, Painter};
use crate::output::{count, warn};
use crate::snapshots::first_paths;

const HELP: &str = "\
y - undo this
n - keep this
a - undo this and the rest of the file
d - keep this and the rest of the file
q - keep this and all the rest, and undo what has been chosen";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Answer {
    Yes,
    No,
    RestOfFile,
    NextFile,
    Quit,
}

/// Narrows `scope` to what the user chooses, and returns the run's number, unless nothing was chosen.
pub(super) fn choose(volume: &Volume, runs: RunSelector, scope: &mut RevertScope) -> CodedResult<Option<u64>> {
    let request = RunRequest::ListChoices { runs, scope: scope.clone() }.into();
    let reply = volume.stream(&request, STEP_TIMEOUT, &mut |part| Err(calls::unexpected(&part)))?;
    let Reply::Runs { answer: RunReply::Choices { run, choices, info } } = reply else {
        return Err(calls::unexpected(&reply));
    };
    if info.kept_count > 0 {
        let paths = first_paths(&info.kept, info.kept_count);
        warn(&format!("later changes are in the way at {}: {paths}", count(info.kept_count, "path")));
    }
    if choices.is_empty() {
        info.notes.iter().for_each(|note| warn(note));
    }
    let mut declined: usize = choices.iter().map(|choice| choice.hunks.len().max(1)).sum();
    for choice in choices {
        let mut picked = Vec::new();
        let last = ask_about(&choice, &mut picked)?;
        let Choice { path, hunks, digest, .. } = choice;
        if !picked.is_empty() {
            declined -= picked.len();
            scope.chosen.push(path.clone());
            scope.picks.extend((!hunks.is_empty()).then_some(PickedHunks { path, digest, hunks: picked }));
        }
        if last == Answer::Quit {
            break;
        }
    }
    // Some changes, such as renames to a path that was in use, can be undone only along with the rest.
    if declined > 0 {
        let argument = |path: &RawPath| PathArgument { typed: path.clone(), absolute: Some(path.clone()) };
        scope.paths = scope.chosen.iter().map(argument).collect();
    }
    Ok((!scope.chosen.is_empty()).then_some(run))
}

/// Adds the positions of the chosen hunks, and returns the last answer. A whole file counts as one hunk.
fn ask_about(choice: &Choice, picked: &mut Vec<usize>) -> CodedResult<Answer> {
    println!("\n{} {}", printable(&choice.status), printable(&choice.path.0));
    let total = choice.hunks.len().max(1);
    let mut painter = Painter::new(Color::Auto);
    let mut answer = Answer::No;
    for position in 0..total {
        answer = match choice.hunks.get(position) {
            Some(hunk) => {
                print!("{}", painter.paint(hunk.as_bytes()));
                ask(&format!("({}/{total}) Undo this hunk", position + 1))?
            }
            None => {
                if let [only] = &choice.effects[..]
                    && only.below == 0
                    && only.from.is_none()
                    && only.path == choice.path
                {
                    if choice.status == "changed" {
                        println!("  its mode, or content that cannot be shown in hunks");
                    }
                } else {
                    println!("After an undo, these would be:");
                    choice.effects.iter().for_each(|line| println!("{}", super::describe_action(line)));
                }
                ask("Undo all of this")?
            }
        };
        match answer {
            Answer::Yes => picked.push(position),
            Answer::No => {}
            Answer::RestOfFile => {
                picked.extend(position..total);
                break;
            }
            Answer::NextFile | Answer::Quit => break,
        }
    }
    Ok(answer)
}

fn ask(question: &str) -> CodedResult<Answer> {
    loop {
        print!("{question} [y,n,a,d,q,?]? ");
        io::stdout().flush().context("cannot ask")?;
        let mut line = String::new();
        let len = io::stdin().read_line(&mut line).context("cannot read the answer")?;
        if len == 0 || !io::stdin().is_terminal() {
            println!();
        }
        match line.trim().to_lowercase().as_str() {
            _ if len == 0 => {
                return Err(error!(InvalidInput, "the input has ended, so nothing was undone").hint("end with q"));
            }
            "y" | "yes" => return Ok(Answer::Yes),
            "n" | "no" => return Ok(Answer::No),
            "a" => return Ok(Answer::RestOfFile),
            "d" => return Ok(Answer::NextFile),
            "q" => return Ok(Answer::Quit),
            _ => println!("{HELP}"),
        }
    }
}
