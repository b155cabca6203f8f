//! Job steps: the tasks that `srun` starts inside an allocation.
//!
//! `srun` talks to one helper process per node, which is the parent of that node's tasks. It starts
//! the helper of its own node itself, and the others as exec commands in the job's runs. The helper
//! on the job's first node also reserves the step's resources, in a registry of files.
//!
//! The run's shim gives each node's tasks a cgroup and a record, and kills them if their helper dies.
//! A helper on another node is detached from its exec command, so it outlives the agent and `srun`
//! resumes its stream. It ends when `srun` or its watchdog closes that stream.

mod absence;
mod binding;
mod components;
mod container;
mod detached;
mod exec;
mod helper;
mod inheritance;
mod launch;
mod link;
mod outcome;
mod placement;
mod registry;
mod relay;
mod resume;
mod routes;
mod settings;
mod shim;
mod streams;
mod supervisor;
mod tasks;
mod waiting;
mod wire;
mod wording;
mod wrapper;
pub(crate) mod x11;

use std::ffi::OsString;
use std::io::{self, Write};
use std::process::ExitCode;
use std::time::{SystemTime, UNIX_EPOCH};

pub use components::{Part, parts, segments};
pub(crate) use container::container_options;
pub use detached::{RESUME, START};
pub use launch::Step;
pub use link::{Link, Streams};
use mete_jobs::step_helper::{ARGUMENT, TASK};
use mete_proto::exec::STEP_HELPER;
pub use placement::{ALLOCATION, local_node};
pub use settings::Settings;
pub use shim::report_lost_step;
pub use supervisor::End;
pub use waiting::{QUEUE, wait_for_turn};

/// The command of a job that only holds its resources for `salloc` or `srun`.
pub const HOLD: [&str; 3] = [STEP_HELPER, ARGUMENT, "hold"];

/// Runs a helper in the mode that the first argument names. With `hold`, it is the main process of
/// an interactive job.
pub fn main(mut arguments: impl Iterator<Item = OsString>) -> ExitCode {
    let _unnamed = rustix::thread::set_name(c"mete-step");
    let mut word = || {
        arguments
            .next()
            .and_then(|it| it.into_string().ok())
            .unwrap_or_default()
    };
    let mode = word();
    let outcome = if mode == TASK {
        wrapper::main(arguments)
    } else {
        run(&mode, &word())
    };
    ExitCode::from(outcome.unwrap_or_else(|error| {
        print(&format!("{STEP_HELPER}: error: {error}\n"));
        1
    }))
}

fn run(mode: &str, name: &str) -> io::Result<u8> {
    let registry = registry::Registry::of_run()?;
    if mode == "hold" {
        return registry.wait_for_release();
    }
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_all().build()?;
    let outcome = runtime.block_on(async {
        match mode {
            START | RESUME => detached::relay(&registry, name, mode == START).await,
            detached::SERVE => detached::serve(registry, name).await,
            _ => helper::serve_stdio(registry).await,
        }
    });
    // Saving a container must not keep a cancelled step alive.
    runtime.shutdown_background();
    outcome.map(|()| 0)
}

/// Writes to stderr in one call, so that the lines of concurrent steps do not mix.
fn print(line: &str) {
    drop(io::stderr().write_all(line.as_bytes()));
}

fn now_ms() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    u64::try_from(now.unwrap_or_default().as_millis()).unwrap_or(0)
}

fn join<T: ToString>(items: impl IntoIterator<Item = T>) -> String {
    let items: Vec<String> = items.into_iter().map(|it| it.to_string()).collect();
    items.join(",")
}

/// The text of an error without Rust's "(os error N)".
fn strerror(error: &io::Error) -> String {
    let text = error.to_string();
    text.split(" (os error").next().unwrap_or(&text).to_owned()
}
