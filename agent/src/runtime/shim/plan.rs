//! Converts a spec to the arguments of the child's system calls, so that the child need not allocate.

use std::collections::BTreeMap;
use std::ffi::CString;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use mete_common::tmpdir;
use mete_proto::internal::v1::ShimSpec;
use rustix::fs::Mode;
use rustix::process::Gid;
use rustix::thread::CpuSet;

use super::child::resource;
use crate::cgroup::TaskCgroup;
use crate::runtime::launch::DISK;
use crate::runtime::stage;

/// A stage and its error.
type Failed = (String, io::Error);

#[derive(Debug)]
pub(super) struct Plan {
    pub(super) spec: ShimSpec,
    pub(super) shim_pid: u32,
    /// Through `tasks`, unlike `cgroup.procs`, a thread moves without waiting for an RCU grace period.
    pub(super) v1_tasks: Vec<CString>,
    /// For kernels before 5.7, which lack `CLONE_INTO_CGROUP`.
    pub(super) v2_procs: Option<CString>,
    pub(super) resctrl_tasks: Option<CString>,
    pub(super) oom_score: String,
    pub(super) affinity: Option<CpuSet>,
    pub(super) umask: Mode,
    pub(super) groups: Vec<Gid>,
    pub(super) working_directory: CString,
    pub(super) program: Program,
    /// The `TMPDIR` to create, and the program for the case that it is unusable.
    pub(super) tmpdir: Option<(CString, Program)>,
}

fn invalid(stage: &str, text: &str) -> Failed {
    (
        stage.to_owned(),
        io::Error::new(io::ErrorKind::InvalidInput, text),
    )
}

fn c_path(stage: &str, path: PathBuf) -> Result<CString, Failed> {
    CString::new(path.into_os_string().into_vec())
        .map_err(|_| invalid(stage, "the path contains a NUL byte"))
}

impl Plan {
    pub(super) fn new(mut spec: ShimSpec, cgroup: &TaskCgroup) -> Result<Self, Failed> {
        let tmpdir = plan_tmpdir(&mut spec).map_err(|error| (stage::EXECVE.to_owned(), error))?;
        let mut limits = spec.limits.iter().map(|limit| &limit.name);
        if let Some(name) = limits.find(|name| *name != DISK && resource(name).is_none()) {
            return Err(invalid(
                &format!("set limit {name}"),
                "unknown resource limit",
            ));
        }
        let file = |group: &Path, name| c_path("enter cgroup", group.join(name));
        let resctrl =
            (!spec.cache_group.is_empty()).then(|| file(spec.cache_group.as_ref(), "tasks"));
        let umask = spec.environment.get(mete_model::task::UMASK);
        let umask = umask.and_then(|it| u32::from_str_radix(it, 8).ok());
        let groups = spec.user.iter().flat_map(|user| &user.groups);
        Ok(Self {
            shim_pid: std::process::id(),
            v1_tasks: cgroup
                .entered_v1()
                .into_iter()
                .map(|at| file(at, "tasks"))
                .collect::<Result<_, _>>()?,
            v2_procs: cgroup
                .v2
                .as_deref()
                .map(|at| file(at, "cgroup.procs"))
                .transpose()?,
            resctrl_tasks: resctrl.transpose()?,
            oom_score: spec.oom_score_adjust.to_string(),
            affinity: affinity(&spec.cores)?,
            umask: Mode::from_raw_mode(umask.unwrap_or(0o022)),
            groups: groups.copied().map(Gid::from_raw).collect(),
            working_directory: c_path(stage::CHDIR, (&spec.working_directory).into())?,
            program: Program::new(&spec.command, &spec.environment)
                .map_err(|error| (stage::EXECVE.to_owned(), error))?,
            tmpdir,
            spec,
        })
    }
}

