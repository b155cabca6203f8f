//! `mete agent check`: preflight checks of what this host lets an agent do.
//!
//! Each check tries the feature instead of reading version numbers, and removes what it created.
//! Startup failures are found by running the startup code itself. The checks change nothing and are
//! safe while an agent is running.

mod gpus;
mod kubelet;

use std::fs::{File, OpenOptions};
use std::io::Write;
use std::path::Path;

use mete_model::Bytes;

use super::disk_space::DiskSpace;
use super::program::health_check;
use super::{StartError, binding, instance, inventory, state_dir};
use crate::cgroup::{EnforcementLevel, Isolation, PartLimits, disk_enforcement};
use crate::config::Config;
use crate::cri;
use crate::discover::lock::{DirectoryLock, LockError};
use crate::discover::part::{self, is_in_memory};
use crate::discover::{Inventory, discover};
use crate::private_dir::check_private;
use crate::runtime::{spawn, view};

/// The result of one check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The check passed.
    Ok,
    /// The agent works, with weaker guarantees.
    Warn,
    /// The agent does not start, or cannot run its tasks.
    Fail,
}

/// One check and its result.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Row {
    /// Short name: "cpu", "state directory".
    pub name: String,
    /// The result.
    pub outcome: Outcome,
    /// What was found.
    pub fact: String,
    /// How to fix it; empty if there is nothing to do.
    pub fix: String,
}

impl Row {
    fn new(name: &str, outcome: Outcome, fact: impl Into<String>, fix: impl Into<String>) -> Self {
        Self {
            name: name.to_owned(),
            outcome,
            fact: fact.into(),
            fix: fix.into(),
        }
    }
}

/// The results of all checks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Checked {
    /// One row per check.
    pub rows: Vec<Row>,
    /// The name under which the node would register, if it is valid.
    pub node: Option<String>,
    /// The id that a master assigned to this agent, if it ever registered.
    pub registered: Option<String>,
    /// Whether an agent is running in the state directory.
    pub is_running: bool,
}

/// Runs every check for this configuration.
#[must_use]
pub fn run(config: &Config) -> Checked {
    let mut checked = Checked {
        rows: vec![user()],
        node: None,
        is_running: false,
        registered: state_dir::registered(&config.state_directory),
    };
    let home = &config.state_directory;
    let held = match not_ours(home) {
        Some(_) => None,
        None => DirectoryLock::probe(home).err(),
    };
    checked.is_running = matches!(held, Some(LockError::Held { .. }));
    // Use the nearest existing directory; the agent creates the rest.
    let ancestor = home.ancestors().find(|path| path.is_dir());
    match discover(&config.roots, ancestor.unwrap_or(Path::new("/"))) {
        Ok(machine) => {
            checked.rows.extend(described(&machine));
            let reserved = inventory::check_reserved(config, &machine);
            let refusal = reserved.err().map(StartError::from);
            let refusal = refusal.map(|error| refused("reserved", &error));
            checked.rows.extend(refusal);
            match instance::name_on(config, &machine) {
                // A running agent in this directory holds the same share, which would show as a
                // conflict.
                Ok(name) if held.is_none() => {
                    checked.rows.push(part(config, &name, &machine));
                    checked.node = Some(name);
                }
                Ok(name) => checked.node = Some(name),
                Err(error) => checked.rows.push(refused("name", &error)),
            }
        }
        Err(error) => {
            let fix = "mount /sys and /proc";
            let row = Row::new("machine", Outcome::Fail, error.to_string(), fix);
            checked.rows.push(row);
        }
    }
    let node = checked.node.as_deref().unwrap_or("agent");
    let directories = [
        state_directory(home, held),
        disk_space(config),
        run_directory(config, node),
    ];
    checked.rows.extend(directories);
    if let Err(copied) = binding::Host::read(&config.roots).check(home) {
        checked.rows.push(refused("identity", &copied.into()));
    }
    checked.rows.push(oom_score());
    checked.rows.extend(cgroups(config));
    checked.rows.push(containers(config));
    checked.rows.extend(gpus::rows(config));
    checked.rows.extend(unmet(config));
    checked
}

