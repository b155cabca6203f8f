//! What is executed for a job that is more than a program with its arguments: a script, files for
//! the output, a launcher among others that wait.

use mete_proto::batch::v1::JobSpec;

use crate::launcher;

/// Variables that name the files of output and errors.
pub(crate) const OUTPUT: [&str; 2] = ["METE_OUTPUT", "METE_ERROR"];

/// What feeds the program of a session with tasks.
const EXECUTOR: &str = "\"${METE_PROGRAM:-mete}\" batch executor";

/// Bytes of a script at the most: the kernel takes no longer argument.
const LONGEST: usize = 120 << 10;

/// Programs that take a script as an argument, by which flag, and whether its name comes behind it.
const INTERPRETERS: [(&str, &str, bool); 12] = [
    ("sh", "-c", true),
    ("bash", "-c", true),
    ("dash", "-c", true),
    ("ksh", "-c", true),
    ("zsh", "-c", true),
    ("python", "-c", false),
    ("python2", "-c", false),
    ("python3", "-c", false),
    ("perl", "-e", false),
    ("ruby", "-e", false),
    ("node", "-e", false),
    ("Rscript", "-e", false),
];

/// What is executed for each element.
///
/// # Errors
/// Why the job's script cannot be.
pub(crate) fn command(spec: &JobSpec) -> Result<Vec<String>, String> {
    if spec.session.is_some_and(|session| session.spawns) {
        // Files of output are each element's, so their shell is inside.
        let each = command(&JobSpec {
            session: None,
            ..spec.clone()
        })?;
        let before = format!("exec {EXECUTOR} --spawn -- \"$@\"");
        let shell = ["/bin/sh", "-c", &before, "mete"].map(str::to_owned);
        return Ok(shell.into_iter().chain(each).collect());
    }
    let inner = if spec.script.is_empty() {
        spec.command.clone()
    } else {
        interpreted(&spec.script, &spec.command)?
    };
    let Some(before) = before(spec) else {
        return Ok(inner);
    };
    let shell = ["/bin/sh", "-c", &before, "mete"].map(str::to_owned);
    Ok(shell.into_iter().chain(inner).collect())
}

/// The shell's words in front of the command, if it needs any. The shell becomes the command, so
/// that signals reach it and its exit code is its own.
fn before(spec: &JobSpec) -> Option<String> {
    let mut words = String::new();
    if spec.launcher {
        words += launcher::BEFORE;
    }
    let files = spec.files.clone().unwrap_or_default();
    let to = if files.append { ">>" } else { ">" };
    let output = (!files.output.is_empty()).then(|| format!(" {to}\"$METE_OUTPUT\""));
    let error = match (&output, files.error.is_empty()) {
        (_, false) => format!(" 2{to}\"$METE_ERROR\""),
        (Some(_), true) => " 2>&1".to_owned(),
        (None, true) => String::new(),
    };
    let program = match &spec.session {
        Some(session) => format!("{EXECUTOR} --recycle {} -- ", session.recycle),
        None if words.is_empty() && output.is_none() && error.is_empty() => return None,
        None => String::new(),
    };
    // Where a file cannot be opened the shell says so and ends; that is in the log.
    Some(format!(
        "{words}exec {program}\"$@\"{}{error}",
        output.unwrap_or_default()
    ))
}

/// A script and its arguments, as its first line wants them.
fn interpreted(script: &str, arguments: &[String]) -> Result<Vec<String>, String> {
    if script.len() > LONGEST {
        return Err(format!(
            "the script has {} bytes, at most {LONGEST} can be given to an interpreter; put the \
             most of it into a file of the node",
            script.len()
        ));
    }
    let first = script.lines().next().unwrap_or_default();
    let words = first.strip_prefix("#!").unwrap_or("/bin/sh");
    let mut words: Vec<String> = words.split_whitespace().map(str::to_owned).collect();
    let base = |word: &String| word.rsplit('/').next().unwrap_or_default().to_owned();
    let mut program = words.first().map(base).unwrap_or_default();
    if program == "env" {
        let named = words.iter().skip(1).find(|word| !word.starts_with('-'));
        program = named.map(base).unwrap_or_default();
    }
    // python3.12 is python3.
    let program = program.split('.').next().unwrap_or_default();
    let known = INTERPRETERS.iter().find(|(name, _, _)| *name == program);
    let Some((_, flag, named)) = known else {
        return Err(format!(
            "the script's first line names '{program}', which takes no script as text; put it on \
             the node and give it as a command"
        ));
    };
    words.extend([(*flag).to_owned(), script.to_owned()]);
    let arguments = arguments.iter().skip(usize::from(!named)).cloned();
    words.extend(arguments);
    Ok(words)
}

#[cfg(test)]
mod tests {
    use mete_proto::batch::v1::OutputFiles;

    use super::*;

    fn spec(script: &str, arguments: &str) -> JobSpec {
        JobSpec {
            script: script.to_owned(),
            command: arguments.split_whitespace().map(str::to_owned).collect(),
            ..JobSpec::default()
        }
    }

    #[test]
    fn a_script_is_given_to_the_program_of_its_first_line() {
        for (script, words) in [
            ("#!/bin/bash -l\nx", "/bin/bash -l -c S run.sh a"),
            ("#!/usr/bin/env python3\nx", "/usr/bin/env python3 -c S a"),
            ("x", "/bin/sh -c S run.sh a"),
        ] {
            let told = command(&spec(script, "run.sh a")).expect(script);
            let told: Vec<&str> = told
                .iter()
                .map(|word| if word == script { "S" } else { word })
                .collect();
            assert_eq!(told.join(" "), words);
        }
        let error = command(&spec("#!/usr/bin/awk -f\n", "")).expect_err("not as text");
        assert!(error.contains("'awk'"), "{error}");
        assert!(command(&spec(&"x".repeat(LONGEST + 1), "")).is_err());
    }

    #[test]
    fn output_goes_where_it_is_wanted_and_the_exit_code_stays_the_commands() {
        let folder = std::env::temp_dir().join(format!("mete-script-{}", std::process::id()));
        std::fs::create_dir_all(&folder).expect("a folder");
        let path = folder.join("out");
        let echo = ["sh", "-c", "echo a; echo b >&2; exit 7"];
        let job = JobSpec {
            command: echo.map(str::to_owned).to_vec(),
            files: Some(OutputFiles {
                output: "out".to_owned(),
                append: true,
                ..OutputFiles::default()
            }),
            ..JobSpec::default()
        };
        for _ in 0..2 {
            let words = command(&job).expect("a command");
            let ended = std::process::Command::new(&words[0])
                .args(&words[1..])
                .env("METE_OUTPUT", &path)
                .status()
                .expect("a shell");
            assert_eq!(ended.code(), Some(7));
        }
        let written = std::fs::read_to_string(&path).expect("the file");
        std::fs::remove_dir_all(&folder).expect("ours");
        assert_eq!(written, "a\nb\na\nb\n");
    }
}
