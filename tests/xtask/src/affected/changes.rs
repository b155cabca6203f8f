//! Asks git which files a change touches.

use std::fmt;

use anyhow::{Context, Result};

use crate::process::{command, output};

/// Without `--base`, the first of these that exists is the base.
const BASES: [&str; 4] = ["@{upstream}", "origin/HEAD", "main", "HEAD"];

#[derive(Debug)]
pub(super) struct Changes {
    base: String,
    merge_base: String,
    /// Added, changed and removed files, whether committed or not. A renamed one has both names.
    pub(super) files: Vec<String>,
}

impl Changes {
    pub(super) fn since(base: Option<&str>) -> Result<Self> {
        let exists = |name: &&str| {
            let verify = ["rev-parse", "--verify", name];
            (command("git").args(verify).output()).is_ok_and(|it| it.status.success())
        };
        let base = base.or_else(|| BASES.into_iter().find(exists));
        let base = base.context("this is not a git checkout; run `cargo xtask ci` instead")?;
        let git = |args: &[&str]| output(command("git").args(args));
        let merge_base = git(&["merge-base", base, "HEAD"])?.trim().to_owned();
        let changed = git(&["diff", "-z", "--name-only", "--no-renames", &merge_base])?;
        let new = git(&["ls-files", "-z", "--others", "--exclude-standard"])?;
        let files = changed + &new;
        Ok(Self {
            base: base.to_owned(),
            merge_base,
            files: files.split_terminator('\0').map(str::to_owned).collect(),
        })
    }
}

impl fmt::Display for Changes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let since = format!("{:.8}, the merge base with {}", self.merge_base, self.base);
        match self.files.len() {
            0 => write!(f, "nothing to check since {since}; --base names another"),
            1 => write!(f, "1 file has changed since {since}"),
            count => write!(f, "{count} files have changed since {since}"),
        }
    }
}