/// Runs the operator's health check, if there is one.
pub async fn health(config: &Config, node: &str) -> Option<Row> {
    let (name, program) = ("health check", config.health_check.program.as_ref()?);
    Some(
        match health_check(program, config.health_check.timeout, node).await {
            None => Row::new(
                name,
                Outcome::Ok,
                format!("{} passes", program.display()),
                "",
            ),
            Some(problem) => Row::new(
                name,
                Outcome::Fail,
                problem,
                "fix the problem, or correct health.program",
            ),
        },
    )
}

fn disk_space(config: &Config) -> Row {
    let (name, path) = ("disk space", existing(&config.state_directory));
    let fix = "free some space, or choose another disk with --state-dir";
    let space = match DiskSpace::read(path, config.disk) {
        Ok(space) => space,
        Err(error) => return Row::new(name, Outcome::Fail, error.to_string(), fix),
    };
    let fact = format!("{} of {} MiB free", space.free >> 20, space.size >> 20);
    match space.problem(path) {
        Some(problem) => Row::new(name, Outcome::Fail, problem, fix),
        None if space.needs_collection() => {
            let fact = format!(
                "{fact}: finished tasks' files are deleted below {}, or when inodes run out",
                Bytes(space.collect_below)
            );
            Row::new(name, Outcome::Warn, fact, fix)
        }
        None => Row::new(name, Outcome::Ok, fact, ""),
    }
}

/// Warnings about configured devices and ulimits that tasks will not get.
pub(super) fn unmet(config: &Config) -> impl Iterator<Item = Row> {
    let missing = crate::device::missing_paths(&config.device_settings.parts).into_iter();
    let devices = missing.map(|(id, path)| {
        let fact = format!("{id} is not offered while {} is missing", path.display());
        Row::new(
            "device",
            Outcome::Warn,
            fact,
            "load its driver, or correct devices.parts",
        )
    });
    let limits = config.ulimits.iter().filter_map(|limit| {
        let fact = format!("{limit} is capped at {}", limit.lowered_to()?);
        Some(Row::new(
            "ulimit",
            Outcome::Warn,
            fact,
            "raise the agent's own hard limit",
        ))
    });
    devices.chain(limits).chain(unusable_hooks(config))
}

/// A failure for each hook that is not an executable file, or lacks its counterpart.
pub fn unusable_hooks(config: &Config) -> impl Iterator<Item = Row> {
    let hooks = [
        ("prolog", &config.hooks.prolog),
        ("epilog", &config.hooks.epilog),
        ("release-gpus", &config.hooks.release_gpus),
        ("restore-gpus", &config.hooks.restore_gpus),
    ];
    let is_alone = config.hooks.release_gpus.is_some() != config.hooks.restore_gpus.is_some();
    let alone = is_alone.then(|| {
        let fact = "only one of --release-gpus and --restore-gpus is set".to_owned();
        Row::new("release-gpus", Outcome::Fail, fact, "set both, or neither")
    });
    let unusable = hooks.into_iter().filter_map(|(name, program)| {
        let is_usable = |path: &Path| {
            path.is_file() && rustix::fs::access(path, rustix::fs::Access::EXEC_OK).is_ok()
        };
        let program = program.as_ref().filter(|it| !is_usable(it))?;
        let fact = format!("{name} {} is not an executable file", program.display());
        Some(Row::new(
            name,
            Outcome::Fail,
            fact,
            if name.ends_with("gpus") {
                "fix it, or suspended GPU jobs are requeued"
            } else {
                "fix it, or the next task deactivates this node"
            },
        ))
    });
    unusable.chain(alone)
}

