//! Strict parser for job traces in the Standard Workload Format. Errors name the line.

use std::collections::BTreeMap;
use std::path::Path;

use mete_cli::error::{CliError, Outcome};
use mete_model::Code;

use super::baseline::Job;

/// Numbers on a line.
const COLUMNS: usize = 18;

/// Processors of one job.
const MAX_PROCESSORS: u64 = 10_000;

/// A trace.
#[derive(Clone, Debug, Default)]
pub(super) struct Trace {
    /// In the order of their submission, widths in processors.
    pub(super) jobs: Vec<Job>,
    /// Users, in the order of their first job.
    pub(super) roles: Vec<String>,
    /// Jobs that were skipped because they have no run time.
    pub(super) skipped: usize,
    /// Jobs that were truncated to their time limit.
    pub(super) truncated: usize,
}

impl Trace {
    /// Processors of the smallest cluster that can run every job.
    pub(super) fn widest(&self) -> u64 {
        self.jobs.iter().map(|job| job.width).max().unwrap_or(0)
    }

    /// Divides the processors among the roles in proportion to their total work.
    pub(super) fn guarantees(&self, processors: u64) -> Vec<u64> {
        let mut work = vec![0_u128; self.roles.len()];
        for job in &self.jobs {
            work[job.role] += u128::from(job.width) * u128::from(job.runtime);
        }
        let total = work.iter().sum::<u128>().max(1);
        let (mut sum, mut given) = (0, 0);
        let parts = work.into_iter().map(|work| {
            sum += work;
            // Round the running sum, so that the parts add up to the whole.
            let upto = sum * u128::from(processors) / total;
            let upto = u64::try_from(upto).unwrap_or(processors);
            upto - std::mem::replace(&mut given, upto)
        });
        parts.collect()
    }
}

/// Reads a trace; `speed` seconds of it are one second.
///
/// # Errors
/// The file cannot be read, a line is not of this format, or nothing ran.
pub(super) fn read(path: &Path, speed: u64) -> Outcome<Trace> {
    let text =
        std::fs::read_to_string(path).map_err(|error| CliError::file("read", path, &error))?;
    let mut trace = Trace::default();
    let mut known: BTreeMap<u64, usize> = BTreeMap::new();
    let lines = text.lines().enumerate();
    for (at, line) in lines.filter(|(_, line)| !line.starts_with(';') && !line.trim().is_empty()) {
        let line = Line {
            path,
            at: at + 1,
            cells: line.split_whitespace().collect(),
        };
        line.check()?;
        let submitted = line.number(2)?.unwrap_or(0);
        let ran = line.number(4)?;
        let time_limit = line.number(9)?;
        let width = line.number(8)?.or(line.number(5)?);
        let user = line.number(12)?.unwrap_or(0);
        let (Some(ran), Some(width)) = (ran, width.filter(|width| *width > 0)) else {
            trace.skipped += 1;
            continue;
        };
        if width > MAX_PROCESSORS {
            return Err(line.error(&format!("{width} processors; at most {MAX_PROCESSORS}")));
        }
        trace.truncated += usize::from(time_limit.is_some_and(|time_limit| time_limit < ran));
        let next = known.len();
        let role = *known.entry(user).or_insert_with(|| {
            trace.roles.push(format!("user-{user}"));
            next
        });
        let span = |seconds: u64| (seconds * 1000 / speed).max(1);
        trace.jobs.push(Job {
            role,
            at: submitted * 1000 / speed,
            width,
            runtime: span(ran.min(time_limit.unwrap_or(ran))),
            expected: span(time_limit.unwrap_or(ran)),
            priority: 0,
        });
    }
    if trace.jobs.is_empty() {
        let message = format!("{} has no job that ran", path.display());
        return Err(CliError::new(Code::Usage, message));
    }
    trace.jobs.sort_by_key(|job| job.at);
    Ok(trace)
}

struct Line<'a> {
    path: &'a Path,
    at: usize,
    cells: Vec<&'a str>,
}

impl Line<'_> {
    fn check(&self) -> Outcome {
        if self.cells.len() == COLUMNS {
            return Ok(());
        }
        Err(self.error(&format!("{} numbers, expected {COLUMNS}", self.cells.len())))
    }

    fn error(&self, what: &str) -> CliError {
        let message = format!("{}, line {}: {what}", self.path.display(), self.at);
        CliError::new(Code::Usage, message)
            .detail("expected the Standard Workload Format: 18 numbers for each job")
    }

    /// The whole number in a column, counted from 1; `None` = -1, not known.
    fn number(&self, column: usize) -> Outcome<Option<u64>> {
        let text = self.cells.get(column - 1).copied().unwrap_or_default();
        if text == "-1" {
            return Ok(None);
        }
        let number = text.parse::<u32>().map(|number| Some(u64::from(number)));
        number.map_err(|_| {
            self.error(&format!(
                "'{text}' in column {column} is not a whole number"
            ))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Outcome<Trace> {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("jobs.swf");
        std::fs::write(&path, text).expect("written");
        read(&path, 10)
    }

    #[test]
    fn skips_jobs_without_runtime() {
        let trace = parse(
            "; Version: 2.2\n\
             1 0 5 100 4 99.5 -1 4 200 -1 1 7 1 -1 -1 1 -1 -1\n\
             2 50 5 -1 4 -1 -1 4 200 -1 -1 7 1 -1 -1 1 -1 -1\n\
             3 60 5 300 2 -1 -1 -1 200 -1 1 9 1 -1 -1 1 -1 -1\n",
        );
        let trace = trace.expect("a trace");
        assert_eq!((trace.skipped, trace.truncated), (1, 1));
        assert_eq!(trace.roles, ["user-7", "user-9"]);
        let jobs = trace.jobs.iter();
        let jobs: Vec<_> = jobs
            .map(|job| (job.role, job.at, job.width, job.runtime, job.expected))
            .collect();
        assert_eq!(
            jobs,
            [(0, 0, 4, 10_000, 20_000), (1, 6_000, 2, 20_000, 20_000)]
        );
        assert_eq!(trace.widest(), 4);
        assert_eq!(trace.guarantees(5), [2, 3]);
    }

    #[test]
    fn errors_name_the_line() {
        let error = |text: &str| parse(text).expect_err("refused").to_string();
        assert!(error("; head\n1 2 3\n").contains("line 2: 3 numbers"));
        let line = "1 0 5 1h 4 9 -1 4 200 -1 1 7 1 -1 -1 1 -1 -1";
        assert!(error(line).contains("'1h' in column 4"));
        assert!(error("; nothing").contains("no job"));
    }
}
