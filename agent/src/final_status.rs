//! Keeps a run's terminal status as long as its task directory, for a cluster that loses the status
//! in a restore. It is appended to the end file, which saves an inode for each run.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;

use mete_model::{Code, FrameworkId, Status, StatusSource, TaskPhase, Timestamp};
use mete_proto::convert::{At, read_status, whole, write_status};
use mete_proto::internal::v1::EndTrailer;
use prost::Message as _;

use crate::core::RunKey;
use crate::runtime::records::now_ms;
use crate::task_dir::{END_FILE, run_name, task_directory};

/// Holds the status of a run that was stopped because the masters did not know it.
pub(crate) const DISCARDED_FILE: &str = "discarded";

/// Holds the time until which an exit counts as the answer to a preemption warning.
pub(crate) const WARNED_FILE: &str = "warned";

/// Notes that a run is preempted after `notice_ms`, and is about to be warned of that.
pub(crate) fn note_warning(home: &Path, key: &RunKey, notice_ms: u64) -> io::Result<()> {
    let path = task_directory(home, &run_name(key)).join(WARNED_FILE);
    fs::write(path, now_ms().saturating_add(notice_ms).to_string())
}

/// Whether a run has exited on a preemption warning. It is unfinished then, whatever its exit code.
fn has_yielded(end_file: &Path, status: &Status) -> bool {
    let until = || {
        fs::read_to_string(end_file.with_file_name(WARNED_FILE))
            .ok()?
            .parse()
            .ok()
    };
    matches!(status.phase, TaskPhase::Finished | TaskPhase::Failed)
        && status.reason != Some(Code::TimeLimit)
        && until().is_some_and(|until| status.at <= Timestamp(until))
}

/// A status with only a phase.
pub(crate) fn bare(key: &RunKey, phase: TaskPhase) -> Status {
    Status {
        run: key.run.clone(),
        sequence: 1,
        phase,
        reason: (phase == TaskPhase::Lost).then_some(Code::NotOnNode),
        message: String::new(),
        source: StatusSource::Agent,
        at: Timestamp(now_ms()),
        exit: None,
        usage: None,
        coalesced: true,
        resized: 0,
        details: Default::default(),
    }
}

/// Makes [`list`] report a discarded run as lost. Such a run gets no terminal status.
pub(crate) fn keep_discarded(home: &Path, key: &RunKey) -> io::Result<()> {
    let status = bare(key, TaskPhase::Lost);
    let statuses = vec![write_status(key.framework, &status, String::new())];
    let path = task_directory(home, &run_name(key)).join(DISCARDED_FILE);
    File::create_new(path)?.write_all(&EndTrailer { statuses }.encode_to_vec())
}

/// Fails for a run without an end file.
pub(crate) fn keep(home: &Path, framework: FrameworkId, status: &Status) -> io::Result<()> {
    let run = status.run.clone();
    let task = task_directory(home, &run_name(&RunKey { framework, run }));
    let statuses = vec![write_status(framework, status, String::new())];
    let mut file = File::options().append(true).open(task.join(END_FILE))?;
    file.write_all(&EndTrailer { statuses }.encode_to_vec())
}

pub(crate) fn find(home: &Path, key: &RunKey) -> Option<Status> {
    // Run names are not collision-resistant.
    read(
        &task_directory(home, &run_name(key)).join(END_FILE),
        key.framework,
    )
    .filter(|it| it.run == key.run)
}

pub(crate) fn list(home: &Path, framework: FrameworkId) -> impl Iterator<Item = Status> {
    let tasks = fs::read_dir(home.join("tasks")).into_iter().flatten();
    tasks.filter_map(move |task| {
        let task = task.ok()?.path();
        [END_FILE, DISCARDED_FILE]
            .into_iter()
            .find_map(|file| read(&task.join(file), framework))
    })
}

fn read(file: &Path, framework: FrameworkId) -> Option<Status> {
    let bytes = fs::read(file).ok()?;
    let stored = EndTrailer::decode(bytes.as_slice()).ok()?.statuses.pop()?;
    let (owner, mut status) =
        whole(|faults| read_status(stored, At::root("status"), faults)).ok()?;
    // The reader may have missed any of the earlier statuses.
    (status.coalesced, status.resized) = (true, 0);
    // The framework judged this itself, but a restore has made it forget the warning.
    if has_yielded(file, &status) {
        (status.phase, status.reason) = (TaskPhase::Killed, Some(Code::Evicted));
        "it exited after a preemption warning".clone_into(&mut status.message);
    }
    (owner == framework).then_some(status)
}
