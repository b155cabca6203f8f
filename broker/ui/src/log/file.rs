//! Reads a job's output file through a file system that this machine shares with the nodes.

use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use mete_proto::batch::v1::{Element, JobState};

use super::{MAX_BYTES, Part, plain_text};

/// How far the clocks of the file server and the cluster may differ.
const MAX_CLOCK_SKEW_MS: u64 = 60_000;

/// Blocks. `element` must have been fetched before, so that an ended job's last output is read.
pub(super) fn read(path: &str, element: &Element, position: &str) -> Part {
    let offset = position.parse().unwrap_or(0);
    let part = read_from(Path::new(path), element, offset).unwrap_or_else(|error| Part {
        position: position.to_owned(),
        note: format!("This machine cannot read the file: {error}. Look for it on the job's node."),
        ..Part::default()
    });
    Part {
        file: path.to_owned(),
        ..part
    }
}

fn read_from(path: &Path, element: &Element, offset: u64) -> io::Result<Part> {
    let ended = ![JobState::Pending, JobState::Running].contains(&element.state());
    // Until the task starts, the file may hold an earlier run's output.
    if element.started_ms == 0 && !ended {
        return Ok(Part::default());
    }
    if path.is_relative() {
        return Ok(Part::last(
            "The file is in the task's own directory on its node.",
        ));
    }
    // Opening a FIFO would block.
    if !fs::metadata(path)?.is_file() {
        return Ok(Part::last(
            "There is nothing to read: this is a device or a pipe.",
        ));
    }
    let mut file = File::open(path)?;
    // NFS refreshes its cached attributes on open.
    let metadata = file.metadata()?;
    let modified_ms = metadata
        .mtime()
        .saturating_mul(1000)
        .saturating_add(metadata.mtime_nsec() / 1_000_000);
    let modified_ms = u64::try_from(modified_ms).unwrap_or(0);
    let since_ms = match element.started_ms {
        0 => element.ended_ms,
        started_ms => started_ms,
    };
    if modified_ms + MAX_CLOCK_SKEW_MS < since_ms {
        return Err(io::Error::other("the one here is older than the job"));
    }
    let (offset, marker) = if offset > metadata.len() {
        (0, "\n-- the file was truncated --\n")
    } else {
        (offset, "")
    };
    let start = offset.max(metadata.len().saturating_sub(MAX_BYTES as u64));
    let mut bytes = Vec::new();
    file.seek(SeekFrom::Start(start))?;
    file.take(metadata.len() - start).read_to_end(&mut bytes)?;
    if !ended {
        // The rest of the last character may not be written yet.
        let unfinished = bytes
            .utf8_chunks()
            .last()
            .map_or(0, |it| it.invalid().len());
        bytes.truncate(bytes.len() - unfinished);
    }
    let mut part = Part {
        text: marker.to_owned() + &plain_text(&bytes, start - offset),
        position: (start + bytes.len() as u64).to_string(),
        ended,
        ..Part::default()
    };
    if ended && element.ended_ms > 0 && modified_ms > element.ended_ms {
        "The file changed after this job ended, so it may hold another job's output."
            .clone_into(&mut part.note);
    }
    Ok(part)
}

#[cfg(test)]
mod tests {
    use mete_cli::output::display;

    use super::*;

    fn element(state: JobState, at_ms: u64) -> Element {
        Element {
            state: state.into(),
            started_ms: at_ms,
            ended_ms: at_ms,
            ..Element::default()
        }
    }

    #[test]
    fn follows_truncation_and_bursts() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let (path, mut position) = (file.path().to_string_lossy(), String::new());
        let mut next = |content: &[u8]| {
            fs::write(&file, content).expect("written");
            let part = read(&path, &element(JobState::Running, 1), &position);
            position = part.position;
            part.text
        };
        assert_eq!(next(b"Gr\xc3"), "Gr");
        assert_eq!(next("Größe".as_bytes()), "öße");
        assert_eq!(next(b"a"), "\n-- the file was truncated --\na");
        let burst = next(&vec![b'a'; 1 + 1024 + MAX_BYTES]);
        assert_eq!(burst.trim_end_matches('a'), "\n-- 1 KiB left out --\n");
    }

    #[test]
    fn notes_unrelated_file() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let (path, now) = (file.path().to_string_lossy(), display::now().0);
        for (path, at_ms, note) in [
            (&*path, now + 3_600_000, "older than the job"),
            (&*path, now - 10_000, "changed after this job ended"),
            ("/dev/zero", now, "a device"),
            ("Cargo.toml", 1, "the task's own directory"),
        ] {
            let part = read(path, &element(JobState::Completed, at_ms), "");
            assert!(part.note.contains(note), "{path}: {}", part.note);
            assert_eq!(part.text, "");
        }
    }
}
