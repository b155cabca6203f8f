//! Divides a step among the components of a heterogeneous job. In any other job, the parts of
//! `srun A : B` take consecutive nodes.

use std::ops::Range;

use mete_jobs::submit::export::Environment;

use super::settings::Settings;
use crate::options::Options;
use crate::table::Command;

/// The options that a part takes over from the one before.
const INHERITED: [&str; 6] = [
    "chdir",
    "export",
    "overlap",
    "preserve-env",
    "task-epilog",
    "task-prolog",
];

/// The tasks of a step in one component.
#[derive(Debug)]
pub struct Part {
    /// Its options and command.
    pub settings: Settings,
    /// The positions of the component's nodes in the job; `None` = all.
    pub(super) nodes: Option<Range<usize>>,
    /// With the component's values under the ordinary names.
    pub(super) environment: Environment,
    pub(super) group: usize,
}

impl Part {
    /// Gives its tasks the variables of a job that the caller is not in.
    pub fn add_variables(&mut self, job: &Environment) {
        self.environment.extend(select(job, self.group));
    }
}

/// The groups of words between `:`.
pub fn segments(words: &[String]) -> impl Iterator<Item = &[String]> {
    words.split(|word| word == ":")
}

/// The positions of each component's nodes.
fn components(
    words: &[String],
    environment: &Environment,
) -> Result<Vec<Option<Range<usize>>>, String> {
    let size = |group: usize| {
        environment
            .get(&format!("SLURM_JOB_NUM_NODES_HET_GROUP_{group}"))?
            .parse::<usize>()
            .ok()
    };
    let mut sizes: Vec<usize> = (0..usize::MAX).map_while(size).collect();
    if sizes.is_empty() {
        if segments(words).count() == 1 {
            return Ok(vec![None]);
        }
        for segment in segments(words) {
            let (options, _) = Options::parse(Command::Srun, segment, &Environment::new())?;
            sizes.push(options.count("nodes")?.unwrap_or(1) as usize);
        }
    }
    let mut end = 0;
    let range = |size: usize| {
        end += size;
        Some(end - size..end)
    };
    Ok(sizes.into_iter().map(range).collect())
}

/// Replaces each variable that differs among the components with its value in one of them.
fn select(environment: &Environment, group: usize) -> Environment {
    let mut own = environment.clone();
    let each = || {
        environment
            .iter()
            .filter_map(|(name, value)| Some((name.rsplit_once("_HET_GROUP_")?, value)))
    };
    each().for_each(|((name, _), _)| drop(own.remove(name)));
    let values = each().filter(|((_, number), _)| number.parse() == Ok(group));
    own.extend(values.map(|((name, _), value)| (name.to_owned(), value.clone())));
    // All tasks have the id of the first component.
    if let Some(leader) = environment.get("SLURM_JOB_ID_HET_GROUP_0") {
        own.insert("SLURM_JOB_ID".to_owned(), leader.clone());
    }
    own
}

/// Parses a list such as `0,2-3`.
fn groups(list: &str, count: usize) -> Option<Vec<usize>> {
    let mut all = Vec::new();
    for item in list.trim_matches(['[', ']']).split(',') {
        let (first, last) = item.split_once('-').unwrap_or((item, item));
        let last = last.parse::<usize>().ok().filter(|it| *it < count)?;
        all.extend(first.parse::<usize>().ok().filter(|it| *it <= last)?..=last);
    }
    Some(all)
}

/// Reads the arguments of `srun` in a job, whose variables supply defaults. A segment without a
/// command runs that of the next. The options in `ignored` are left out.
///
/// # Errors
/// An option is invalid, or the job lacks a component.
pub fn parts(
    words: &[String],
    environment: &Environment,
    ignored: &[&str],
) -> Result<Vec<Part>, String> {
    let (components, mut chosen) = (components(words, environment)?, Vec::new());
    let (mut next, mut inherited) = (0, Options::new(Command::Srun));
    for segment in segments(words) {
        let (mut options, _) = Options::parse(Command::Srun, segment, environment)?;
        let list = options
            .get("het-group")
            .map_or_else(|| next.to_string(), str::to_owned);
        let count = components.len();
        let groups = groups(&list, count).ok_or_else(|| {
            format!("Attempt to run a job step with het group value of {list}, but the job has {count} component(s)")
        })?;
        next = groups.last().map_or(next, |last| last + 1);
        options.inherit(&inherited);
        inherited = options.only(&INHERITED);
        chosen.extend(
            groups
                .into_iter()
                .map(|group| (group, segment, inherited.clone())),
        );
    }
    let (mut parts, mut command) = (Vec::new(), Vec::new());
    for (at, (group, segment, inherited)) in chosen.iter().enumerate().rev() {
        if chosen[..at].iter().any(|it| it.0 == *group) {
            return Err("a step must name each het group once".to_owned());
        }
        let environment = select(environment, *group);
        let (mut options, own) = Options::parse(Command::Srun, segment, &environment)?;
        options.inherit(inherited);
        ignored.iter().for_each(|name| options.remove(name));
        command = if own.is_empty() { command } else { own };
        parts.push(Part {
            settings: Settings::new(options, command.clone())?,
            nodes: components[*group].clone(),
            environment,
            group: *group,
        });
    }
    // As in Slurm, ranks follow the order of the components.
    parts.sort_by_key(|it| it.group);
    Ok(parts)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parts_of(line: &str) -> Result<Vec<Part>, String> {
        let job =
            "JOB_NUM_NODES_HET_GROUP_0=1 JOB_NUM_NODES_HET_GROUP_1=2 NTASKS=4 NTASKS_HET_GROUP_0=4";
        let job = job.split(' ').filter_map(|it| it.split_once('='));
        let job = job.map(|(name, value)| (format!("SLURM_{name}"), value.to_owned()));
        let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
        parts(&words, &job.collect(), &[])
    }

    #[test]
    fn components_have_their_own_defaults() {
        for line in ["a : b", "--het-group=0-1 a", "-l : b"] {
            let parts = parts_of(line).expect(line);
            let summary = parts
                .iter()
                .map(|it| (it.nodes.clone(), it.settings.options.get("ntasks")));
            assert_eq!(
                Vec::from_iter(summary),
                [(Some(0..1), Some("4")), (Some(1..3), None)]
            );
        }
        for line in ["a : b : c", "--het-group=1 a : --het-group=1 b", "a :"] {
            assert!(parts_of(line).is_err(), "{line}");
        }
    }
}
