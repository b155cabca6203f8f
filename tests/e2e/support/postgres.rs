//! A private server of Debian's PostgreSQL, which a test can kill, pause and restart.

use std::fs::File;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use rustix::process::{Pid, Signal, geteuid, kill_process};

use super::reap::{entries, processes_of};
use super::{NOBODY, free_port, holds, until};

/// It needs percent-encoding in a URL.
pub(crate) const PASSWORD: &str = "pass@5d1c07";

const POOLER: &str = "/usr/sbin/pgbouncer";

/// A killed server keeps the page cache, so it needs no `fsync`. With `mmap`, it leaves no files in
/// `/dev/shm`.
const SETTINGS: [&str; 5] = [
    "--listen_addresses=127.0.0.1",
    "--unix_socket_directories=",
    "--dynamic_shared_memory_type=mmap",
    "--shared_buffers=16MB",
    "--fsync=off",
];

/// A server on a loopback port, with the user and the database `mete`.
#[derive(Debug)]
pub(crate) struct Postgres {
    directory: tempfile::TempDir,
    programs: PathBuf,
    port: u16,
    server: Option<Child>,
}

impl Postgres {
    /// Creates and starts a server. `None` if the test is skipped.
    pub(crate) fn new() -> Option<Self> {
        let versions = entries(Path::new("/usr/lib/postgresql")).into_iter();
        let programs = versions.map(|it| it.join("bin"));
        let Some(programs) = programs.filter(|it| it.join("initdb").exists()).max() else {
            mete_test_support::skip("PostgreSQL is missing; cargo xtask setup installs it");
            return None;
        };
        let directory = tempfile::tempdir().expect("a temporary directory");
        let password = directory.path().join("password");
        std::fs::write(&password, PASSWORD).expect("a file");
        if geteuid().is_root() {
            for path in [directory.path(), &password] {
                std::os::unix::fs::chown(path, Some(NOBODY), Some(NOBODY)).expect("a new owner");
            }
        }
        let mut postgres = Self {
            directory,
            programs,
            port: free_port(),
            server: None,
        };
        let mut initdb = postgres.program("initdb");
        initdb.args(["--pgdata=data", "--username=mete", "--pwfile=password"]);
        initdb.args(["--auth=scram-sha-256", "--encoding=UTF8", "--no-sync"]);
        output(&mut initdb).expect("initdb");
        postgres.start();
        let created = postgres.psql("postgres", "CREATE DATABASE mete");
        created.expect("a database");
        Some(postgres)
    }

    pub(crate) fn url(&self) -> String {
        self.url_of("mete")
    }

    fn url_of(&self, database: &str) -> String {
        let (password, port) = (PASSWORD.replace('@', "%40"), self.port);
        format!("postgresql://mete:{password}@127.0.0.1:{port}/{database}")
    }

    /// PostgreSQL refuses to run as root.
    fn program(&self, name: &str) -> Command {
        let mut command = Command::new(self.programs.join(name));
        command.env_clear().current_dir(self.directory.path());
        command.env("HOME", self.directory.path());
        command.stdin(Stdio::null());
        if geteuid().is_root() {
            command.uid(NOBODY).gid(NOBODY);
        }
        command
    }

    /// Runs a shell script in the server's directory, as the server's user.
    pub(crate) fn shell(&self, script: &str) -> String {
        output(
            self.program("/bin/sh")
                .env("PATH", "/usr/bin:/bin")
                .args(["-ec", script]),
        )
        .expect(script)
    }

