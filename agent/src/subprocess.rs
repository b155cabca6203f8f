//! The entry point of `mete __shim`, through which the agent starts its helper processes.
//!
//! The first argument selects the helper: a run's shim, the shims' fork server, the containers'
//! deadline watchdog, the holder of the CRI connection, the GPU probe, or a script's wrapper.

use std::ffi::OsString;
use std::io;

use crate::cri::{connection, watchdog};
use crate::device::gpu::probe;
use crate::runtime::login_environment;
use crate::runtime::shim::{self, log_error, system};

/// Runs the helper that `arguments` (what follows `__shim`) select, and returns its exit code.
#[must_use]
pub fn main(arguments: impl IntoIterator<Item = OsString>) -> i32 {
    let mut arguments = arguments.into_iter();
    let first = arguments.next();
    if first
        .as_ref()
        .is_some_and(|it| it == login_environment::FLAG)
    {
        return login_environment::main(arguments);
    }
    let (Some(argument), None) = (first, arguments.next()) else {
        log_error("expected one argument, a run directory; this command is internal to the agent");
        return 2;
    };
    if let Some(runs) = watchdog::parse_flag(&argument) {
        let enforced = system::reset_signals().and_then(|()| watchdog::enforce_deadlines(&runs));
        return i32::from(enforced.is_err());
    }
    if argument == connection::HOLDER_FLAG {
        return i32::from(hold().is_err());
    }
    if argument == probe::FLAG {
        return i32::from(probe::serve().is_err());
    }
    shim::main(argument)
}

fn hold() -> io::Result<()> {
    let both = system::inherited_connection().zip(system::inherited_descriptor());
    let (agent, runtime) = both.ok_or(io::ErrorKind::NotConnected)?;
    system::reset_signals()?;
    connection::hold(agent, runtime)
}
