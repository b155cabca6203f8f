//! Translates the `#SBATCH` lines of a Slurm script into job options.
//!
//! Every `sbatch` option is in one table. It becomes a job option, is ignored with a note because it does
//! not affect execution, or is rejected with an alternative.

use std::collections::BTreeMap;

use self::layout::{Flags, SbatchRequest};
use self::option::JobOption;
use self::table::{Rule, TABLE, Takes};
use super::flags::JobFlags;
use super::script::Directive;

mod layout;
mod option;
mod table;
#[cfg(test)]
mod tests;
mod values;

/// Maps Slurm partition, account and QOS names to roles.
pub type Roles = BTreeMap<String, String>;

/// The result of translating a script.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Translated {
    options: Vec<JobOption>,
    /// Variables that Slurm would set from these lines.
    pub environment: BTreeMap<String, String>,
    /// Notes on lines that are ignored or behave differently.
    pub notes: Vec<String>,
    /// Unsupported lines, each with an alternative.
    pub refused: Vec<String>,
}

impl Translated {
    /// The job's options.
    ///
    /// # Errors
    /// A value is invalid, or an option is given twice.
    pub fn job_flags(&self) -> Result<JobFlags, String> {
        option::collect(&self.options)
    }

    /// The words of one `#BATCH` line for each option.
    pub fn lines(&self) -> impl Iterator<Item = Vec<String>> {
        self.options.iter().map(JobOption::words)
    }
}

/// Translates the lines of a script.
#[must_use]
pub fn translate(text: &str, directives: &[Directive], roles: &Roles) -> Translated {
    let mut done = Translated::default();
    let mut asked = SbatchRequest::default();
    for directive in directives {
        let line = directive.line;
        if directive.late {
            let said = format!(
                "line {line}: #SBATCH is ignored when it is indented or follows the first \
                 command, as in Slurm; move it to the top if it should apply"
            );
            done.notes.push(said);
            continue;
        }
        let mut words = directive.words.iter().map(String::as_str).peekable();
        while let Some(word) = words.next() {
            let next = || words.next_if(|next| !next.starts_with("--"));
            if let Err(fault) = option(word, next, &mut asked, &mut done.notes, line) {
                done.refused.push(format!("line {line}: {fault}"));
            }
        }
    }
    done.refused.extend(steps(text));
    let mut flags = Flags::default();
    if let Err(fault) = asked.lay_out(roles, &mut flags, &mut done.notes) {
        done.refused.push(fault);
    }
    (done.options, done.environment) = (flags.options, flags.environment);
    done
}

/// Translates one option; `next` yields the following word.
fn option<'a>(
    word: &'a str,
    next: impl FnOnce() -> Option<&'a str>,
    asked: &mut SbatchRequest,
    notes: &mut Vec<String>,
    line: usize,
) -> Result<(), String> {
    let (shown, known, attached) = if let Some(long) = word.strip_prefix("--") {
        let (name, value) = match long.split_once('=') {
            Some((name, value)) => (name, Some(value)),
            None => (long, None),
        };
        (format!("--{name}"), by_name(name), value)
    } else if let Some(letter) = word.strip_prefix('-').and_then(|rest| rest.chars().next()) {
        let value = word.get(letter.len_utf8().saturating_add(1)..);
        let known = TABLE.iter().find(|option| option.short == letter);
        (
            format!("-{letter}"),
            known,
            value.filter(|value| !value.is_empty()),
        )
    } else {
        return Err(format!(
            "'{word}' is not an option; if it is a comment, put # before it"
        ));
    };
    let known = known.ok_or_else(|| format!("sbatch has no option {shown}"))?;
    let value = match known.takes {
        Takes::Nothing => String::new(),
        Takes::OptionalValue => attached.unwrap_or_default().to_owned(),
        Takes::Value => attached
            .or_else(next)
            .ok_or_else(|| format!("{shown} needs a value"))?
            .to_owned(),
    };
    match known.rule {
        Rule::Translate(read) => {
            read(asked, &value).map_err(|fault| format!("{shown} {value}: {fault}"))
        }
        Rule::Implied => Ok(()),
        Rule::Noted(what) => {
            notes.push(format!("line {line}: {shown} is ignored: {what}"));
            Ok(())
        }
        Rule::Refused(what) => Err(format!("{shown} is not supported: {what}")),
    }
}

/// Finds an option by its name or a unique prefix.
fn by_name(name: &str) -> Option<&'static table::SbatchOption> {
    let exact = TABLE.iter().find(|known| known.long == name);
    exact.or_else(|| {
        let mut near = TABLE.iter().filter(|known| known.long.starts_with(name));
        near.next()
            .filter(|_| near.next().is_none() && !name.is_empty())
    })
}

/// Reports calls of Slurm commands in the script, which would fail under mete.
fn steps(text: &str) -> Vec<String> {
    const COMMANDS: [(&str, &str); 5] = [
        (
            "srun",
            "run the command directly, or with mpirun if it uses MPI",
        ),
        ("sbcast", "use cp, or mete task cp from outside the job"),
        ("sbatch", "use mete submit"),
        ("scancel", "use mete batch cancel"),
        ("scontrol", "use mete batch show, set or requeue"),
    ];
    const BEFORE: [&str; 11] = [
        "time", "exec", "if", "then", "elif", "else", "while", "until", "do", "!", "{",
    ];
    let mut said = Vec::new();
    for (at, line) in text.lines().enumerate() {
        let code = line.trim_start();
        if code.starts_with('#') {
            continue;
        }
        // Split wherever a new command can start.
        let parts = code.split(['|', ';', '&', '(', '`']);
        let first = parts.filter_map(|part| {
            let assigns = |word: &&str| word.contains('=') || BEFORE.contains(word);
            part.split_whitespace().find(|word| !assigns(word))
        });
        for word in first {
            let known = COMMANDS.iter().find(|(command, _)| *command == word);
            if let Some((command, instead)) = known {
                let line = at.saturating_add(1);
                said.push(format!(
                    "line {line}: {command} is not available: {instead}"
                ));
            }
        }
    }
    said
}
