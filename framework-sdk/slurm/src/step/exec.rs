//! Executes a task with its own pid in `SLURM_TASK_PID`, which is known only after the fork.

#![expect(
    unsafe_code,
    reason = "the standard library fixes the environment before the fork"
)]

use std::ffi::{CString, c_char, c_int};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command};

unsafe extern "C" {
    fn execvpe(
        file: *const c_char,
        argv: *const *const c_char,
        envp: *const *const c_char,
    ) -> c_int;
}

/// Spawns a command whose environment was cleared and set in full. `names_pid` adds the variable.
pub(super) fn spawn(mut command: Command, names_pid: bool) -> io::Result<Child> {
    let program = CString::new(command.get_program().as_bytes())?;
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    let words: Vec<CString> = words
        .map(|it| CString::new(it.as_bytes()))
        .collect::<Result<_, _>>()?;
    let variables: Vec<CString> = command
        .get_envs()
        .filter_map(|(name, value)| {
            Some(CString::new(
                [name.as_bytes(), value?.as_bytes()].join(&b'='),
            ))
        })
        .collect::<Result<_, _>>()?;
    let address = |text: &CString| text.as_ptr().expose_provenance();
    let argv: Vec<usize> = words.iter().map(address).chain([0]).collect();
    let mut envp: Vec<usize> = variables.iter().map(address).chain([0, 0]).collect();
    let spare = variables.len();
    let exec = move || {
        let mut pid = [0_u8; 32];
        write!(&mut pid[..], "SLURM_TASK_PID={}", std::process::id())?;
        if names_pid {
            envp[spare] = pid.as_ptr().expose_provenance();
        }
        // SAFETY: both lists end with a null pointer, and their strings outlive the spawn.
        unsafe { execvpe(program.as_ptr(), argv.as_ptr().cast(), envp.as_ptr().cast()) };
        Err(io::Error::last_os_error())
    };
    // SAFETY: the closure neither allocates nor locks.
    unsafe { command.pre_exec(exec) }.spawn()
}
