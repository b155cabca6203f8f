//! Converts clap's errors to [`CliError`], and adds the suggestions that clap cannot make.

use std::ffi::OsString;

use clap::error::{ContextKind, ErrorKind};
use clap::{Arg, Command, CommandFactory};
use mete_cli::error::{CliError, Outcome};
use mete_cli::output::out;
use mete_model::Code;

use super::guard::applies;
use crate::cli::Cli;

/// Command names that users may guess, and the commands that they probably mean.
const SUGGESTIONS: [(&str, &[&str]); 5] = [
    ("history", &["events", "batch history", "quota history"]),
    ("undrain", &["node reactivate"]),
    ("quota list", &["quota tree"]),
    ("quota ls", &["quota tree"]),
    ("quota get", &["quota tree"]),
];

/// Converts a clap error. A request for help or the version is printed and succeeds.
///
/// # Errors
/// `USAGE`.
pub fn from_clap(mut error: clap::Error, arguments: &[OsString]) -> Outcome {
    if !error.use_stderr() {
        return out(&error.to_string());
    }
    let root = Cli::command();
    let (command, path) = typed_command(&root, arguments);
    let context = |kind| error.get(kind).map(ToString::to_string);
    let unknown = context(ContextKind::InvalidSubcommand);
    #[cfg(not(feature = "full"))]
    if let Some(word) = &unknown {
        crate::demo_build::check_command(format!("{path} {word}").trim_start())?;
    }
    let meant = unknown.and_then(|word| meant_command(&root, &path, &word));
    // clap also suggests hidden flags.
    let similar = context(ContextKind::SuggestedArg);
    if similar.is_some_and(|flag| !applies(flag.trim_start_matches('-'), &path)) {
        error.remove(ContextKind::SuggestedArg);
    }
    if meant.is_some() {
        error.remove(ContextKind::SuggestedSubcommand);
    }

    let mut refused = clap_message(&error);
    if let Some(meant) = meant {
        refused.message += &format!("; did you mean '{meant}'?");
    }
    if error.kind() != ErrorKind::UnknownArgument {
        if command.has_subcommands() && !path.is_empty() {
            let names: Vec<&str> = command.get_subcommands().map(Command::get_name).collect();
            let names = format!("commands of mete {path}: {}", names.join(", "));
            refused.facts.insert(0, names);
        }
    } else if command.get_positionals().any(Arg::is_last_set) {
        let hint = "put the command after `--`, as in: mete run -- echo -n hello";
        refused.facts.insert(0, hint.to_owned());
    }
    let typed = format!("mete {path}");
    Err(refused.next(format!("{} --help", typed.trim_end()), "show the usage"))
}

/// clap's first paragraph becomes the message, and its tips and usage line the details.
fn clap_message(error: &clap::Error) -> CliError {
    let text = error.to_string();
    let mut lines = text.lines().map(str::trim);
    let first: Vec<&str> = lines.by_ref().take_while(|line| !line.is_empty()).collect();
    let first = first.join(" ");
    // Without a subcommand, clap's text may be the whole help.
    let message = if matches!(
        error.kind(),
        ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand | ErrorKind::MissingSubcommand
    ) {
        "a command is missing"
    } else {
        first.trim_start_matches("error: ")
    };
    lines
        .filter(|line| line.starts_with("tip:") || line.starts_with("Usage:"))
        .fold(CliError::new(Code::Usage, message), |error, line| {
            error.detail(line)
        })
}

/// The deepest command that the arguments name, and its path: `quota` for `mete quota lsit`.
fn typed_command<'a>(root: &'a Command, arguments: &[OsString]) -> (&'a Command, String) {
    let (mut command, mut path) = (root, Vec::new());
    // Flags and their values may stand between the words of the command.
    for word in arguments.iter().skip(1).take_while(|word| *word != "--") {
        if let Some(found) = command.find_subcommand(word) {
            command = found;
            path.push(found.get_name());
        }
    }
    (command, path.join(" "))
}

