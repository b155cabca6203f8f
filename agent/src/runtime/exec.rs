//! Turns an encoded command ([`mete_proto::exec`]) into files and a plain argv.

use std::fs::{OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt, fchown};
use std::path::Path;

use mete_proto::exec::{Exec, OOM_COUNTER, SMALL_HEAP, TaskFile};

use super::Launch;
use crate::cgroup::{Controller, TaskCgroup};

/// Writes the files of `exec` beside the task's log, and returns the launch that uses them.
pub(super) fn prepare(launch: &Launch, exec: Exec, cgroup: &TaskCgroup) -> io::Result<Launch> {
    let mut prepared = launch.clone();
    let files = launch.log_directory.with_file_name("files");
    for file in &exec.files {
        write(launch, &files, file)?;
    }
    for (variable, name) in exec.paths {
        let path = files.join(name).display().to_string();
        prepared.environment.insert(variable, path);
    }
    let mut command = Vec::new();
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
        command.extend(interpreter(&script.text));
        command.push(write(launch, &directory, script)?);
    }
    command.extend(exec.arguments);
    prepared.command = command;
    Ok(prepared)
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
    written.write_all(file.text.as_bytes())?;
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
    fn reads_the_interpreter_from_the_first_line() {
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
