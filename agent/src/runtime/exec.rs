//! Turns an [`Exec`](mete_model::task::Exec) into files and a plain argv.

use std::fs::{DirBuilder, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt, fchown, symlink};
use std::path::Path;

use mete_model::task::TaskFile;
use mete_proto::exec::{OOM_COUNTER, SLURM_COMMANDS, SMALL_HEAP, STEP_HELPER, STEPS};

use super::{Launch, login_environment};
use crate::cgroup::{Controller, TaskCgroup};

/// The default `PATH` of a task.
pub(super) const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Writes the files of the launch beside the task's log, and returns the launch that uses them.
pub(super) fn prepare(launch: &Launch, cgroup: &TaskCgroup) -> io::Result<Launch> {
    let mut prepared = launch.clone();
    let exec = std::mem::take(&mut prepared.exec);
    let files = launch.log_directory.with_file_name("files");
    for file in &exec.files {
        write(launch, &files, file)?;
    }
    for (variable, name) in exec.paths {
        let path = files.join(name).display().to_string();
        prepared.environment.insert(variable, path);
    }
    if has_steps(launch) {
        add_step_commands(&mut prepared, exec.slurm)?;
    }
    let mut command = Vec::new();
    if exec.script.is_some() {
        command.extend(login_environment::wrapper(launch));
    }
    if !exec.mete.is_empty() {
        let program = launch.environment.get("METE_PROGRAM");
        command.push(program.map_or("mete", String::as_str).to_owned());
        command.extend(exec.mete);
        let counter = oom_counter(cgroup).map(|path| (OOM_COUNTER.to_owned(), path));
        let heap = (SMALL_HEAP.to_owned(), "1".to_owned());
        prepared
            .environment
            .extend(counter.into_iter().chain([heap]));
    }
    if let Some(script) = &exec.script {
        let directory = launch.log_directory.with_file_name("script");
        command.extend(interpreter(&String::from_utf8_lossy(&script.content)));
        command.push(write(launch, &directory, script)?);
    }
    command.append(&mut prepared.command);
    prepared.command = command;
    Ok(prepared)
}

/// Whether the run can have job steps.
pub(super) fn has_steps(launch: &Launch) -> bool {
    let is_requested = launch.environment.get(STEPS).is_some_and(String::is_empty);
    (launch.exec.slurm || is_requested) && launch.environment.contains_key("METE_PROGRAM")
}

/// Links the step helper and Slurm's commands into a directory on the task's `PATH`, and creates the
/// step directory, which the shim hands to the task's user.
fn add_step_commands(launch: &mut Launch, is_slurm: bool) -> io::Result<()> {
    let program = launch.environment.get("METE_PROGRAM");
    let program = program.ok_or(io::ErrorKind::NotFound)?;
    let bin = launch.log_directory.with_file_name("bin");
    std::fs::create_dir_all(&bin)?;
    std::fs::set_permissions(&bin, Permissions::from_mode(0o755))?;
    for name in SLURM_COMMANDS
        .into_iter()
        .filter(|_| is_slurm)
        .chain([STEP_HELPER])
    {
        match symlink(program, bin.join(name)) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            linked => linked?,
        }
    }
    let steps = bin.with_file_name("steps");
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(&steps)?;
    let path = launch.environment.get("PATH");
    let path = format!("{}:{}", bin.display(), path.map_or(PATH, String::as_str));
    launch.environment.extend([
        ("PATH".to_owned(), path),
        (STEPS.to_owned(), steps.display().to_string()),
        (SMALL_HEAP.to_owned(), "1".to_owned()),
    ]);
    Ok(())
}

/// Writes a file that only the task's user can read and execute, and returns its path.
fn write(launch: &Launch, directory: &Path, file: &TaskFile) -> io::Result<String> {
    std::fs::create_dir_all(directory)?;
    if launch.secure {
        std::fs::set_permissions(directory, Permissions::from_mode(0o711))?;
    }
    let path = directory.join(&file.name);
    let mut options = OpenOptions::new();
    let options = options.write(true).create(true).truncate(true).mode(0o700);
    let mut written = options.open(&path)?;
    written.write_all(&file.content)?;
    if let Some(user) = &launch.user {
        fchown(&written, Some(user.uid), Some(user.gid))?;
    }
    Ok(path.display().to_string())
}

/// The words of a script's `#!` line. Calling the interpreter directly, instead of leaving that to
/// the kernel, also works on a `noexec` mount and with several options in the line.
fn interpreter(script: &str) -> Vec<String> {
    let line = script.lines().next().and_then(|it| it.strip_prefix("#!"));
    let line = line.map(str::trim).filter(|line| !line.is_empty());
    let line = line.unwrap_or("/bin/sh");
    match line.split_once(char::is_whitespace) {
        // `env -S` splits its argument itself, and knows quotes.
        Some((env, rest)) if env.ends_with("/env") && rest.trim_start().starts_with("-S") => {
            vec![env.to_owned(), rest.trim_start().to_owned()]
        }
        Some(_) | None => line.split_whitespace().map(str::to_owned).collect(),
    }
}

fn oom_counter(cgroup: &TaskCgroup) -> Option<String> {
    let path = match cgroup.v1.get(&Controller::Memory) {
        Some(v1) => v1.owned.then(|| v1.directory.join("memory.oom_control"))?,
        None => cgroup.v2.as_ref()?.join("memory.events"),
    };
    Some(path.display().to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_shebang() {
        for (script, words) in [
            ("#! /bin/bash -l -e\nx", "/bin/bash|-l|-e"),
            ("#!/usr/bin/awk -f\n", "/usr/bin/awk|-f"),
            ("#!/usr/bin/env python3 -u", "/usr/bin/env|python3|-u"),
            ("#!/usr/bin/env -S a 'b c'\n", "/usr/bin/env|-S a 'b c'"),
            ("#!\nx", "/bin/sh"),
            ("x\n#!/bin/bash", "/bin/sh"),
        ] {
            assert_eq!(interpreter(script).join("|"), words);
        }
    }
}