/// The command that an unknown `word` after `path` stands for. At the top level this includes the
/// commands of all groups: `hold` is `batch hold`.
fn meant_command(root: &Command, path: &str, word: &str) -> Option<String> {
    let typed = format!("{path} {word}");
    if let Some((_, meant)) = SUGGESTIONS
        .iter()
        .find(|(guess, _)| *guess == typed.trim_start())
    {
        return Some(meant.join("' or '"));
    }
    let mut groups = root.get_subcommands();
    let group = groups.find(|group| path.is_empty() && group.find_subcommand(word).is_some())?;
    Some(format!("{} {word}", group.get_name()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn usage_error(line: &str) -> CliError {
        let words: Vec<OsString> = line.split_whitespace().map(OsString::from).collect();
        let error = Cli::read(&words).expect_err("refused");
        from_clap(error, &words).expect_err("an error")
    }

    #[test]
    fn unknown_flag_suggests_nearest() {
        let error = usage_error("mete node list --stats ready");
        assert_eq!(&*error.code, "USAGE");
        assert_eq!(error.exit, 2);
        assert_eq!(error.message, "unexpected argument '--stats' found");
        assert_eq!(error.facts[0], "tip: a similar argument exists: '--state'");
        assert_eq!(error.next[0].0, "mete node list --help");
    }

    #[test]
    fn dissimilar_flag_is_not_suggested() {
        let error = usage_error("mete dev --port 0");
        assert_eq!(error.message, "unexpected argument '--port' found");
        assert!(!error.to_string().contains("--sort"), "{error}");
    }

    #[test]
    fn unknown_command_suggests_nearest() {
        let error = usage_error("mete node lsit");
        assert_eq!(error.message, "unrecognized subcommand 'lsit'");
        assert_eq!(
            error.facts[1],
            "tip: some similar subcommands exist: 'fit', 'list'"
        );
    }

    #[test]
    fn bare_subcommand_suggests_group() {
        let error = usage_error("mete hold sleep-1");
        assert!(
            error.message.contains("did you mean 'batch hold'"),
            "{}",
            error.message
        );
    }

    #[test]
    fn guessed_command_gets_suggestion() {
        let error = usage_error("mete topo n1");
        assert_eq!(&*error.code, "USAGE");
        assert_eq!(
            error.message,
            "unrecognized subcommand 'topo'; did you mean 'node topo'?"
        );
    }

    #[test]
    fn suggestions_stay_in_group() {
        let error = usage_error("mete quota list");
        assert!(
            error.message.contains("did you mean 'quota tree'"),
            "{error}"
        );
        // The `wait` of another group is not suggested.
        let error = usage_error("mete quota wait");
        assert!(!error.message.contains("did you mean"), "{error}");
        assert!(error.facts[0].contains("tree, show, set, plan"), "{error}");
    }

    #[test]
    fn zero_error_names_flag() {
        for (line, flag) in [
            ("mete batch submit --throttle 0 -- true", "--throttle"),
            ("mete batch submit --cores 0 -- true", "--cores"),
            ("mete batch submit --cpus 0 -- true", "--cpus"),
            (
                "mete master init --state-dir d --masters a:1 --node 0",
                "--node",
            ),
            (
                "mete agent start --state-dir d --master a:1 --name a/b",
                "--name",
            ),
            (
                "mete master init --state-dir d --cluster 00000000-0000-0000-0000-000000000000",
                "--cluster",
            ),
        ] {
            let error = usage_error(line);
            assert_eq!((&*error.code, error.exit), ("USAGE", 2), "{error}");
            assert!(error.message.contains(flag), "{error}");
        }
    }

    #[test]
    fn bad_value_lists_valid_forms() {
        let error = usage_error("mete run --cpus many -- true");
        assert!(
            error.message.contains("such as 2, 0.5 or 500m"),
            "{}",
            error.message
        );
        assert_eq!(error.next[0].0, "mete run --help");
    }

    #[test]
    fn missing_separator_gets_hint() {
        let error = usage_error("mete run cargo run -- x");
        assert!(error.facts[0].contains("`--`"), "{error}");
    }

    #[test]
    fn missing_subcommand_lists_commands() {
        let error = usage_error("mete node");
        assert_eq!(error.message, "a command is missing");
        assert_eq!(error.exit, 2);
    }
}
