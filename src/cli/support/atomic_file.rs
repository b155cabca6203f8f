//! Atomic file output: writes a temporary file, syncs it and renames it into place.

use std::fs::{File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use mete_cli::error::{CliError, Outcome};
use mete_model::Code;
use tempfile::{NamedTempFile, TempPath};

/// An output file or stdout.
#[derive(Debug)]
pub struct Target {
    /// `None` = stdout.
    path: Option<PathBuf>,
    force: bool,
    /// The command line to use in suggestions.
    command: &'static str,
}

impl Target {
    /// A file, or `-` for stdout.
    ///
    /// # Errors
    /// `ALREADY_EXISTS` without `force`; `FILE` if the path is not a regular file.
    pub fn new(file: &Path, force: bool, command: &'static str) -> Outcome<Self> {
        let path = (file.as_os_str() != "-").then(|| file.to_owned());
        let target = Self {
            path,
            force,
            command,
        };
        target.check()?;
        Ok(target)
    }

    /// It goes to stdout.
    #[must_use]
    pub fn is_stdout(&self) -> bool {
        self.path.is_none()
    }

    /// The name to use in messages.
    #[must_use]
    pub fn name(&self) -> String {
        let path = self.path.as_ref();
        path.map_or("stdout".to_owned(), |path| path.display().to_string())
    }

    /// Refuses to overwrite an existing file without `force`.
    fn check(&self) -> Outcome {
        match &self.path {
            // Never replace a pipe or a device, even with `force`.
            Some(path) if path.metadata().is_ok_and(|metadata| !metadata.is_file()) => {
                let message = format!("{} exists and is not a regular file", path.display());
                Err(CliError::new(Code::File, message)
                    .next(format!("{} FILE", self.command), "write to a regular file")
                    .next(format!("{} - > …", self.command), "redirect stdout to it"))
            }
            Some(path) if !self.force && path.symlink_metadata().is_ok() => {
                let message = format!("{} already exists", path.display());
                Err(CliError::new(Code::AlreadyExists, message).next("--force", "overwrite it"))
            }
            _ => Ok(()),
        }
    }

    /// Begins to write.
    ///
    /// # Errors
    /// `FILE`.
    pub fn begin(&self) -> Outcome<Output<'_>> {
        let Some(path) = &self.path else {
            return Ok(Output::Stdout);
        };
        let mut name = path.file_name().unwrap_or_default().to_owned();
        name.push(format!(".{}.new", std::process::id()));
        let unfinished = path.with_file_name(name);
        // The contents are sensitive: use mode 0600, and never write through an existing link or
        // file.
        drop(std::fs::remove_file(&unfinished));
        let create = || {
            let file = OpenOptions::new()
                .write(true)
                .create_new(true)
                .mode(0o600)
                .open(&unfinished)?;
            TempPath::try_from_path(&unfinished).map(|path| NamedTempFile::from_parts(file, path))
        };
        let file = create().map_err(|error| CliError::file("write", &unfinished, &error))?;
        Ok(Output::File(file, self))
    }
}

/// An output in progress.
#[derive(Debug)]
pub enum Output<'a> {
    /// Written directly.
    Stdout,
    /// Written to a temporary file, which is deleted on drop.
    File(NamedTempFile, &'a Target),
}

impl Output<'_> {
    /// Appends bytes.
    ///
    /// # Errors
    /// `FILE`.
    pub fn write(&mut self, bytes: &[u8]) -> Outcome {
        let (result, path) = match self {
            Self::Stdout => (std::io::stdout().write_all(bytes), Path::new("stdout")),
            Self::File(file, _) => (file.as_file().write_all(bytes), file.path()),
        };
        result.map_err(|error| CliError::file("write", path, &error))
    }

    /// Syncs the file and renames it into place.
    ///
    /// # Errors
    /// `FILE`; `ALREADY_EXISTS` if the target appeared in the meantime.
    pub fn finish(self) -> Outcome {
        let Self::File(
            file,
            target @ Target {
                path: Some(path), ..
            },
        ) = self
        else {
            let flushed = std::io::stdout().flush();
            return flushed.map_err(|error| CliError::file("write", Path::new("stdout"), &error));
        };
        let failed = |path: &Path, error: std::io::Error| CliError::file("complete", path, &error);
        file.as_file()
            .sync_all()
            .map_err(|error| failed(file.path(), error))?;
        target.check()?;
        file.persist(path)
            .map_err(|error| failed(path, error.error))?;
        let parent = path
            .parent()
            .filter(|parent| !parent.as_os_str().is_empty());
        let parent = parent.unwrap_or(Path::new("."));
        let synced = File::open(parent).and_then(|directory| directory.sync_all());
        synced.map_err(|error| failed(parent, error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unfinished_file_is_removed() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("backup");
        let names = || -> Vec<String> {
            let entries = std::fs::read_dir(directory.path()).expect("a directory");
            let names = entries.flatten().map(|entry| entry.file_name());
            names
                .map(|name| name.to_string_lossy().into_owned())
                .collect()
        };
        let target = Target::new(&path, false, "mete x").expect("nothing is there");
        let mut out = target.begin().expect("a file");
        out.write(b"half").expect("written");
        assert_eq!(
            names(),
            [format!("backup.{}.new", std::process::id())],
            "not under its name yet"
        );
        drop(out);
        assert!(names().is_empty(), "{:?}", names());

        // An existing entry with the temporary name is not written through.
        let own = directory.path().join("own");
        std::fs::write(&own, "kept").expect("written");
        let planted = format!("backup.{}.new", std::process::id());
        std::os::unix::fs::symlink(&own, directory.path().join(planted)).expect("a link");
        let mut out = target.begin().expect("a file");
        out.write(b"whole").expect("written");
        out.finish().expect("complete");
        assert_eq!(std::fs::read(&own).expect("its file"), b"kept");
        assert_eq!(std::fs::read(&path).expect("its file"), b"whole");
        let again = Target::new(&path, false, "mete x")
            .map(drop)
            .expect_err("it is there");
        assert_eq!(&*again.code, Code::AlreadyExists.as_str());
    }
}
