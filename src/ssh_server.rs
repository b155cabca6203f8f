//! `mete __ssh`: runs OpenSSH's server for one connection of `mete ssh`, inside a job and as its user.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Permissions};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};

use mete_agent::runtime::login_environment;
use rustix::fs::{MemfdFlags, memfd_create};

/// The first argument that selects this helper.
pub const ARGUMENT: &str = mete_agent::runtime::SSH_SERVER;
/// The mode that prints the job's account, if a server could start.
pub const ACCOUNT: &str = "account";
/// The mode that serves stdin and stdout. The client's public key follows.
pub const SERVE: &str = "serve";
/// The mode that sshd runs for each shell or command. The pid of the serving helper follows.
const SESSION: &str = "session";
/// The exit code after an error message.
pub const FAILED: u8 = 255;

/// Where distributions put the SFTP server, below the prefix of sshd.
const SFTP_DIRECTORIES: [&str; 4] = ["lib/openssh", "libexec/openssh", "lib/ssh", "libexec"];
/// Prefixes of variables that describe the login from which the job was submitted.
const OF_LOGIN: [&str; 11] = [
    "SHLVL=",
    "SSH_",
    "TERM=",
    "DISPLAY=",
    "XAUTHORITY=",
    "XDG_RUNTIME_DIR=",
    "DBUS_",
    "TMUX=",
    "TMUX_PANE=",
    "STY=",
    "VSCODE_",
];

/// Runs the mode that `arguments` select.
pub fn main(arguments: impl Iterator<Item = OsString>) -> ExitCode {
    let words = Vec::from_iter(arguments.map(|it| it.to_string_lossy().into_owned()));
    let outcome = match words.as_slice() {
        [mode] if mode == ACCOUNT => print_account(),
        [mode, key] if mode == SERVE => serve(key),
        [mode, pid] if mode == SESSION => session(&Path::new("/proc").join(pid)),
        _ => Err(io::Error::other("this command is internal to mete ssh")),
    };
    outcome.map_or_else(
        |error| {
            let _client_gone = writeln!(io::stderr(), "{error}");
            ExitCode::from(FAILED)
        },
        |()| ExitCode::SUCCESS,
    )
}

