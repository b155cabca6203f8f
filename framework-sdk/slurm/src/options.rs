//! Collects the options of `sbatch`, `srun` or `salloc`. The command line overrides input
//! variables, which override a script's directives. Within one source, the last value wins.

use std::fmt;

use mete_jobs::submit::directives::Directive;
use mete_jobs::submit::export::Environment;

use super::getopt::{Item, Opt, Parser, Takes};
use super::table::{HETEROGENEOUS, Rule};
use super::{inputs, values};
use crate::table::Command;

/// Groups of options that exclude each other.
pub(super) const EXCLUSIVE: [&[&str]; 2] = [
    &["mem", "mem-per-cpu", "mem-per-gpu"],
    &["cpus-per-task", "cpus-per-gpu"],
];

/// The options that a component of a heterogeneous job does not take over from the one before.
const PER_COMPONENT: &str = "batch constraint contiguous core-spec cores-per-socket cpu-freq \
    cpus-per-gpu cpus-per-task distribution exclusive extra-node-info gpu-bind gpu-freq gpus \
    gpus-per-node gpus-per-socket gpus-per-task gres gres-flags hint licenses mem-bind mem-per-cpu \
    mem-per-gpu mincpus network nodefile nodelist nodes ntasks ntasks-per-core ntasks-per-gpu \
    ntasks-per-node ntasks-per-socket overcommit oversubscribe partition power sockets-per-node \
    spread-job switches thread-spec threads-per-core tmp tres-bind tres-per-task use-min-nodes";

/// The words of an `#SBATCH` line that ends a component.
pub(crate) const SEPARATORS: [&str; 2] = ["hetjob", "packjob"];

/// Where an option was given. It is displayed as the prefix of a message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Source {
    Line(usize),
    Variable(String),
    CommandLine,
}

impl Source {
    fn precedence(&self) -> u8 {
        match self {
            Self::Line(_) => 0,
            Self::Variable(_) => 1,
            Self::CommandLine => 2,
        }
    }
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Line(line) => write!(f, "line {line}: "),
            Self::Variable(name) => write!(f, "{name}: "),
            Self::CommandLine => Ok(()),
        }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Given {
    pub(crate) name: &'static str,
    pub(crate) value: String,
    pub(crate) source: Source,
    pub(crate) rule: Rule,
}

/// The effective options of one command, by their long names.
#[derive(Clone, Debug)]
pub struct Options {
    pub(super) command: Command,
    /// In ascending precedence; each name at most once.
    pub(crate) given: Vec<Given>,
}

impl Options {
    pub(crate) fn new(command: Command) -> Self {
        let given = Vec::new();
        Self { command, given }
    }

    /// Reads the input variables and the command line. Also returns the words from the first
    /// operand on.
    ///
    /// # Errors
    /// An option is unknown, malformed or not supported.
    pub fn parse(
        command: Command,
        words: &[String],
        environment: &Environment,
    ) -> Result<(Self, Vec<String>), String> {
        let mut options = Self::new(command);
        for (name, variable) in inputs::of(command) {
            let (Some(value), Some((opt, _))) = (environment.get(&variable), command.row(name))
            else {
                continue;
            };
            let is_on = value.is_empty()
                || value.eq_ignore_ascii_case("yes")
                || value.parse().is_ok_and(|number: i64| number != 0);
            let value = match opt.takes {
                Takes::Nothing if is_on => "",
                Takes::Nothing => continue,
                Takes::Value if value.is_empty() => continue,
                Takes::Value | Takes::OptionalValue => value,
            };
            options.set(name, value, Source::Variable(variable))?;
        }
        let syntax = options.syntax();
        let mut parser = Parser::new(&syntax, words);
        while let Some(item) = parser.next() {
            match item? {
                Item::Option(name, value) => options.set(name, &value, Source::CommandLine)?,
                Item::Operand(first) => return Ok((options, [&[first], parser.rest()].concat())),
            }
        }
        Ok((options, Vec::new()))
    }

