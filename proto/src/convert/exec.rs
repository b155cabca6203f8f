//! Converts what a node prepares for a command.

use mete_model::task::{Exec, Redirect, TaskFile};

use super::faults::{At, Faults};
use super::task::has_no_nul;
use crate::types::v1 as wire;

pub(super) fn read_exec(exec: wire::TaskExec, at: At<'_>, faults: &mut Faults) -> Option<Exec> {
    let paths = exec.paths.iter().flat_map(|(name, file)| [name, file]);
    if !(exec.mete.iter().chain(paths)).all(|word| has_no_nul(word, at, faults)) {
        return None;
    }
    let mut read = Exec::default();
    if let Some(script) = exec.script {
        read.script = Some(read_file(script, at.field("script"), faults)?);
    }
    for file in exec.files {
        read.files.push(read_file(file, at.field("files"), faults)?);
    }
    (read.mete, read.paths, read.slurm) = (exec.mete, exec.paths, exec.slurm);
    read.redirect = Redirect::new(exec.redirect_stdout, exec.redirect_stderr, exec.append);
    Some(read)
}

fn read_file(file: wire::TaskFile, at: At<'_>, faults: &mut Faults) -> Option<TaskFile> {
    let wire::TaskFile { name, text, data } = file;
    if !TaskFile::is_valid_name(&name) || name.contains('\0') {
        faults.add(at, format_args!("'{name:.40}' is not a file name"));
        return None;
    }
    if !data.is_empty() && !text.is_empty() {
        faults.add(at, "must not set both 'text' and 'data'");
        return None;
    }
    let content = if data.is_empty() {
        text.into()
    } else {
        Vec::from(data)
    };
    if content.contains(&0) {
        faults.add(at, "must not contain NUL bytes");
        return None;
    }
    Some(TaskFile::new(name, content))
}

pub(super) fn write_exec(exec: &Exec) -> Option<wire::TaskExec> {
    (!exec.is_empty()).then(|| wire::TaskExec {
        mete: exec.mete.clone(),
        script: exec.script.as_ref().map(write_file),
        files: exec.files.iter().map(write_file).collect(),
        paths: exec.paths.clone(),
        slurm: exec.slurm,
        redirect_stdout: exec.redirect.stdout,
        redirect_stderr: exec.redirect.stderr,
        append: exec.redirect.append,
    })
}

fn write_file(file: &TaskFile) -> wire::TaskFile {
    let name = file.name.clone();
    let (text, data) = match String::from_utf8(file.content.clone()) {
        Ok(text) => (text, Vec::new()),
        Err(error) => (String::new(), error.into_bytes()),
    };
    let data = data.into();
    wire::TaskFile { name, text, data }
}