/// A command's stdout.
///
/// # Errors
/// It cannot start, or fails.
pub fn output(command: &mut Command) -> io::Result<String> {
    let output = command.output()?;
    if !output.status.success() {
        return Err(io::Error::other(
            String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        ));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Makes `ssh-keygen` write a key without a passphrase.
///
/// # Errors
/// As [`output`].
pub fn keygen(command: &mut Command, path: &Path) -> io::Result<()> {
    // Unlike Ed25519, ECDSA also works in FIPS mode.
    output(
        command
            .args(["-q", "-t", "ecdsa", "-N", "", "-C", "mete", "-f"])
            .arg(path),
    )
    .map(drop)
}

fn find_sshd() -> io::Result<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let directories = ["/usr/sbin", "/usr/local/sbin"]
        .map(PathBuf::from)
        .into_iter();
    let mut programs = directories
        .chain(std::env::split_paths(&path))
        .map(|it| it.join("sshd"));
    let missing = "its node has no sshd; install OpenSSH's server there, which need not be running";
    programs
        .find(|it| it.is_absolute() && it.is_file())
        .ok_or_else(|| io::Error::other(missing))
}

fn print_account() -> io::Result<()> {
    find_sshd()?;
    let name = uzers::get_current_username();
    let name = name.ok_or_else(|| io::Error::other("its node does not know the job's user"))?;
    io::stdout().write_all(name.as_bytes())?;
    io::stdout().flush()
}

/// A file that vanishes with this process, even if that is killed, and the path by which sshd opens it.
fn in_memory(contents: &[u8]) -> io::Result<(File, String)> {
    let mut file = File::from(memfd_create("key", MemfdFlags::CLOEXEC)?);
    file.set_permissions(Permissions::from_mode(0o600))?;
    file.write_all(contents)?;
    let path = format!("/proc/{}/fd/{}", std::process::id(), file.as_raw_fd());
    Ok((file, path))
}

/// OpenSSH's programs get no variables, because the job's `LD_LIBRARY_PATH` may have another OpenSSL.
fn serve(client_key: &str) -> io::Result<()> {
    let sshd = find_sshd()?;
    let prefix = sshd.ancestors().nth(2).unwrap_or(Path::new("/"));
    let (_host_file, host_key) = {
        let directory = tempfile::tempdir().or_else(|_| tempfile::tempdir_in("/tmp"))?;
        let path = directory.path().join("key");
        keygen(
            Command::new(prefix.join("bin/ssh-keygen")).env_clear(),
            &path,
        )?;
        in_memory(&fs::read(path)?)?
    };
    let (_client_file, client_key) = in_memory(client_key.as_bytes())?;
    if rustix::process::geteuid().is_root() {
        // Debian's sshd needs this as root, and only its service creates it.
        let _sshd_reports_it = fs::create_dir("/run/sshd");
    }
    let pid = std::process::id();
    let settings = [
        &format!("HostKey={host_key}"),
        // The second file admits a laptop that runs the proxy on a login host.
        &format!("AuthorizedKeysFile={client_key} .ssh/authorized_keys"),
        &format!("ForceCommand=exec /proc/{pid}/exe {ARGUMENT} {SESSION} {pid}"),
        "AuthenticationMethods=publickey",
        "LogLevel=INFO",
        "MaxAuthTries=100",
        "StrictModes=no",
        "X11Forwarding=yes",
    ];
    let mut servers = SFTP_DIRECTORIES
        .iter()
        .map(|it| prefix.join(it).join("sftp-server"));
    let sftp = servers
        .find(|it| it.is_file())
        .map(|it| format!("-oSubsystem=sftp {}", it.display()));
    let mut command = Command::new(&sshd);
    command.env_clear().args(["-i", "-e", "-f", "/dev/null"]);
    command.args(settings.map(|it| format!("-o{it}")));
    let mut server = command.args(sftp).stderr(Stdio::piped()).spawn()?;
    let reported = server.stderr.take().map_or(Ok(()), report_refusal);
    // Its status is not 0 even after an orderly disconnection.
    server.wait().and(reported)
}

/// Passes on why sshd admitted nobody. It logs that at the level of its remarks on each login.
fn report_refusal(log: impl Read) -> io::Result<()> {
    let (mut remarks, mut lines) = (String::new(), BufReader::new(log).split(b'\n'));
    while let Some(line) = lines.next().transpose()? {
        let line = String::from_utf8_lossy(&line);
        if line.starts_with("Accepted ") {
            return lines.try_for_each(|it| it.map(drop));
        }
        if line.contains("not allowed because") {
            // At once, since the client ends this process when it is refused.
            let advice = "`mete batch exec` enters a job without SSH";
            writeln!(io::stderr(), "sshd: {}; {advice}", line.trim())?;
        } else {
            remarks = remarks + &line + "\n";
        }
    }
    io::stderr().write_all(remarks.as_bytes())
}

/// Executes the user's shell with the job's variables, which sshd has replaced with its own.
fn session(helper: &Path) -> io::Result<()> {
    const REQUEST: &str = "SSH_ORIGINAL_COMMAND";
    let variables = fs::read(helper.join("environ"))?;
    // No login shell, whose profile would reset the job's PATH.
    let program = std::env::var_os("SHELL").unwrap_or_else(|| "/bin/sh".into());
    let mut shell = match login_environment::wrapper_for_session(&variables).as_slice() {
        [wrapper, words @ ..] => {
            let mut wrapper = Command::new(wrapper);
            wrapper.args(words).arg(program);
            wrapper
        }
        [] => Command::new(program),
    };
    // Bash reads `.bashrc` for a command of SSH only if it is the outermost shell.
    shell.env_remove("SHLVL");
    for entry in variables.split(|it| *it == 0) {
        if let Some(at) = entry.iter().position(|it| *it == b'=')
            && !OF_LOGIN.iter().any(|it| entry.starts_with(it.as_bytes()))
        {
            shell.env(
                OsStr::from_bytes(&entry[..at]),
                OsStr::from_bytes(&entry[at + 1..]),
            );
        }
    }
    match std::env::var_os(REQUEST) {
        Some(command) => shell.arg("-c").arg(command).env_remove(REQUEST),
        None => shell.current_dir(helper.join("cwd")),
    };
    Err(shell.exec())
}
