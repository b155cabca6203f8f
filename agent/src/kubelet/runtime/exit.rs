//! Completes the end of a pod's run with the exit code of its containers.

use crate::runtime::{Ended, Ending, RunName};

/// The exit codes of a process that SIGKILL or SIGTERM has ended.
const STOPPED: [u8; 2] = [137, 143];

/// A pod whose containers have all ended.
#[derive(Clone, Debug)]
pub(crate) struct EndedPod {
    pub(crate) uid: String,
    /// The containers that decide its result, in order.
    pub(crate) containers: Vec<String>,
}

/// How they ended.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PodExit {
    pub(crate) code: u8,
    pub(crate) out_of_memory: bool,
    /// Unix milliseconds.
    pub(crate) at_ms: u64,
}

/// A run that has ended, before its exit code is known.
#[derive(Debug)]
pub(super) struct EndedRun {
    pub(super) run: RunName,
    pub(super) pod: EndedPod,
    pub(super) ended: Ended,
    /// When the masters asked for a stop, in Unix milliseconds.
    pub(super) stop_ms: Option<u64>,
}

impl EndedRun {
    /// The framework also stops the run of a pod that has ended by itself, which keeps its own result.
    pub(super) fn set_exit(&mut self, exit: PodExit) {
        let was_signalled = STOPPED.contains(&exit.code) && !exit.out_of_memory;
        self.ended.ending = Ending::Code(exit.code);
        self.ended.stop_asked = (self.stop_ms).is_some_and(|at| at <= exit.at_ms || was_signalled);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn earlier_exit_is_no_kill() {
        for (code, out_of_memory, at_ms, is_killed) in [
            (3, false, 9, false),
            (0, false, 11, true),
            (143, false, 9, true),
            (137, true, 9, false),
        ] {
            let mut run = EndedRun {
                run: RunName::parse("a").expect("a name"),
                pod: EndedPod {
                    uid: String::new(),
                    containers: Vec::new(),
                },
                ended: Ended::bare(Ending::Unknown),
                stop_ms: Some(10),
            };
            run.set_exit(PodExit {
                code,
                out_of_memory,
                at_ms,
            });
            assert_eq!(run.ended.ending, Ending::Code(code));
            assert_eq!(run.ended.stop_asked, is_killed, "{code} at {at_ms}");
        }
    }
}
