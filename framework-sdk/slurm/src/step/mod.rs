//! Job steps: the tasks that `srun` starts inside an allocation.
//!
//! `srun` talks to one helper process per node, which is the parent of that node's tasks. It starts
//! the helper of its own node itself, and the others as exec commands in the job's runs. The helper
//! on the job's first node also reserves the step's resources, in a registry of files.
//!
//! A helper kills its tasks and frees its reservation when its stdin closes, so nothing outlives
//! `srun`.

mod binding;
mod control;
mod exec;
mod helper;
mod launch;
mod link;
mod placement;
mod registry;
mod relay;
mod settings;
mod streams;
mod supervisor;
mod tasks;
mod wire;

use std::ffi::OsString;
use std::io::{self, Write};
use std::process::ExitCode;
use std::time::{SystemTime, UNIX_EPOCH};

pub use control::list;
pub use launch::Step;
pub use link::Link;
use mete_batch::step_helper::ARGUMENT;
use mete_proto::exec::STEP_HELPER;
pub use placement::{ALLOCATION, local_node};
pub use registry::StepInfo;
pub use settings::Settings;

/// The command of a job that only holds its resources for `salloc` or `srun`.
pub const HOLD: [&str; 3] = [STEP_HELPER, ARGUMENT, "hold"];

/// Runs a helper, or with the argument `hold` the main process of an interactive job.
pub fn main(mut arguments: impl Iterator<Item = OsString>) -> ExitCode {
    let _unnamed = rustix::thread::set_name(c"mete-step");
    let outcome = registry::Registry::of_run().and_then(|registry| {
        if arguments.next().is_some_and(|word| word == "hold") {
            return registry.wait_for_release();
        }
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_all().build()?;
        runtime.block_on(helper::serve(registry)).map(|()| 0)
    });
    ExitCode::from(outcome.unwrap_or_else(|error| {
        print(&format!("{STEP_HELPER}: error: {error}\n"));
        1
    }))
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
