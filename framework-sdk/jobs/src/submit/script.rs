//! Parses job scripts with directives in comments, `#BATCH` for mete's flags and `#SBATCH` for
//! Slurm's options, which the [`Submitter`] hands to `sbatch`.

use std::path::Path;

use clap::Parser;

use mete_common::text_file;
use mete_proto::batch::v1::JobSpec;
use mete_sdk::model::Code;

use super::flags::JobFlags;
use super::{Outcome, SubmitError, Submitter, absolute, job};
use crate::limits::MAX_SCRIPT_BYTES;
use crate::submit::directives::{directives, foreign};

/// The flags of a directive.
#[derive(Debug, Parser)]
#[command(no_binary_name = true, disable_help_flag = true)]
struct DirectiveFlags {
    #[command(flatten)]
    job: JobFlags,
}

/// Whether a file starts with a shebang.
#[must_use]
pub fn is_script(content: impl AsRef<[u8]>) -> bool {
    content.as_ref().starts_with(b"#!")
}

/// Reads a script, which may have any encoding, or a job file.
pub(super) fn load(path: &Path, kind: &str) -> Outcome<Vec<u8>> {
    let bytes = text_file::read_bytes(path, kind, MAX_SCRIPT_BYTES as u64)?;
    Ok(text_file::without_mark(&bytes).to_vec())
}

/// Builds a job from a script and its directives. The script's name is the command's first word.
///
/// # Errors
/// `USAGE` with the line of a mistake.
pub fn read(path: &Path, bytes: &[u8], submitter: Submitter) -> Outcome<JobSpec> {
    let text = &*String::from_utf8_lossy(bytes);
    let name = path
        .file_name()
        .map(|name| name.to_string_lossy().into_owned());
    let name = name.unwrap_or_else(|| "script".to_owned());
    let stem = name
        .rsplit_once('.')
        .map_or(name.as_str(), |(stem, _)| stem);
    let mut spec = JobSpec {
        script: bytes.to_vec().into(),
        command: vec![name.clone()],
        ..JobSpec::default()
    };
    job::name_after(&mut spec, stem);
    let faulty = |fault: String| {
        let message = format!("{}, {fault}", path.display());
        SubmitError::new(Code::Usage, message)
    };
    if text
        .split_once('\n')
        .is_some_and(|(first, _)| first.ends_with('\r'))
    {
        let fault = "line 1: the line ends with CR LF, which a shell cannot parse; save the \
                     script with Unix line endings";
        return Err(faulty(fault.to_owned()));
    }
    let has_sbatch = !directives(text, "#SBATCH").map_err(faulty)?.is_empty();
    let warn =
        |line, what: &str| (submitter.warn)(&format!("{}, line {line}: {what}", path.display()));
    if let Some((line, mark)) = foreign(text) {
        warn(
            line,
            &format!("{mark} lines are ignored; write #SBATCH or #BATCH lines"),
        );
    }
    let mut lines = Vec::new();
    for directive in directives(text, "#BATCH").map_err(faulty)? {
        let line = directive.line;
        if directive.late {
            let fault =
                format!("line {line}: #BATCH must be unindented and come before the first command");
            return Err(faulty(fault));
        }
        if has_sbatch {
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
        lines.push(flags);
    }
    if has_sbatch {
        let own = lines.iter().rev().find_map(|it| it.needs.export_all);
        let exports_none = submitter.export_all.or(own) == Some(false);
        let notes;
        (spec, notes) = (submitter.sbatch)(path, bytes, exports_none).map_err(faulty)?;
        for note in notes {
            (submitter.warn)(&format!("{}, {note}", path.display()));
        }
        // Its --export has chosen the variables.
        spec.export_all.get_or_insert(false);
    }
    lines.iter().try_for_each(|flags| take(flags, &mut spec))?;
    Ok(spec)
}

/// Applies one directive's flags to the spec.
fn take(flags: &JobFlags, spec: &mut JobSpec) -> Outcome {
    job::apply(flags, spec);

    spec.environment
        .extend(flags.needs.environment.iter().cloned());
    if let Some(directory) = &flags.needs.chdir {
        spec.working_directory = absolute(directory)?.display().to_string();
    }
    Ok(())
}

/// Parses the words of one `#BATCH` line.
pub fn parse(words: impl Iterator<Item = String>) -> Result<JobFlags, String> {
    let lines = DirectiveFlags::try_parse_from(words).map_err(|error| {
        let text = error.to_string();
        let first = text.lines().next().unwrap_or_default();
        first.trim_start_matches("error: ").to_owned()
    })?;
    Ok(lines.job)
}