fn containers(config: &Config) -> Row {
    let name = "containers";
    let socket = config.containers.find();
    let Some(socket) = socket.filter(|_| !config.containers.is_unused()) else {
        let fact = "no container runtime: container tasks run on other nodes";
        return Row::new(name, Outcome::Ok, fact, "");
    };
    match cri::probe_health(&socket) {
        Ok(found) => {
            let fact = format!("{} {} is reachable", found.name, found.version);
            match found.problem {
                None => Row::new(name, Outcome::Ok, fact, ""),
                Some(why) => {
                    let (why, fix) = why.split_once("; ").unwrap_or((&why, "see its log"));
                    Row::new(name, Outcome::Warn, format!("{fact}, but {why}"), fix)
                }
            }
        }
        Err(why) => {
            let fact = format!("{}: {why}", socket.display());
            let fix =
                "start containerd, give its socket with --containers, or use --containers off";
            // The default socket may belong to a containerd that only serves Docker.
            let is_chosen = matches!(config.containers, cri::Socket::At(_));
            Row::new(
                name,
                if is_chosen {
                    Outcome::Fail
                } else {
                    Outcome::Warn
                },
                fact,
                fix,
            )
        }
    }
}

/// The row for an error that would stop the agent from starting.
fn refused(name: &str, error: &StartError) -> Row {
    let text = error.to_string();
    let (fact, fix) = text.split_once("; ").unwrap_or((&text, "mete help CODE"));
    let fact = format!("{}: {fact}", error.code());
    Row::new(name, Outcome::Fail, fact, fix)
}

/// Checks that this agent's share of the machine conflicts with no other agent's.
fn part(config: &Config, agent: &str, machine: &Inventory) -> Row {
    let shared = instance::shared_directory(config);
    let has_tasks = |agent: &str| instance::has_tasks(config, agent);
    match part::check_claim(&shared, agent, &config.part, machine, &has_tasks) {
        Ok(()) => {
            let fact = "no conflict with other agents on this machine";
            Row::new("part", Outcome::Ok, fact, "")
        }
        Err(error) => refused("part", &error.into()),
    }
}

fn user() -> Row {
    let uid = rustix::process::geteuid().as_raw();
    if uid == 0 {
        return Row::new(
            "user",
            Outcome::Ok,
            "root: tasks may run as other users",
            "",
        );
    }
    let fact = format!("user {uid}: every task runs as this user");
    Row::new(
        "user",
        Outcome::Warn,
        fact,
        "run the agent as root to give tasks their own users",
    )
}

fn described(found: &Inventory) -> Vec<Row> {
    let (usable, online) = (found.cores.len(), found.online_cpus);
    let memory = &found.memory;
    let mut rows = vec![Row::new(
        "machine",
        Outcome::Ok,
        format!(
            "{usable} of {online} CPUs online, {} MiB memory",
            memory.machine_bytes >> 20
        ),
        "",
    )];
    if memory.usable_bytes() < memory.ordinary_bytes() {
        let fact = format!(
            "a cgroup limits this process to {} MiB; only that is offered",
            memory.usable_bytes() >> 20
        );
        let fix = "start the agent outside a limited cgroup to offer all memory";
        rows.push(Row::new("memory limit", Outcome::Warn, fact, fix));
    }
    rows
}

/// Why the agent would refuse this existing path as its state directory, if it would.
fn not_ours(path: &Path) -> Option<String> {
    if !path.exists() {
        return None;
    }
    if !path.is_dir() {
        return Some("not a directory".to_owned());
    }
    let checked = state_dir::check(path);
    checked.err().map(|error| error.to_string())
}

fn state_directory(path: &Path, held: Option<LockError>) -> Row {
    let name = "state directory";
    if let Some(why) = not_ours(path) {
        let fact = format!("{}: {why}", path.display());
        let fix = "give an empty directory or an agent's state directory with --state-dir";
        return Row::new(name, Outcome::Fail, fact, fix);
    }
    let in_use = match held {
        Some(LockError::Held { holder, .. }) => format!("; in use by a running {holder}"),
        Some(error) => return refused(name, &error.into()),
        None => String::new(),
    };
    let ancestor = path
        .ancestors()
        .find(|path| path.is_dir())
        .unwrap_or(Path::new("/"));
    let trial = ancestor.join(format!(".mete-check-{}", std::process::id()));
    let tried = OpenOptions::new()
        .write(true)
        .create_new(true)
        .open(&trial)
        .and_then(|mut file| {
            file.write_all(b"check")?;
            file.sync_all()?;
            File::open(ancestor)?.sync_all()
        });
    let _best_effort = std::fs::remove_file(&trial);
    match tried {
        Ok(()) => {
            let fact = format!("{} can be written and synced{in_use}", ancestor.display());
            Row::new(name, Outcome::Ok, fact, "")
        }
        Err(error) => {
            let fact = format!("{}: {error}", ancestor.display());
            Row::new(
                name,
                Outcome::Fail,
                fact,
                "give a writable directory with --state-dir",
            )
        }
    }
}

