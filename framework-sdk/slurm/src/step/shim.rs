//! A connection to the run's shim, which gives each step a cgroup and keeps its record.

use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;

use mete_model::task::StepRecord;
use mete_proto::convert::write_step;
use mete_proto::exec::STEP_SOCKET;
use mete_proto::internal::v1::step_request::What;
use mete_proto::internal::v1::{StepReply, StepRequest};
use prost::Message;

use super::registry::Registry;

/// The shim kills the step that was begun on a connection when that closes.
pub(super) struct Shim(UnixStream);

impl Shim {
    /// `None` if the shim is of an older release.
    pub(super) fn connect() -> Option<Self> {
        let (_directory, path) = Registry::of_run().ok()?.short_path(STEP_SOCKET).ok()?;
        UnixStream::connect(path).ok().map(Self)
    }

    fn exchange(&mut self, what: What) -> io::Result<StepReply> {
        let request = StepRequest { what: Some(what) }.encode_to_vec();
        let length = u32::try_from(request.len()).map_err(io::Error::other)?;
        self.0
            .write_all(&[&length.to_be_bytes()[..], &request].concat())?;
        let mut length = [0; 4];
        self.0.read_exact(&mut length)?;
        let mut reply = vec![0; u32::from_be_bytes(length) as usize];
        self.0.read_exact(&mut reply)?;
        Ok(StepReply::decode(reply.as_slice())?)
    }

    fn call(&mut self, what: What) -> io::Result<StepReply> {
        checked(self.exchange(what)?)
    }

    /// Moves this process into a new step's cgroup. `None` if the shim cannot supervise the step.
    pub(super) fn begin(step: &StepRecord) -> io::Result<Option<Self>> {
        let Some(mut shim) = Self::connect() else {
            return Ok(None);
        };
        match shim.exchange(What::Begin(write_step(step))) {
            Ok(reply) => checked(reply).map(|_| Some(shim)),
            Err(_too_many_steps) => Ok(None),
        }
    }

    /// Moves this process out again, once it has started the tasks.
    pub(super) fn spawned(&mut self) -> io::Result<()> {
        self.call(What::Spawned(true)).map(drop)
    }

    /// Records the outcome. Returns how many processes the kernel killed for lack of memory.
    pub(super) fn end(mut self, outcome: &StepRecord) -> u64 {
        let reply = self.call(What::End(write_step(outcome)));
        reply.map_or(0, |reply| reply.oom_kills)
    }

    /// Signals the job's script and its children.
    pub(super) fn signal_script(mut self, signal: u8) -> io::Result<()> {
        self.call(What::SignalScript(signal.into())).map(drop)
    }
}

fn checked(reply: StepReply) -> io::Result<StepReply> {
    if reply.error.is_empty() {
        return Ok(reply);
    }
    Err(io::Error::other(format!(
        "cannot supervise the step: {}",
        reply.error
    )))
}

/// Ends the caller's own run as lost, so that its job is requeued. Returns whether it did.
#[must_use]
pub fn report_lost_step() -> bool {
    Shim::connect().is_some_and(|mut shim| shim.call(What::Lost(true)).is_ok())
}
