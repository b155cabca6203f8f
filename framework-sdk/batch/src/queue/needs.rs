//! What a job needs from a node in order to start. Jobs with a need in common fail together when
//! the cluster stops meeting it, and a start of one shows that it is met for all.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::Path;

use mete_jobs::step_helper::INPUT;
use mete_sdk::TaskUpdate;
use mete_sdk::model::task::ExecFailure;

use crate::job::Job;

/// The components of a path that usually name a file system, as in `/scratch/ada`.
const FILE_SYSTEM_DEPTH: usize = 3;

/// A hash of some of a job's settings. Those of an outage include its user.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Need(u64);

impl Need {
    fn new(settings: impl Hash) -> Self {
        let mut hasher = DefaultHasher::new();
        settings.hash(&mut hasher);
        Self(hasher.finish())
    }

    /// A node that knows the user and can set up a process.
    pub(super) fn account(job: &Job) -> Self {
        Self::new(&job.spec.user)
    }

    /// A working directory at or below `directory`, and the directories of the output files.
    fn paths(job: &Job, directory: &Path) -> Self {
        let own = Path::new(&job.spec.working_directory);
        // An executor opens no output files; its tasks do.
        let files = job.spec.files.iter().filter(|_| !job.spawns());
        let files = files.flat_map(|it| [&it.output, &it.error]);
        let outputs: BTreeSet<_> = files
            .filter_map(|file| Some(own.join(Path::new(file).parent()?)))
            .filter(|parent| parent != own)
            .collect();
        Self::new((&job.spec.user, directory, outputs))
    }

    fn directory(job: &Job) -> Self {
        Self::paths(job, Path::new(&job.spec.working_directory))
    }

    fn file_system(job: &Job) -> Self {
        let components = Path::new(&job.spec.working_directory).components();
        let top: std::path::PathBuf = components.take(FILE_SYSTEM_DEPTH).collect();
        Self::paths(job, &top)
    }

    /// The top directory of the working directory, such as `/home`, whoever uses it.
    pub(super) fn mount_point(job: &Job) -> Self {
        Self::new(Path::new(&job.spec.working_directory).components().nth(1))
    }

    fn own_mount_point(job: &Job) -> Self {
        Self::new((&job.spec.user, Self::mount_point(job).0))
    }

    /// Whether a node has found this job's file system missing, and not just a path in it.
    pub(super) fn is_mount_point_of(self, job: &Job) -> bool {
        self == Self::own_mount_point(job)
    }

    /// Everything else: the program, its input, and the containers and devices.
    fn command(job: &Job) -> Self {
        let spec = &job.spec;
        // These stand for a script's interpreter and for `PATH`, and are cheaper to read.
        let payloads: Vec<_> = job.shared.payloads.iter().map(|it| &it.hash).collect();
        let program = (
            spec.command.first(),
            spec.script.split(|it| *it == b'\n').next(),
            payloads,
        );
        let variables = ["PATH", INPUT].map(|name| spec.environment.get(name));
        let containers = spec.containers.as_ref().map(prost::Message::encode_to_vec);
        let devices = spec.shape.iter().flat_map(|it| &it.devices);
        let devices: Vec<_> = devices.map(|it| &it.class).collect();
        let setting = (Self::directory(job).0, job.spawns(), variables);
        Self::new((setting, program, containers, devices))
    }

    /// A job's needs, from the narrowest to the widest.
    pub(super) fn all(job: &Job) -> [Self; 5] {
        [
            Self::command(job),
            Self::directory(job),
            Self::file_system(job),
            Self::own_mount_point(job),
            Self::account(job),
        ]
    }

    /// The widest need that covers all that this failed start may have lacked. With a wider one,
    /// other jobs' starts would vouch for this job's own mistake.
    pub(super) fn unmet(job: &Job, failure: &TaskUpdate) -> Self {
        let spec = job.full_spec();
        let has_devices = spec.shape.iter().any(|it| !it.devices.is_empty());
        let is_plain = spec.containers.is_none() && !has_devices;
        // An executor also reports a missing program as a failed setup.
        let opens_only_paths = spec.reuse == 0 && !spec.environment.contains_key(INPUT);
        // The directory in which a job was submitted is no typo, even if no job has run in it.
        let has_existed = spec.environment.get("SLURM_SUBMIT_DIR") == Some(&spec.working_directory);
        match failure.details.exec_failure {
            Some(ExecFailure::UnknownUser) => Self::account(job),
            Some(ExecFailure::FileSystem) => Self::own_mount_point(job),
            None if is_plain && failure.reason == Some(mete_sdk::Code::PrepareFailed) => {
                Self::account(job)
            }
            Some(ExecFailure::Setup) if opens_only_paths && has_existed => Self::file_system(job),
            Some(ExecFailure::Setup) if opens_only_paths => Self::directory(job),
            _ => Self::command(job),
        }
    }
}