fn run_directory(config: &Config, agent: &str) -> Row {
    let (name, shared) = ("run directory", instance::shared_directory(config));
    if let Err(error) = check_private(&shared) {
        let fact = format!("{}: {error}", shared.display());
        let fix = "give a directory that only this user may write with --run-dir";
        return Row::new(name, Outcome::Fail, fact, fix);
    }
    let records = instance::run_directory(config, agent);
    let parent = records.parent().unwrap_or(&records).display();
    if is_in_memory(&records) {
        let fact = format!("run records are stored on a tmpfs, in {parent}");
        return Row::new(name, Outcome::Ok, fact, "");
    }
    let fact = format!(
        "{parent} is on a disk: tasks start more slowly, and a full disk can prevent an exit from \
         being recorded"
    );
    let fix = "give a directory on a tmpfs with --run-dir";
    Row::new(name, Outcome::Warn, fact, fix)
}

fn oom_score() -> Row {
    let score = "/proc/self/oom_score_adj";
    let before = std::fs::read_to_string(score).unwrap_or_else(|_| "0".to_owned());
    let lowered = std::fs::write(score, "-999");
    let _restored = std::fs::write(score, before.trim());
    match lowered {
        Ok(()) => Row::new(
            "out of memory",
            Outcome::Ok,
            "the OOM killer picks shims last",
            "",
        ),
        Err(error) => Row::new(
            "out of memory",
            Outcome::Warn,
            format!("this host refuses negative OOM scores: {error}"),
            "run the agent as root with CAP_SYS_RESOURCE, so that the OOM killer spares shims",
        ),
    }
}

fn cgroups(config: &Config) -> Vec<Row> {
    let agent = format!("check-{}", std::process::id());
    let (chosen, part) = (config.cgroup_root.as_deref(), PartLimits::default());
    let mut isolation = Isolation::probe(&config.roots.procfs, chosen, &agent, part);
    isolation.find_disks_in(&config.roots.sysfs);
    let mut enforcement = isolation.enforcement();
    enforcement.extend(isolation.io_enforcement(config.manages_disks()));
    enforcement.push(disk_enforcement(existing(&config.state_directory)));
    enforcement.push(view::enforcement(config.view));
    let mut rows: Vec<Row> = enforcement
        .into_iter()
        .map(|row| {
            let outcome = match row.level {
                EnforcementLevel::Enforced => Outcome::Ok,
                EnforcementLevel::Measured
                | EnforcementLevel::AffinityOnly
                | EnforcementLevel::AccountedOnly => Outcome::Warn,
            };
            // Do not warn about what the user cannot fix.
            let outcome = if row.fix.is_empty() {
                Outcome::Ok
            } else {
                outcome
            };
            Row::new(row.kind, outcome, row.fact, row.fix)
        })
        .collect();
    rows.extend(process_start(isolation.shims().as_deref()));
    rows.extend(kubelet::rows(config, &isolation));
    // Leftover empty cgroups are harmless.
    let _best_effort = isolation.remove_top();
    rows
}

/// The nearest existing ancestor of `path`, or `path` itself.
fn existing(path: &Path) -> &Path {
    let mut above = path.ancestors();
    above.find(|at| at.is_dir()).unwrap_or(Path::new("/"))
}

