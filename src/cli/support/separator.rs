//! Makes the `--` before a job's command optional, by inserting it before clap parses the line.
//!
//! clap could take the rest of the line as the command, but flags after a job file are mete's, and a
//! flag of mete's after a command must not reach that command unnoticed.

use std::ffi::{OsStr, OsString};
use std::io::Read as _;

use std::path::Path;

use clap::error::ErrorKind;
use clap::{Arg, Command};
use mete_jobs::submit::source::{is_executable, is_on_path, is_source};

/// So many programs have this flag that it is taken as the command's.
const COMMON_FLAG: &str = "verbose";
const SSH: &str = "ssh";

/// Inserts `--` before the command, if the line has one and no `--`.
///
/// # Errors
/// One of mete's long flags follows the command, or the command looks like a flag's value.
pub fn insert(root: &Command, mut words: Vec<OsString>) -> Result<Vec<OsString>, clap::Error> {
    if words.iter().any(|it| it == "--") {
        return Ok(words);
    }
    let Some((command, at)) = command_start(root, &words) else {
        return Ok(words);
    };
    if command.get_name() == SSH {
        // All that follows the job is for ssh, whose `-o` and `-v` mete has too.
        words.insert(at + 1, "--".into());
        return Ok(words);
    }
    let longs = words
        .iter()
        .skip(at)
        .filter_map(|it| it.to_str()?.strip_prefix("--")?.split('=').next());
    let mut own = longs.filter(|it| *it != COMMON_FLAG && long_flag(root, command, it).is_some());
    if let Some(flag) = own.next() {
        let text = format!(
            "--{flag} could be meant for mete or for the command; put it before the command if it is mete's, or else put `--` there"
        );
        return Err(clap::Error::raw(ErrorKind::ArgumentConflict, text));
    }
    if let Some([flag, value, _, ..]) = words.get(at - 1..)
        && flag == "--export-all"
        && (value == "true" || value == "false")
    {
        let text = format!("write --export-all={}", value.display());
        return Err(clap::Error::raw(ErrorKind::ArgumentConflict, text));
    }
    words.insert(at, "--".into());
    Ok(words)
}

fn flags<'a>(root: &'a Command, command: &'a Command) -> impl Iterator<Item = &'a Arg> {
    command.get_arguments().chain(root.get_arguments())
}

fn long_flag<'a>(root: &'a Command, command: &'a Command, name: &str) -> Option<&'a Arg> {
    flags(root, command).find(|it| {
        it.get_long() == Some(name) || it.get_all_aliases().is_some_and(|all| all.contains(&name))
    })
}

fn takes_next_word(flag: &Arg) -> bool {
    flag.get_action().takes_values() && !flag.is_require_equals_set()
}

fn is_named(operand: &Arg, name: &str) -> bool {
    operand
        .get_value_names()
        .is_some_and(|all| all.iter().any(|it| it == name))
}

/// The subcommand, and the position of the first word that is left over for its `CMD`.
fn command_start<'a>(root: &'a Command, words: &[OsString]) -> Option<(&'a Command, usize)> {
    let (mut command, mut operands) = (root, 0);
    let mut rest = words.iter().enumerate().skip(1);
    let has_flag = |flag: &str| {
        words.iter().any(|it| {
            it.to_str()
                .is_some_and(|it| it.split('=').next() == Some(flag))
        })
    };
    while let Some((at, word)) = rest.next() {
        let text = word.to_string_lossy();
        let has_value = if let Some(long) = text.strip_prefix("--") {
            let (name, value) = long.split_once('=').unzip();
            takes_next_word(long_flag(root, command, name.unwrap_or(long))?) && value.is_none()
        } else if let Some(shorts) = text.strip_prefix('-').filter(|it| !it.is_empty()) {
            // In `-it`, the first flag that takes a value takes the rest, or else the next word.
            let is_valued = |letter| {
                flags(root, command).any(|it| it.get_short() == Some(letter) && takes_next_word(it))
            };
            shorts
                .chars()
                .position(is_valued)
                .is_some_and(|it| it + 1 == shorts.chars().count())
        } else if command.has_subcommands() {
            command = command.find_subcommand(word)?;
            let runs_command = command
                .get_positionals()
                .any(|it| it.is_last_set() && is_named(it, "CMD"));
            if !runs_command && !command.has_subcommands() && command.get_name() != SSH {
                return None;
            }
            false
        } else {
            let operand = command.get_positionals().nth(operands)?;
            let is_command = || {
                is_named(operand, "FILE")
                    && !has_flag("--session")
                    && is_program(word, has_flag("--image"))
            };
            if operand.is_last_set() || is_command() || command.get_name() == SSH {
                return Some((command, at));
            }
            operands += 1;
            false
        };
        if has_value {
            rest.next();
        }
    }
    None
}

/// Whether the first operand of `submit` is a program, and not a job file or a script. A word that is
/// neither counts as a file, so that a misspelled one is reported at once.
fn is_program(word: &OsStr, has_image: bool) -> bool {
    let path = Path::new(word);
    if is_source(path) {
        return true;
    }
    if path.exists() && !path.is_dir() {
        // A pipe is not executable, so it is not read here.
        let mut magic = [0; 4];
        return is_executable(path)
            && std::fs::File::open(path)
                .and_then(|mut it| it.read_exact(&mut magic))
                .is_ok()
            && magic == *b"\x7fELF";
    }
    (has_image && path.extension().is_none()) || is_on_path(path)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::cli::Cli;

    fn inserted(line: &str) -> Result<String, clap::Error> {
        let words = line.split(' ').map(OsString::from).collect();
        Ok(insert(&Cli::command(), words)?
            .join(OsStr::new(" "))
            .display()
            .to_string())
    }

    #[test]
    fn separator_goes_before_the_command() {
        for expected in [
            "mete run -- echo hi",
            "mete -o json run --cpus 2 -it --export-all --name=a -- sh -c ls --lr 1 --verbose",
            "mete batch submit --priority -2 -qd 7 -- sh train.py",
            "mete submit -- /bin/sh x",
            "mete submit --image a -- unknown-program",
            "mete submit job.sh --cpus 2 -- first",
            "mete batch exec train-1 -it -- bash",
            "mete --context a ssh dev -- -o A=b -v true",
        ] {
            assert_eq!(
                inserted(&expected.replace(" -- ", " ")).expect(expected),
                expected
            );
        }
    }

    #[test]
    fn other_lines_stay() {
        for line in [
            "mete submit job.toml --cpus 2",
            "mete submit --session s sh",
            "mete run --cpu 2 true",
            "mete run cargo run -- x",
            "mete cancel a b",
            "mete join a b",
        ] {
            assert_eq!(inserted(line).expect(line), line);
        }
    }

    #[test]
    fn own_flag_after_the_command_is_refused() {
        for line in [
            "mete submit sh x --gpus 2",
            "mete run sh --dry-run",
            "mete run sh --time=1h",
        ] {
            assert!(
                inserted(line)
                    .expect_err(line)
                    .to_string()
                    .contains("could be meant")
            );
        }
    }
}
