//! Decides where the standard streams of a step's tasks lead: `--input`, `--output` and `--error`.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};

use mete_jobs::pattern::Names;

use super::components::Part;
use super::launch::Step;
use super::streams::{open_input, open_output};
use super::wire::Endpoint;

/// The value of `--input`, `--output` or `--error`.
enum Route<'a> {
    All,
    None,
    Task(u32),
    /// One file, which `srun` opens.
    Shared(&'a str),
    /// A file per task or node, which is opened there.
    Separate(&'a str),
}

impl Step {
    pub(super) fn appends(&self) -> bool {
        let mode = self.settings().options.get("open-mode");
        mode.unwrap_or(self.variable("SLURM_OPEN_MODE"))
            .starts_with(['a', 'A'])
    }

    /// A part without its own option takes that of the first.
    fn routes<'a>(&'a self, part: &'a Part) -> [Route<'a>; 3] {
        let first = |name| self.settings().options.get(name);
        let option = |name| part.settings.options.get(name).or(first(name));
        [
            first("input"),
            option("output"),
            option("error").or(option("output")),
        ]
        .map(|text| {
            let text = text.unwrap_or("all");
            let other = Names {
                node: "-",
                node_id: 1,
                task: 1,
                ..Names::default()
            };
            match (text.to_lowercase().as_str(), text.parse::<u32>()) {
                _ if self.settings().has_terminal() => Route::Task(0),
                ("all" | "-", _) => Route::All,
                ("none", _) => Route::None,
                (_, Ok(rank)) if (rank as usize) < self.task_count() => Route::Task(rank),
                _ if other.fill(text) == Names::default().fill(text) => Route::Shared(text),
                _ => Route::Separate(text),
            }
        })
    }

    fn names<'a>(&'a self, part: &'a Part) -> Names<'a> {
        let id = part
            .environment
            .get("SLURM_JOB_ID")
            .and_then(|it| it.parse().ok())
            .unwrap_or(0);
        Names {
            job: self.variable("SLURM_ARRAY_JOB_ID").parse().unwrap_or(id),
            id,
            index: self.variable("SLURM_ARRAY_TASK_ID").parse().ok(),
            step: Some(self.id),
            restarts: self.variable("SLURM_RESTART_COUNT").parse().unwrap_or(0),
            name: part
                .settings
                .options
                .get("job-name")
                .unwrap_or(self.variable("SLURM_JOB_NAME")),
            user: self.variable("SLURM_JOB_USER"),
            ..Names::default()
        }
    }

    fn path(&self, part: &Part, pattern: &str) -> std::path::PathBuf {
        part.settings.directory.join(self.names(part).fill(pattern))
    }

    /// What `srun` itself reads for the tasks.
    pub(super) fn open_input(&self) -> io::Result<Option<File>> {
        let [stdin, ..] = self.routes(&self.parts[0]);
        match stdin {
            Route::All | Route::Task(_) => own(io::stdin().as_fd()).map(Some),
            Route::Shared(pattern) => open_input(&self.path(&self.parts[0], pattern)).map(Some),
            Route::None | Route::Separate(_) => Ok(None),
        }
    }

    /// Where `srun` writes the stdout and stderr of a part's tasks.
    pub(super) fn open_outputs(&self, part: &Part) -> io::Result<[File; 2]> {
        let [_, stdout, stderr] = self.routes(part);
        let open = |route, fd: BorrowedFd<'_>| match route {
            Route::Shared(pattern) => open_output(&self.path(part, pattern), self.appends()),
            Route::All | Route::None | Route::Task(_) | Route::Separate(_) => own(fd),
        };
        Ok([
            open(stdout, io::stdout().as_fd())?,
            open(stderr, io::stderr().as_fd())?,
        ])
    }

    /// The streams of a task on the node with this position in the job, and `node_id` in the step.
    pub(super) fn endpoints(&self, node: usize, node_id: usize, rank: u32) -> [Endpoint; 3] {
        let part = self.part_on(node);
        let names = Names {
            node: self.node_name(node),
            node_id,
            task: rank as usize,
            ..self.names(part)
        };
        self.routes(part).map(|route| match route {
            Route::Task(only) if only == rank => Endpoint::Srun,
            Route::All | Route::Shared(_) => Endpoint::Srun,
            Route::None | Route::Task(_) => Endpoint::Null,
            Route::Separate(pattern) => Endpoint::File(names.fill(pattern)),
        })
    }
}

fn own(fd: BorrowedFd<'_>) -> io::Result<File> {
    fd.try_clone_to_owned().map(File::from)
}
