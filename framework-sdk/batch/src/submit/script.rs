//! Parses job scripts with directives in comments, `#BATCH` for mete's flags and `#SBATCH` for
//! Slurm's options, and rewrites the latter as the former.

use std::path::Path;

use clap::Parser;
use mete_proto::batch::v1::JobSpec;
use mete_sdk::model::Code;

use super::flags::JobFlags;
use super::{Outcome, SubmitError, Submitter, absolute, job, slurm};
use crate::slurm::directives::{directives, foreign};

/// How many more unsupported lines an error lists after the first.
const MAX_LISTED_LINES: usize = 3;

/// The flags of a directive.
#[derive(Debug, Parser)]
#[command(no_binary_name = true, disable_help_flag = true)]
struct DirectiveFlags {
    #[command(flatten)]
    job: JobFlags,
}

/// Whether the text starts with a shebang.
#[must_use]
pub fn is_script(text: &str) -> bool {
    text.starts_with("#!")
}

/// Builds a job from a script and its directives. The script's name is the command's first word.
///
/// # Errors
/// `USAGE` with the line of a mistake; unless `lenient`, `UNSUPPORTED` with the `#SBATCH` lines
/// that cannot be translated.
pub fn read(path: &Path, text: &str, lenient: bool, submitter: Submitter) -> Outcome<JobSpec> {
    let name = path
        .file_name()
        .map(|name| name.to_string_lossy().into_owned());
    let name = name.unwrap_or_else(|| "script".to_owned());
    let stem = name
        .rsplit_once('.')
        .map_or(name.as_str(), |(stem, _)| stem);
    let mut spec = JobSpec {
        script: text.to_owned(),
        command: vec![name.clone()],
        ..JobSpec::default()
    };
    job::name_after(&mut spec, stem);
    let faulty = |fault: String| {
        let sentence = format!("{}, {fault}", path.display());
        SubmitError::new(Code::Usage, sentence)
    };
    if text
        .split_once('\n')
        .is_some_and(|(first, _)| first.ends_with('\r'))
    {
        let fault = "line 1: the line ends with CR LF, which a shell cannot parse; save the \
                     script with Unix line endings";
        return Err(faulty(fault.to_owned()));
    }
    let theirs = translate(path, text, submitter)?;
    if let Some(theirs) = &theirs {
        report(path, theirs, lenient, submitter.warn)?;
        if let Some(whole) = theirs.job.clone() {
            spec = JobSpec {
                script: spec.script,
                command: spec.command,
                ..whole
            };
            if spec.name.is_empty() {
                job::name_after(&mut spec, stem);
            }
        } else {
            let flags = theirs
                .job_flags()
                .map_err(|fault| faulty(format!("#SBATCH: {fault}")))?;
            spec.environment.extend(theirs.environment.clone());
            take(&flags, &mut spec)?;
        }
    }
    let warn =
        |line, what: &str| (submitter.warn)(&format!("{}, line {line}: {what}", path.display()));
    if let Some((line, mark)) = foreign(text) {
        warn(
            line,
            &format!("{mark} lines are ignored; write #SBATCH or #BATCH lines"),
        );
    }
    for directive in directives(text, "#BATCH").map_err(faulty)? {
        let line = directive.line;
        if directive.late {
            let fault =
                format!("line {line}: #BATCH must be unindented and come before the first command");
            return Err(faulty(fault));
        }
        if theirs.is_some() {
            warn(
                line,
                "#BATCH applies here, but is a comment to sbatch; write ## to disable it",
            );
        }
        let flags = parse(directive.words.into_iter());
        let flags = flags.map_err(|fault| faulty(format!("line {line}: {fault}")))?;
        if flags.file.is_some() {
            return Err(faulty(format!("line {line}: #BATCH cannot use --file")));
        }
        take(&flags, &mut spec)?;
    }
    Ok(spec)
}

/// Applies one directive's flags to the spec.
fn take(flags: &JobFlags, spec: &mut JobSpec) -> Outcome {
    job::apply(flags, spec);
    if flags.name.is_some() {
        job::keep_name_whole(spec);
    }
    spec.environment
        .extend(flags.needs.environment.iter().cloned());
    if let Some(directory) = &flags.needs.chdir {
        spec.working_directory = absolute(directory)?.display().to_string();
    }
    Ok(())
}

pub(super) fn parse(words: impl Iterator<Item = String>) -> Result<JobFlags, String> {
    let lines = DirectiveFlags::try_parse_from(words).map_err(|error| {
        let text = error.to_string();
        let first = text.lines().next().unwrap_or_default();
        first.trim_start_matches("error: ").to_owned()
    })?;
    Ok(lines.job)
}

/// Translates the `#SBATCH` lines, if there are any.
///
/// # Errors
/// A quote is not closed, or the roles cannot be loaded.
pub fn translate(
    path: &Path,
    text: &str,
    submitter: Submitter,
) -> Outcome<Option<slurm::Translated>> {
    let found = directives(text, "#SBATCH")
        .map_err(|fault| SubmitError::new(Code::Usage, format!("{}, {fault}", path.display())))?;
    if found.is_empty() {
        return Ok(None);
    }
    let roles = (submitter.slurm_roles)()?;
    Ok(Some(slurm::translate(
        text,
        &found,
        &roles,
        submitter.allocations,
    )))
}