/// Sets a missing `TMPDIR`, and returns [`Plan::tmpdir`].
fn plan_tmpdir(spec: &mut ShimSpec) -> io::Result<Option<(CString, Program)>> {
    if !spec.ensure_tmpdir {
        return Ok(None);
    }
    let path = spec.environment.entry(tmpdir::VARIABLE.to_owned());
    let path = path.or_insert_with(|| tmpdir::DEFAULT.to_owned()).as_str();
    if path == tmpdir::DEFAULT {
        return Ok(None);
    }
    let path = CString::new(path)?;
    let mut environment = spec.environment.clone();
    tmpdir::reset(&mut environment);
    Ok(Some((path, Program::new(&spec.command, &environment)?)))
}

fn affinity(cores: &[u32]) -> Result<Option<CpuSet>, Failed> {
    let mut set = None;
    for core in cores {
        let core = usize::try_from(*core)
            .ok()
            .filter(|core| *core < CpuSet::MAX_CPU);
        let core = core.ok_or_else(|| invalid("set the CPU affinity", "no such CPU"))?;
        set.get_or_insert_with(CpuSet::new).set(core);
    }
    Ok(set)
}

/// A NULL-terminated array of C strings.
#[derive(Debug)]
struct StringArray {
    strings: Vec<CString>,
    /// Integers, because pointers are not `Send`.
    addresses: Vec<usize>,
}

impl StringArray {
    fn new(strings: impl IntoIterator<Item = String>) -> io::Result<Self> {
        let strings: Result<Vec<_>, _> = strings.into_iter().map(CString::new).collect();
        let strings =
            strings.map_err(|_| io::Error::other("an argument or variable contains a NUL byte"))?;
        let addresses = strings.iter().map(|it| it.as_ptr().expose_provenance());
        Ok(Self {
            addresses: addresses.chain([0]).collect(),
            strings,
        })
    }

    fn as_ptr(&self) -> *const *const libc::c_char {
        self.addresses.as_ptr().cast()
    }
}

/// The arguments of `execve`.
#[derive(Debug)]
pub(super) struct Program {
    candidates: StringArray,
    /// The candidates come from `PATH`.
    is_search: bool,
    arguments: StringArray,
    variables: StringArray,
}

impl Program {
    pub(super) fn new(
        command: &[String],
        environment: &BTreeMap<String, String>,
    ) -> io::Result<Self> {
        let name = command.first().map_or("", String::as_str);
        let path = environment.get("PATH").map_or("", String::as_str);
        Ok(Self {
            candidates: StringArray::new(candidates(name, path))?,
            is_search: !name.contains('/'),
            arguments: StringArray::new(command.iter().cloned())?,
            variables: StringArray::new(
                environment
                    .iter()
                    .map(|(name, value)| format!("{name}={value}")),
            )?,
        })
    }

    /// Returns only if no candidate can be executed. Does not allocate.
    #[expect(
        unsafe_code,
        reason = "std's exec would search with this process's own PATH"
    )]
    pub(super) fn execute(&self) -> io::Error {
        let mut reason = None;
        for path in &self.candidates.strings {
            // SAFETY: NUL-terminated strings in NULL-terminated arrays that outlive the call.
            unsafe {
                libc::execve(
                    path.as_ptr(),
                    self.arguments.as_ptr(),
                    self.variables.as_ptr(),
                )
            };
            let error = io::Error::last_os_error();
            match error.raw_os_error() {
                Some(libc::ENOENT | libc::ENOTDIR) if reason.is_some() => {}
                // An unreadable directory in PATH is not the command's fault.
                Some(libc::EACCES)
                    if self.is_search && rustix::fs::stat(path.as_c_str()).is_err() => {}
                Some(libc::ENOENT | libc::ENOTDIR | libc::EACCES) => reason = Some(error),
                _ => return error,
            }
        }
        reason.unwrap_or_else(|| io::Error::from_raw_os_error(libc::ENOENT))
    }
}

/// The paths to try: the name itself if it has a slash, else one per directory of `PATH`.
fn candidates(name: &str, path: &str) -> Vec<String> {
    if name.contains('/') {
        return vec![name.to_owned()];
    }
    path.split(':')
        .filter(|directory| !directory.is_empty() && !name.is_empty())
        .map(|directory| {
            Path::new(directory)
                .join(name)
                .to_string_lossy()
                .into_owned()
        })
        .collect()
}
