//! Gives a script from `sbatch` the variables of its user's login shell, as Slurm does under `--export`.
//!
//! A wrapper does this in the task's own process, so the profile runs with the task's user and limits.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use mete_proto::exec::STEPS;
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::process::Pid;
use uzers::os::unix::UserExt;

use super::Launch;
use super::handle::ProcessHandle;
use super::shim::{batch_script, log_error};

/// The argument of `mete __shim` that selects the wrapper.
pub(crate) const FLAG: &str = "--login-environment";
/// The variables that the agent sets if a task lacks them.
const DEFAULTED: [&str; 3] = ["HOME", "PATH", "TMPDIR"];
/// These describe the login shell itself.
const OF_SHELL: [&str; 5] = ["_", "DISPLAY", "OLDPWD", "PWD", "SHLVL"];
const PATH: &str = "/usr/local/bin:/usr/bin:/bin";
/// Slurm's limit.
const TIMEOUT: Duration = Duration::from_secs(120);

type Variables = BTreeMap<OsString, OsString>;

/// The words that go before the launch's script; none unless it asks for the login environment.
pub(super) fn wrapper(launch: &Launch) -> Vec<String> {
    let has = |name: &str| launch.environment.contains_key(name);
    wrap(has, DEFAULTED.into_iter().filter(|it| !has(it)))
}

/// The same for a shell in that job, given the job's variables as `/proc/PID/environ` lists them.
#[must_use]
pub fn wrapper_for_session(variables: &[u8]) -> Vec<String> {
    let variables = String::from_utf8_lossy(variables);
    let get = |name: &str| {
        variables
            .split('\0')
            .find_map(|it| it.strip_prefix(name)?.strip_prefix('='))
    };
    // The agent's defaults are among the variables by now, so only `--export` tells them apart.
    let is_exported = |name: &str| {
        let mut items = get("SLURM_EXPORT_ENV").unwrap_or("ALL").split(',');
        items.any(|it| it.eq_ignore_ascii_case("ALL") || it.split('=').next() == Some(name))
    };
    wrap(
        |name| get(name).is_some(),
        DEFAULTED.into_iter().filter(|it| !is_exported(it)),
    )
}

fn wrap(has: impl Fn(&str) -> bool, replaced: impl Iterator<Item = &'static str>) -> Vec<String> {
    if !has("SLURM_GET_USER_ENV") || !has(batch_script::PROPAGATE) {
        return Vec::new();
    }
    let replaced = Vec::from_iter(replaced).join(",");
    ["/proc/self/exe", "__shim", FLAG, &replaced]
        .map(str::to_owned)
        .into()
}

/// Executes the script. Its own variables win, except the defaults that the first argument lists.
pub(crate) fn main(mut arguments: impl Iterator<Item = OsString>) -> i32 {
    let (Some(replaced), Some(program)) = (arguments.next(), arguments.next()) else {
        return 2;
    };
    let mut login = initial();
    match run_profile(&login) {
        Ok(changed) => login = changed,
        Err(error) => log_error(&batch_script::wording::error(&format!(
            "Unable to get user's local environment: {error}; the job runs without it"
        ))),
    }
    let replaced = replaced.to_string_lossy();
    login.retain(|name, _| {
        !OF_SHELL.iter().any(|it| name == it)
            && (std::env::var_os(name).is_none() || replaced.split(',').any(|it| name == it))
    });
    if let Some((path, steps)) = login
        .get_mut(OsStr::new("PATH"))
        .zip(std::env::var_os(STEPS))
    {
        let commands = Path::new(&steps).with_file_name("bin");
        *path = [commands.as_os_str(), path].join(OsStr::new(":"));
    }
    let error = Command::new(&program).args(arguments).envs(login).exec();
    batch_script::report_exec_failure(&program.to_string_lossy(), &error);
    error.raw_os_error().unwrap_or(1)
}

/// What `login` would start the shell with.
fn initial() -> Variables {
    let mut all = Variables::from([("PATH".into(), PATH.into())]);
    for line in fs::read_to_string("/etc/environment")
        .unwrap_or_default()
        .lines()
    {
        let assignment = line.trim().trim_start_matches("export ").split_once('=');
        if let Some((name, value)) =
            assignment.filter(|it| !it.0.is_empty() && !it.0.starts_with('#'))
        {
            all.insert(name.into(), value.trim_matches(['"', '\'']).into());
        }
    }
    if let Some(user) = uzers::get_user_by_uid(uzers::get_current_uid()) {
        let (home, shell) = (user.home_dir().as_os_str(), user.shell().as_os_str());
        let account = [
            ("HOME", home),
            ("SHELL", shell),
            ("USER", user.name()),
            ("LOGNAME", user.name()),
        ];
        all.extend(
            account
                .into_iter()
                .filter(|it| !it.1.is_empty())
                .map(|it| (it.0.into(), it.1.into())),
        );
    }
    all
}

/// The variables that a login shell exports.
fn run_profile(initial: &Variables) -> io::Result<Variables> {
    let path = |name: &str| initial.get(OsStr::new(name)).map(Path::new);
    let program = path("SHELL").unwrap_or(Path::new("/bin/sh"));
    // A profile may print, and may leave a process that would keep a pipe open.
    let file = File::from(memfd_create("environment", MemfdFlags::CLOEXEC)?);
    let listing = format!("/proc/{}/fd/{}", std::process::id(), file.as_raw_fd());
    let mut shell = Command::new(program)
        // Unlike `-l`, the dash also works for csh.
        .arg0(format!(
            "-{}",
            program.file_name().unwrap_or_default().display()
        ))
        .args(["-c", &format!("/usr/bin/env -0 >>{listing}")])
        .env_clear()
        .envs(initial)
        .current_dir(
            path("HOME")
                .filter(|it| it.is_dir())
                .unwrap_or(Path::new("/")),
        )
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()?;
    let waited = ProcessHandle::new(Pid::from_child(&shell))
        .map_err(io::Error::from)
        .and_then(|it| it.wait_for_exit(TIMEOUT));
    let _has_exited = shell.kill();
    let status = shell.wait()?;
    waited?;
    let bytes = fs::read(listing)?;
    if bytes.is_empty() {
        return Err(io::Error::other(format!(
            "the login shell {} ended early ({status})",
            program.display()
        )));
    }
    let entries = bytes.split(|it| *it == 0).filter_map(|entry| {
        let mut parts = entry.splitn(2, |it| *it == b'=').map(OsStr::from_bytes);
        Some((parts.next()?.to_owned(), parts.next()?.to_owned()))
    });
    Ok(entries.collect())
}