/// Reports the translation's notes, and fails on unsupported lines unless `lenient`.
fn report(path: &Path, theirs: &slurm::Translated, lenient: bool, warn: fn(&str)) -> Outcome {
    for said in &theirs.notes {
        warn(&format!("{}, {said}", path.display()));
    }
    let Some((first, others)) = theirs.refused.split_first() else {
        return Ok(());
    };
    if lenient {
        for said in &theirs.refused {
            warn(&format!(
                "{}, {said} (ignored because of --lenient)",
                path.display()
            ));
        }
        return Ok(());
    }
    let sentence = format!("{}, {first}", path.display());
    let mut error = SubmitError::new(Code::Unsupported, sentence);
    for said in others.iter().take(MAX_LISTED_LINES) {
        error = error.fact(said.clone());
    }
    if others.len() > MAX_LISTED_LINES {
        let more = others.len().saturating_sub(MAX_LISTED_LINES);
        error = error.fact(format!("and {more} more: mete batch convert shows them"));
    }
    let command = format!("mete submit --lenient {}", path.display());
    Err(error.next(command, "ignore these lines"))
}

/// Puts all `#BATCH` lines at the position of the first `#SBATCH` line. A script that they cannot
/// express is left as it is.
#[must_use]
pub fn converted(text: &str, theirs: &slurm::Translated) -> String {
    if theirs.job.is_some() {
        return text.to_owned();
    }
    let mut script = String::new();
    let mut open = true;
    for line in text.lines() {
        if !line.starts_with("#SBATCH") {
            script += &format!("{line}\n");
        } else if std::mem::take(&mut open) {
            for flag in theirs.lines().chain(theirs.environment_lines().0) {
                let words: Vec<String> = flag.iter().map(|word| quoted(word)).collect();
                script += &format!("#BATCH {}\n", words.join(" "));
            }
        }
    }
    script
}

fn quoted(word: &str) -> String {
    let plain = |letter: char| letter.is_ascii_alphanumeric() || "-_=.,:/%@+".contains(letter);
    if !word.is_empty() && word.chars().all(plain) {
        word.to_owned()
    } else {
        format!("'{}'", word.replace('\'', "'\\''"))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::submit::SUBMITTER;

    fn read_text(text: &str) -> Outcome<JobSpec> {
        read(Path::new("/srv/run-it.sh"), text, false, SUBMITTER)
    }

    #[test]
    fn an_indented_directive_is_not_read_as_with_slurm_and_that_is_said() {
        let text = "#!/bin/sh\n  #SBATCH --array=0-3\necho\n";
        assert_eq!(read_text(text).expect("a job").array, "");
        let found = directives(text, "#SBATCH").expect("closed quotes");
        let notes = slurm::translate(text, &found, &BTreeMap::new(), true).notes;
        let is_said = |said: &String| said.starts_with("line 2: ") && said.contains("indented");
        assert!(notes.iter().any(is_said), "{notes:?}");
    }

    #[test]
    fn lines_of_a_script_say_what_flags_say() {
        let text = "#!/bin/bash\n# a comment\n#BATCH --cpus 2 --memory 1GiB # enough\n\
                    #BATCH --env 'A=b c' --array 0-9%3\n#BATCHES are no lines of ours\necho\n";
        let spec = read_text(text).expect("a job");
        let shape = spec.shape.expect("a shape");
        assert_eq!((shape.cpu_milli, shape.memory_bytes), (2000, 1 << 30));
        assert_eq!(spec.environment["A"], "b c");
        assert_eq!(
            (spec.array.as_str(), spec.name.as_str()),
            ("0-9%3", "run-it")
        );
        assert_eq!(
            (spec.command, spec.script.as_str()),
            (vec!["run-it.sh".to_owned()], text)
        );
    }

    #[test]
    fn a_name_that_does_not_fit_the_id_is_kept_whole() {
        let (fits, long) = ("n".repeat(64), "n".repeat(65));
        for (given, name, full_name) in [
            (fits.as_str(), fits.as_str(), ""),
            (&long, &fits, &long),
            ("lr=0.1 b", "lr-0.1-b", "lr=0.1 b"),
        ] {
            let spec = read_text(&format!("#!/bin/sh\n#SBATCH -J '{given}'\n")).expect("a job");
            assert_eq!((&*spec.name, &*spec.full_name), (name, full_name));
        }
    }

    #[test]
    fn a_job_keeps_the_whole_name_of_its_script() {
        let spec = read(
            Path::new("d/训练.sh"),
            "#!/bin/sh\ntrue\n",
            false,
            SUBMITTER,
        )
        .expect("a job");
        assert_eq!((&*spec.name, &*spec.full_name), ("job", "训练"));
    }

    #[test]
    fn a_mistake_in_a_line_names_it() {
        for (text, line, what) in [
            ("#!/bin/sh\n#BATCH --cpu 2\n", "line 2", "--cpu"),
            ("#!/bin/sh\r\necho\r\n", "line 1", "CR LF"),
            ("#!/bin/sh\n\n#BATCH --env 'A=1\n", "line 3", "not closed"),
            (
                "#!/bin/sh\necho\n#BATCH --cpus 2\n",
                "line 3",
                "before the first command",
            ),
            ("#!/bin/sh\n#BATCH -f x\n", "line 2", "cannot use --file"),
        ] {
            let error = read_text(text).expect_err(text);
            let (said, code) = (&error.message, error.code);
            assert!(said.contains(line) && said.contains(what), "{said}");
            assert_eq!(code, Code::Usage, "{said}");
        }
    }
}
