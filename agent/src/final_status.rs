//! Keeps a run's terminal status as long as its task directory, for a cluster that loses the status
//! in a restore. It is appended to the end file, which saves an inode for each run.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;

use mete_model::{ExtendedStatus, FrameworkId};
use mete_proto::convert::{At, read_extended_status, whole, write_extended_status};
use mete_proto::internal::v1::EndTrailer;
use prost::Message as _;

use crate::core::RunKey;
use crate::task_dir::{END_FILE, run_name, task_directory};

/// Fails for a run without an end file.
pub(crate) fn keep(home: &Path, framework: FrameworkId, status: &ExtendedStatus) -> io::Result<()> {
    let run = status.run.clone();
    let task = task_directory(home, &run_name(&RunKey { framework, run }));
    let statuses = vec![write_extended_status(framework, status, String::new())];
    let mut file = File::options().append(true).open(task.join(END_FILE))?;
    file.write_all(&EndTrailer { statuses }.encode_to_vec())
}

pub(crate) fn find(home: &Path, key: &RunKey) -> Option<ExtendedStatus> {
    // Run names are not collision-resistant.
    read(&task_directory(home, &run_name(key)), key.framework).filter(|it| it.run == key.run)
}

pub(crate) fn list(home: &Path, framework: FrameworkId) -> impl Iterator<Item = ExtendedStatus> {
    let tasks = fs::read_dir(home.join("tasks")).into_iter().flatten();
    tasks.filter_map(move |task| read(&task.ok()?.path(), framework))
}

fn read(task: &Path, framework: FrameworkId) -> Option<ExtendedStatus> {
    let bytes = fs::read(task.join(END_FILE)).ok()?;
    let stored = EndTrailer::decode(bytes.as_slice()).ok()?.statuses.pop()?;
    let (owner, mut status) =
        whole(|faults| read_extended_status(stored, At::root("status"), faults)).ok()?;
    // The reader may have missed any of the earlier statuses.
    (status.coalesced, status.resized) = (true, 0);
    (owner == framework).then_some(status)
}