/// Starts a process in the same way as a shim, and reports any fallback that this takes.
fn process_start(cgroup: Option<&Path>) -> Vec<Row> {
    let features = match spawn::probe(cgroup) {
        Ok(features) => features,
        Err(error) => {
            let fix = "raise the agent's process limit, and allow clone in any sandbox";
            return vec![Row::new(
                "process start",
                Outcome::Fail,
                error.to_string(),
                fix,
            )];
        }
    };
    let fact = if features.pidfd {
        "pidfd_open works"
    } else {
        "no pidfd_open: processes are tracked through /proc"
    };
    let mut rows = vec![Row::new("process handles", Outcome::Ok, fact, "")];
    let name = "start into cgroup";
    if features.clone_into_cgroup {
        let fact = "clone3 starts processes in their cgroup";
        rows.push(Row::new(name, Outcome::Ok, fact, ""));
    } else if cgroup.is_some() {
        let fact = "processes have to be moved into their cgroup: starts are slower";
        let fix = "use Linux 5.7 or later, and allow clone3 in any sandbox";
        rows.push(Row::new(name, Outcome::Warn, fact, fix));
    }
    rows
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::discover::part::Part;

    fn config(below: &Path) -> Config {
        let dial = mete_client::dialer();
        let mut config = Config::new(Vec::new(), dial, below.join("state"));
        config.run_directory = Some(below.join("run"));
        config
    }

    fn row(config: &Config, name: &str) -> Row {
        let mut rows = run(config).rows.into_iter();
        rows.find(|row| row.name == name).expect(name)
    }

    #[test]
    fn every_problem_has_a_fix() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let mut config = config(directory.path());
        config.state_directory.push("not/there/yet");

        let rows = run(&config).rows;

        for name in [
            "user",
            "machine",
            "part",
            "state directory",
            "run directory",
            "cpu",
            "memory",
            "cores",
            "tracking",
        ] {
            assert!(
                rows.iter().any(|row| row.name == name),
                "no row {name}: {rows:?}"
            );
        }
        for row in rows {
            assert!(row.outcome == Outcome::Ok || !row.fix.is_empty(), "{row:?}");
        }
        let entries = std::fs::read_dir(directory.path()).expect("there").count();
        assert_eq!(entries, 0, "a check makes nothing");
    }

    #[test]
    fn unwritable_state_directory_fails() {
        let row = state_directory(Path::new("/proc/nothing/here"), None);

        assert_eq!(row.outcome, Outcome::Fail);
        assert!(row.fix.contains("--state-dir"), "{row:?}");
    }

    #[test]
    fn foreign_state_directory_fails() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        assert_eq!(state_directory(directory.path(), None).outcome, Outcome::Ok);
        let file = directory.path().join("CURRENT");
        std::fs::write(&file, "gen-1").expect("room");

        for path in [directory.path(), &file] {
            let row = state_directory(path, None);
            assert_eq!(row.outcome, Outcome::Fail, "{row:?}");
        }
    }

    #[test]
    fn only_other_agents_parts_conflict() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let mut config = config(directory.path());
        config.node_name = Some("second".to_owned());
        assert_eq!(row(&config, "part").outcome, Outcome::Ok);
        let machine = discover(&config.roots, directory.path()).expect("a machine");
        let shared = config.run_directory.clone().expect("chosen");
        let _first =
            part::claim(&shared, "first", &Part::Whole, &machine, &|_| false).expect("free");

        let taken = row(&config, "part");
        assert_eq!(taken.outcome, Outcome::Fail);
        assert!(
            taken.fact.starts_with("PART_TAKEN: agent first"),
            "{taken:?}"
        );
        assert!(taken.fix.contains("--share"), "{taken:?}");

        std::fs::create_dir(&config.state_directory).expect("room");
        let _lock = DirectoryLock::take(&config.state_directory, "mete agent").expect("free");
        let held = row(&config, "state directory");
        assert_eq!(held.outcome, Outcome::Ok);
        assert!(held.fact.contains("in use by a running"), "{held:?}");
        let rows = run(&config).rows;
        assert!(
            !rows.iter().any(|row| row.name == "part"),
            "the part that its own agent has stands in nobody's way: {rows:?}"
        );
    }

    #[test]
    fn excessive_reservation_fails() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let mut config = config(directory.path());
        config.reserved_memory = Some(8 << 40);

        let row = row(&config, "reserved");

        assert_eq!(row.outcome, Outcome::Fail);
        assert!(
            row.fact
                .starts_with("USAGE: reserved_memory reserves 8 TiB of"),
            "{row:?}"
        );
    }
}