    /// Reads the words of one `#SBATCH` line, and returns its errors.
    pub(crate) fn read_line(&mut self, line: usize, words: &[String]) -> Vec<String> {
        let (syntax, source) = (self.syntax(), Source::Line(line));
        let error_of = |item| match item {
            Ok(Item::Option(name @ ("wrap" | "help" | "usage" | "version"), _)) => {
                Some(format!("{source}--{name} is not supported in a script"))
            }
            Ok(Item::Option(name, value)) => self.set(name, &value, source.clone()).err(),
            Ok(Item::Operand(word)) if SEPARATORS.contains(&word.as_str()) => {
                Some(format!("{source}{word} is not supported: {HETEROGENEOUS}"))
            }
            Ok(Item::Operand(word)) => Some(format!(
                "{source}Invalid directive found in batch script: {word}; quote a value with \
                 spaces, and put # before a comment"
            )),
            Err(error) => Some(format!("{source}{error}")),
        };
        Parser::new(&syntax, words).filter_map(error_of).collect()
    }

    fn syntax(&self) -> Vec<Opt> {
        self.command.rows().map(|row| row.0).collect()
    }

    fn set(&mut self, name: &'static str, value: &str, source: Source) -> Result<(), String> {
        if let Some(plain) = expand_tres(name, value) {
            let mut plain = plain.into_iter();
            return plain.try_for_each(|(name, value)| self.set(name, &value, source.clone()));
        }
        if name == "external-launcher" {
            self.set("overlap", "", source.clone())?;
        }
        let rule = match self.command.row(name) {
            None => return Err(format!("{source}unrecognized option '--{name}'")),
            Some((_, Rule::Alias(other))) => return self.set(other, value, source),
            Some((_, Rule::Refused(advice))) => {
                return Err(format!("{source}--{name} is not supported: {advice}"));
            }
            Some((_, Rule::Limited(is_accepted, advice))) if !is_accepted(value) => {
                return Err(format!("{source}--{name} is not supported: {advice}"));
            }
            Some((_, rule)) => rule,
        };
        let rank = source.precedence();
        let group = EXCLUSIVE.iter().find(|group| group.contains(&name));
        let competes = |other: &Given| {
            let conflicts = group.is_some_and(|group| group.contains(&other.name));
            other.name == name || (conflicts && other.source.precedence() != rank)
        };
        if self
            .given
            .iter()
            .any(|it| competes(it) && it.source.precedence() > rank)
        {
            return Ok(());
        }
        self.given.retain(|it| !competes(it));
        let at = self
            .given
            .partition_point(|it| it.source.precedence() <= rank);
        let value = value.to_owned();
        self.given.insert(
            at,
            Given {
                name,
                value,
                source,
                rule,
            },
        );
        Ok(())
    }

    /// Takes over the options of the previous component that this one leaves open, as Slurm does.
    pub(crate) fn inherit(&mut self, previous: &Self) {
        let is_open = |name: &str| {
            let group = EXCLUSIVE.iter().find(|group| group.contains(&name));
            !self.has(name)
                && !group.is_some_and(|group| group.iter().any(|it| self.has(it)))
                && !PER_COMPONENT.split(' ').any(|it| it == name)
        };
        let inherited = previous.given.iter().filter(|it| is_open(it.name));
        let inherited: Vec<Given> = inherited.cloned().collect();
        self.given.splice(..0, inherited);
    }

    /// A copy with only these options.
    pub(crate) fn only(&self, names: &[&str]) -> Self {
        let mut copy = self.clone();
        copy.given.retain(|it| names.contains(&it.name));
        copy
    }

    fn find(&self, name: &str) -> Option<&Given> {
        self.given.iter().find(|it| it.name == name)
    }