    /// Starts Debian's PgBouncer with its defaults, but one server connection that clients take in turn.
    /// It ends with the server. Returns its URL, or `None` if the test is skipped.
    pub(crate) fn start_pooler(&self) -> Option<String> {
        if !Path::new(POOLER).exists() {
            mete_test_support::skip("PgBouncer is missing; cargo xtask setup installs it");
            return None;
        }
        let (port, server) = (free_port(), self.port);
        self.shell(&format!(
r#"echo '"mete" "{PASSWORD}"' >users
printf '%s\n' '[databases]' 'mete = host=127.0.0.1 port={server}' '[pgbouncer]' \
    listen_addr=127.0.0.1 listen_port={port} unix_socket_dir= auth_type=scram-sha-256 auth_file=users \
    pool_mode=transaction default_pool_size=1 >pooler.ini
{POOLER} pooler.ini >pooler.log 2>&1 &"#
));
        Some(
            self.url()
                .replace(&format!(":{server}/"), &format!(":{port}/")),
        )
    }

    fn log(&self) -> PathBuf {
        self.directory.path().join("log")
    }

    /// Starts the server, and waits until it has recovered.
    pub(crate) fn start(&mut self) {
        let log = File::options().create(true).append(true).open(self.log());
        let mut server = self.program("postgres");
        server.args(["-D", "data", "-p", &self.port.to_string()]);
        server.args(SETTINGS).stdout(Stdio::null());
        let server = server.stderr(log.expect("a log file")).spawn();
        self.server = Some(server.expect("postgres starts"));
        until("PostgreSQL to answer", || self.psql("postgres", "SELECT 1"));
    }

    /// Signals all processes of the server. Each has its own process group.
    pub(crate) fn signal(&self, signal: Signal) {
        // The postmaster comes first, so that it starts no further process.
        let send = |pid| {
            let _may_have_ended = kill_process(pid, signal);
        };
        self.server.iter().map(Pid::from_child).for_each(send);
        let processes = processes_of(self.directory.path()).into_iter();
        processes.filter_map(Pid::from_raw).for_each(send);
    }

    /// Sends SIGKILL, and waits until no process is left.
    pub(crate) fn kill(&mut self) {
        until("PostgreSQL to end", || {
            self.signal(Signal::KILL);
            let left = processes_of(self.directory.path());
            holds(left.is_empty(), || format!("{left:?}"))
        });
        if let Some(mut server) = self.server.take() {
            server.wait().expect("the child can be waited for");
        }
    }

    /// Runs a script. Returns a line for each row, with `|` between the columns.
    pub(crate) fn psql(&self, database: &str, script: &str) -> Result<String, String> {
        let file = self.directory.path().join("script.sql");
        std::fs::write(&file, script).expect("a file");
        let mut psql = self.program("psql");
        psql.args(["-XAqt", "--set=ON_ERROR_STOP=1", &self.url_of(database)]);
        output(psql.stdin(File::open(file).expect("the script")))
    }

    /// The database as a script, without the lines that have a random key.
    pub(crate) fn dump(&self) -> String {
        let dump = output(self.program("pg_dump").arg(self.url())).expect("pg_dump");
        let has_key =
            |line: &str| line.starts_with("\\restrict") || line.starts_with("\\unrestrict");
        dump.split_inclusive('\n')
            .filter(|it| !has_key(it))
            .collect()
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        let read = |path| std::fs::read_to_string(path).unwrap_or_default();
        if std::thread::panicking() {
            eprintln!("######## log of PostgreSQL\n{}", read(self.log()));
        }
        self.kill();
        // The seventh line has the key and the id of the shared memory that a killed server leaves.
        let lock = read(self.directory.path().join("data/postmaster.pid"));
        let line = lock.lines().nth(6).unwrap_or_default();
        if let Some(id) = line.split_whitespace().nth(1) {
            let _best_effort = Command::new("ipcrm").args(["-m", id]).output();
        }
    }
}

/// A command's stdout, or its stderr if it fails.
pub(crate) fn output(command: &mut Command) -> Result<String, String> {
    let output = command.output().expect("the program starts");
    let text = |bytes| String::from_utf8_lossy(bytes).trim_end().to_owned();
    holds(output.status.success(), || text(&output.stderr))?;
    Ok(text(&output.stdout))
}
