//! Parses job dependencies in Slurm's `--dependency` syntax.
//!
//! `afterok:train-41,afterany:prep-3/0-4` waits for both jobs; with `?` instead of the comma, for
//! either. A job is named by its id or number, and its elements by `/7` or `/0-4`.

use std::fmt;
use std::str::FromStr;

const MAX_CONDITIONS: usize = 1_000;

/// The state that the other job must reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum After {
    /// It has started, or ended without running.
    Begun,
    /// It has ended.
    Any,
    /// It has ended and all its elements succeeded.
    Ok,
    /// It has ended and some element did not succeed.
    NotOk,
    /// Each element waits for the success of the element with the same index.
    Corresponding,
}

const WORDS: [(&str, After); 5] = [
    ("after", After::Begun),
    ("afterany", After::Any),
    ("afterok", After::Ok),
    ("afternotok", After::NotOk),
    ("aftercorr", After::Corresponding),
];

impl After {
    fn word(self) -> &'static str {
        let known = WORDS.iter().find(|(_, after)| *after == self);
        known.map_or("afterany", |(word, _)| word)
    }
}

/// One condition of a dependency.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Condition {
    /// A condition on another job.
    Job {
        /// The state that it must reach.
        after: After,
        /// Its id; until the dependency is resolved, the name as the user wrote it.
        job: String,
        /// The inclusive index range of the elements that count; `None` for the whole job.
        elements: Option<(u32, u32)>,
        /// Delay after its start; only with [`After::Begun`].
        minutes: u32,
    },
    /// All earlier jobs with the same name and user have ended.
    Singleton,
}

/// What a job waits for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Dependency {
    /// In the order in which they were written.
    pub conditions: Vec<Condition>,
    /// Any one condition suffices; otherwise all must hold.
    pub any: bool,
}

/// Why a dependency is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0}; use afterok:JOB, after, afterany, afternotok, aftercorr or singleton, joined by \
     ',' (all) or '?' (any)"
)]
pub struct BadDependency(pub(crate) String);

impl fmt::Display for Condition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self::Job {
            after,
            job,
            elements,
            minutes,
        } = self
        else {
            return f.write_str("singleton");
        };
        write!(f, "{}:{job}", after.word())?;
        match elements {
            Some((first, last)) if first == last => write!(f, "/{first}")?,
            Some((first, last)) => write!(f, "/{first}-{last}")?,
            None => {}
        }
        if *minutes > 0 {
            write!(f, "+{minutes}")?;
        }
        Ok(())
    }
}

impl fmt::Display for Dependency {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let between = if self.any { "?" } else { "," };
        for (at, condition) in self.conditions.iter().enumerate() {
            write!(f, "{}{condition}", if at == 0 { "" } else { between })?;
        }
        Ok(())
    }
}

impl Dependency {
    /// Whether any condition is `aftercorr`.
    pub fn is_per_element(&self) -> bool {
        let wanted = After::Corresponding;
        let is_aftercorr =
            |it: &Condition| matches!(it, Condition::Job { after, .. } if *after == wanted);
        self.conditions.iter().any(is_aftercorr)
    }
}

impl FromStr for Dependency {
    type Err = BadDependency;

    fn from_str(text: &str) -> Result<Self, BadDependency> {
        let mut read = Self {
            any: text.contains('?'),
            conditions: Vec::new(),
        };
        if text.is_empty() {
            return Ok(read);
        }
        if read.any && text.contains(',') {
            return Err(BadDependency(format!(
                "'{text}' has both ',' and '?', which cannot be combined"
            )));
        }
        for part in text.split([',', '?']) {
            read_part(part.trim(), &mut read.conditions)?;
            if read.conditions.len() > MAX_CONDITIONS {
                return Err(BadDependency(format!(
                    "more than {MAX_CONDITIONS} conditions"
                )));
            }
        }

        if read.any && read.is_per_element() {
            return Err(BadDependency(
                "aftercorr cannot be combined with '?'".to_owned(),
            ));
        }
        Ok(read)
    }
}

/// Parses one part. `afterok:1:2` yields two conditions.
fn read_part(part: &str, conditions: &mut Vec<Condition>) -> Result<(), BadDependency> {
    if part == "singleton" {
        conditions.push(Condition::Singleton);
        return Ok(());
    }
    let bad = |what: &str| BadDependency(format!("'{part}' {what}"));
    let (word, jobs) = part.split_once(':').ok_or_else(|| bad("names no job"))?;
    let known = WORDS.iter().find(|(known, _)| *known == word);
    let (_, after) =
        known.ok_or_else(|| BadDependency(format!("unknown dependency type '{word}'")))?;
    for job in jobs.split(':') {
        let (job, minutes) = match job.split_once('+') {
            Some((job, minutes)) => (
                job,
                minutes.parse().map_err(|_| bad("has invalid minutes"))?,
            ),
            None => (job, 0),
        };
        if minutes > 0 && *after != After::Begun {
            return Err(bad("has a delay, which only 'after' accepts"));
        }
        let (job, elements) = elements(job).ok_or_else(|| bad("has an invalid element range"))?;
        if job.is_empty() {
            return Err(bad("names no job"));
        }
        if elements.is_some() && *after == After::Corresponding {
            return Err(bad("has an element range, which aftercorr does not accept"));
        }
        conditions.push(Condition::Job {
            after: *after,
            job: job.to_owned(),
            elements,
            minutes,
        });
    }
    Ok(())
}

/// `train-41/0-4`, and Slurm's `41_7`.
fn elements(text: &str) -> Option<(&str, Option<(u32, u32)>)> {
    let digits = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    let (job, range) = match (text.split_once('/'), text.rsplit_once('_')) {
        (Some((job, range)), _) => (job, range),
        (None, Some((job, index))) if digits(job) && digits(index) => (job, index),
        (None, _) => return Some((text, None)),
    };
    let (first, last) = range.split_once('-').unwrap_or((range, range));
    let range = (first.parse().ok()?, last.parse().ok()?);
    (range.0 <= range.1).then_some((job, Some(range)))
}