    /// An option's value, which is empty if it has none.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&str> {
        self.find(name).map(|it| it.value.as_str())
    }

    /// Whether an option was given.
    #[must_use]
    pub fn has(&self, name: &str) -> bool {
        self.find(name).is_some()
    }

    /// Whether an option was given on the command line.
    #[must_use]
    pub fn on_command_line(&self, name: &str) -> bool {
        self.find(name)
            .is_some_and(|it| it.source == Source::CommandLine)
    }

    /// An option's value as a positive number.
    ///
    /// # Errors
    /// It is something else.
    pub fn count(&self, name: &str) -> Result<Option<u32>, String> {
        let read = |text| {
            values::count(text)
                .map_err(|_| format!("Invalid numeric value \"{text}\" for --{name}."))
        };
        self.get(name).map(read).transpose()
    }

    /// The options that were given.
    pub fn names(&self) -> impl Iterator<Item = &'static str> {
        self.given.iter().map(|it| it.name)
    }

    /// Forgets an option.
    pub fn remove(&mut self, name: &str) {
        self.given.retain(|it| it.name != name);
    }

    /// Forgets an option, unless it is on the command line.
    pub(crate) fn remove_inherited(&mut self, name: &str) {
        if !self.on_command_line(name) {
            self.remove(name);
        }
    }

    /// What `--verbose` prints, in Slurm's format.
    #[must_use]
    pub fn listing(&self) -> Vec<String> {
        let line = |it: &Given| {
            let value = match it.value.as_str() {
                "" if it.name == "verbose" => "1",
                "" => "set",
                value => value,
            };
            format!("{:20}: {value}", it.name)
        };
        let mut lines: Vec<String> = self.given.iter().map(line).collect();
        lines.sort_unstable();
        let rule = format!("{0} {0}", "-".repeat(20));
        lines.splice(..0, ["defined options".to_owned(), rule.clone()]);
        lines.extend([rule, "end of defined options".to_owned()]);
        lines
    }

    /// A note for each option that has no effect.
    #[must_use]
    pub fn notes(&self) -> Vec<String> {
        let note = |it: &Given| {
            let Rule::Noted(why) = it.rule else {
                return None;
            };
            Some(format!("{}--{} is ignored: {why}", it.source, it.name))
        };
        self.given.iter().filter_map(note).collect()
    }
}

/// The options that `--tres-per-task` or `--tres-bind` stands for, so that each can be overridden
/// alone. `None` for other options, and for resources other than CPUs and GPUs.
fn expand_tres(name: &str, value: &str) -> Option<Vec<(&'static str, String)>> {
    let separator = match name {
        "tres-per-task" => ',',
        "tres-bind" => '+',
        _ => return None,
    };
    let plain = |item: &str| {
        let (resource, rest) = item.trim_start_matches("gres/").split_once([':', '='])?;
        let option = match (name, resource) {
            ("tres-per-task", "cpu") => "cpus-per-task",
            ("tres-per-task", "gpu") => "gpus-per-task",
            ("tres-bind", "gpu") => "gpu-bind",
            _ => return None,
        };
        Some((option, rest.replace('=', ":")))
    };
    value.split_terminator(separator).map(plain).collect()
}

/// The text for `--help`: every option, grouped by what mete does with it.
#[must_use]
pub fn help(command: Command) -> String {
    let usage = match command {
        Command::Sbatch => "sbatch [OPTIONS] [SCRIPT [ARGS...]]\n\nSubmits a script to mete.",
        Command::Srun => "srun [OPTIONS] PROGRAM [ARGS...]\n\nRuns parallel tasks on mete.",
        Command::Salloc => "salloc [OPTIONS] [COMMAND [ARGS...]]\n\nAllocates resources of mete.",
    };
    let [mut honoured, mut ignored, mut refused] = [const { String::new() }; 3];
    for (opt, rule) in command.rows() {
        let (group, text) = match rule {
            Rule::Alias(_) => continue,
            Rule::Noted(text) => (&mut ignored, text),
            Rule::Limited(_, text) | Rule::Refused(text) => (&mut refused, text),
            Rule::Job(_) | Rule::Echoed | Rule::Own | Rule::Implied => (&mut honoured, ""),
        };
        let short = match opt.short {
            ' ' => String::new(),
            letter => format!("-{letter},"),
        };
        let long = match opt.takes {
            Takes::Nothing => opt.long.to_owned(),
            Takes::OptionalValue => format!("{}[=VALUE]", opt.long),
            Takes::Value => format!("{}=VALUE", opt.long),
        };
        *group += format!("\n  {short:3} --{long:26} {text}").trim_end();
    }
    format!(
        "Usage: {usage}\n\nOptions with Slurm's meaning:{honoured}\n\n\
         Ignored with a note:{ignored}\n\nRefused:{refused}\n"
    )
}

/// Adds `#SBATCH` lines to `options`. Returns notes on those that do not count, and errors.
pub fn apply_directives(found: &[Directive], options: &mut Options) -> (Vec<String>, Vec<String>) {
    let notes = found.iter().filter(|it| it.late).map(|it| {
        format!(
            "line {}: #SBATCH is ignored when it is indented or follows the first command, as in \
             Slurm; move it to the top if it should apply",
            it.line
        )
    });
    let errors = found
        .iter()
        .flat_map(|it| options.read_line(it.line, &it.words));
    (notes.collect(), errors.collect())
}
