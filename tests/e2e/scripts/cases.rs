//! Batch scripts and the files that they must produce under `mete submit`. `tests/slurm` compares
//! scripts of the same kinds with Slurm itself.

use std::path::{Path, PathBuf};

pub(super) struct Case {
    pub(super) name: &'static str,
    /// Files in the job's directory. The one called `job` is submitted.
    files: &'static [(&'static str, &'static str)],
    /// The job is cancelled once it has created the file `ready`.
    pub(super) is_cancelled: bool,
    expected: &'static [(&'static str, &'static str)],
}

/// Variables of the submitter: an exported bash function, and a name that a shell would drop.
pub(super) const ENVIRONMENT: [(&str, &str); 2] = [
    ("BASH_FUNC_module%%", "() { echo \"module $*\"; }"),
    ("odd.name", "kept"),
];

impl Case {
    /// Writes the files into a new directory below `parent`.
    pub(super) fn write(&self, parent: &Path) -> PathBuf {
        let directory = parent.join(self.name);
        std::fs::create_dir_all(&directory).expect("a directory");
        for (name, text) in self.files {
            std::fs::write(directory.join(name), text).expect("a file");
        }
        directory
    }

    pub(super) fn check(&self, directory: &Path) {
        for (name, expected) in self.expected {
            let path = directory.join(name);
            let text = std::fs::read_to_string(&path).ok();
            assert_eq!(text.as_deref(), Some(*expected), "{}", path.display());
        }
    }
}

pub(super) const SHARED_FILE: Case = Case {
    name: "shared-file",
    files: &[
        (
            "job",
            "#!/bin/sh
#BATCH --out=both --err=./both
echo one; echo two >&2; echo three; echo four >&2
",
        ),
        (
            "both",
            "left by an earlier job, and longer than this one's output\n",
        ),
    ],
    is_cancelled: false,
    expected: &[("both", "one\ntwo\nthree\nfour\n")],
};

/// `$SUBMIT` is the scheduler's command.
pub(super) const NESTED: Case = Case {
    name: "nested",
    files: &[
        (
            "job",
            "#!/bin/sh
#BATCH --name=outer --array=9 --out=/dev/null
OUTER_ID=$SLURM_JOB_ID $SUBMIT inner
",
        ),
        (
            "inner",
            r#"#!/bin/sh
#BATCH --name=inner --array=1-2 --out=inner.%a
[ "$SLURM_JOB_ID" != "$OUTER_ID" ] &&
    echo "$SLURM_JOB_NAME $SLURM_ARRAY_TASK_ID of $SLURM_ARRAY_TASK_COUNT"
"#,
        ),
    ],
    is_cancelled: false,
    expected: &[("inner.1", "inner 1 of 2\n"), ("inner.2", "inner 2 of 2\n")],
};

pub(super) const FUNCTION: Case = Case {
    name: "function",
    files: &[(
        "job",
        "#!/bin/bash
#BATCH --out=out
module add mpi
printenv odd.name
",
    )],
    is_cancelled: false,
    expected: &[("out", "module add mpi\nkept\n")],
};

pub(super) const LONG_NAME: Case = Case {
    name: "long-name",
    files: &[(
        "job",
        "#!/bin/sh
#BATCH --name=ocean_model_resolution=0.25deg+mixing=kpp+forcing=era5+member=0017
#BATCH --out=%x.log
echo \"$SLURM_JOB_NAME\"
",
    )],
    is_cancelled: false,
    expected: &[(
        "ocean_model_resolution=0.25deg+mixing=kpp+forcing=era5+member=0017.log",
        "ocean_model_resolution=0.25deg+mixing=kpp+forcing=era5+member=0017\n",
    )],
};

pub(super) const CHECKPOINT: Case = Case {
    name: "checkpoint",
    files: &[
        (
            "job",
            "#!/bin/bash
#BATCH --out=out --err=/dev/null
trap 'echo script signalled' TERM
python3 solver.py
echo script done
",
        ),
        (
            "solver.py",
            "import signal
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
open('ready', 'w').close()
signal.sigwait([signal.SIGTERM])
print('state saved')
",
        ),
    ],
    is_cancelled: true,
    expected: &[("out", "state saved\nscript signalled\nscript done\n")],
};

pub(super) const SHELL_FILE: Case = Case {
    name: "shell-file",
    files: &[(
        "job",
        r#"#!/bin/bash
#BATCH --out=out
[ "$1" = again ] && exec echo runs itself
[ "${BASH_SOURCE[0]}" = "$0" ] && echo is not sourced
cmp "$0" job && echo reads itself
"$0" again
pgrep -f only-in-the-text-of-this-script || echo is in no command line
"#,
    )],
    is_cancelled: false,
    expected: &[(
        "out",
        "is not sourced\nreads itself\nruns itself\nis in no command line\n",
    )],
};

pub(super) const PYTHON_FILE: Case = Case {
    name: "python-file",
    files: &[(
        "job",
        "#!/usr/bin/env python3
#BATCH --out=out
import multiprocessing, os
def child():
    print('child sees', os.path.isfile(__file__))
if __name__ == '__main__':
    process = multiprocessing.get_context('spawn').Process(target=child)
    process.start()
    process.join()
",
    )],
    is_cancelled: false,
    expected: &[("out", "child sees True\n")],
};
