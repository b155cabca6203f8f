//! Orders the help by who needs it: commands in groups, and a job's common flags before the rest.

use clap::Command;

/// Each heading ends with `ommands:`, by which programs that read the help find the commands.
#[rustfmt::skip]
const GROUPS: [(&str, &[&str]); 5] = [
    ("Daily commands", &[
        "run", "submit", "ps", "show", "logs", "why", "wait", "cancel", "requeue", "status", "top", "ui",
    ]),
    ("More commands", &["ssh", "batch", "slurm", "service", "task", "usage", "context", "completion", "man", "help", "version"]),
    ("Set-up commands", &["demo", "dev", "join", "master", "agent", "login", "kube", "token", "config"]),
    ("Administrators' commands", &[
        "node", "quota", "policy", "calendar", "access", "events", "ticket", "rebalance", "replay", "admin",
    ]),
    ("Developers' commands", &["framework", "offer", "bench", "simulate"]),
];

const JOB_HEADING: &str = "The job";
const COMMON_FLAGS: [&str; 15] = [
    "name",
    "cpus",
    "memory",
    "gpus",
    "time",
    "array",
    "role",
    "partition",
    "dependency",
    "out",
    "env",
    "export-all",
    "image",
    "retries",
    "file",
];

/// Replaces the root's list of commands, for which clap has no groups. The long help is the same as
/// the short one, because its options would push the commands off the screen.
pub(super) fn group_commands(mut root: Command) -> Command {
    let help = root.render_help().to_string();
    let Some((before, (_, after))) = help
        .split_once("Commands:\n")
        .and_then(|(a, b)| Some((a, b.split_once("\n\n")?)))
    else {
        return root;
    };
    let mut text = before.to_owned();
    for (heading, names) in GROUPS {
        text += &format!("{heading}:\n");
        for command in names.iter().filter_map(|it| root.find_subcommand(it)) {
            let about = command
                .get_about()
                .map(ToString::to_string)
                .unwrap_or_default();
            let aliases = command
                .get_visible_aliases()
                .map(|it| format!(" [also: {it}]"));
            text += &format!(
                "  {:<10}  {about}{}\n",
                command.get_name(),
                String::from_iter(aliases)
            );
        }
        text += "\n";
    }
    root.override_help(text + after)
}

/// Leaves only the common flags under the first heading of a command that takes a job.
pub(super) fn common_flags_first(command: Command) -> Command {
    if !command
        .get_arguments()
        .any(|it| it.get_help_heading() == Some(JOB_HEADING))
    {
        return command.mut_subcommands(common_flags_first);
    }
    command.mut_args(|flag| {
        match COMMON_FLAGS
            .iter()
            .position(|it| flag.get_long() == Some(it))
        {
            Some(position) => flag.help_heading(JOB_HEADING).display_order(position),
            None if flag.is_positional() => flag.help_heading(None),
            None if flag.get_help_heading() == Some(JOB_HEADING) => {
                flag.help_heading("More about the job")
            }
            None => flag,
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::Cli;

    #[test]
    fn every_command_is_in_one_group() {
        let mut listed: Vec<&str> = GROUPS.iter().flat_map(|it| it.1).copied().collect();
        let root = Cli::documented();
        let mut all: Vec<&str> = root.get_subcommands().map(Command::get_name).collect();
        listed.sort_unstable();
        all.sort_unstable();
        assert_eq!(listed, all);
    }

    #[test]
    fn common_things_come_first() {
        for (line, order) in [
            ("mete --help", ["  run ", "  requeue ", "  master "]),
            ("mete submit --help", ["--gpus", "--array", "--whole-cores"]),
        ] {
            let help = Cli::read(line.split(' ')).expect_err("help").to_string();
            assert!(
                order.map(|it| help.find(it).expect(it)).is_sorted(),
                "{help}"
            );
        }
    }
}
