//! A session's settings and their validation.

use std::collections::BTreeMap;
use std::time::Duration;

use mete_model::RolePath;
use mete_proto::convert::{At, Faults, check_framework_name, read_roles, read_spec, write_spec};

use crate::client::SharedDial;
use crate::error::{Error, FieldError, Result};

/// A framework's registration settings and master addresses.
#[derive(Clone, Debug)]
pub struct SessionConfig {
    /// The `host:port` of each known master. One is enough to discover the others.
    pub masters: Vec<String>,
    /// The framework's name. The name and the principal together identify the framework.
    pub name: String,
    /// The roles that grants may be charged to. At least one is required.
    pub roles: Vec<String>,
    /// How long tasks keep running while the framework is disconnected; `None` means 7 days.
    pub failover_timeout: Option<Duration>,
    /// Whether the framework is torn down when its last event stream closes.
    pub ephemeral: bool,
    /// Whether to receive plain offers: whole-node offers that need no claim.
    pub plain_offers: bool,
    /// Labels for display; the master does not interpret them.
    pub labels: BTreeMap<String, String>,
    /// The `host:port` of the framework's own API; empty if it has none.
    pub service_address: String,
    /// Heartbeat timeout: the session reconnects if the stream is idle for this long.
    pub silence: Duration,
    /// The dialer that opens connections.
    pub dial: SharedDial,
}

impl SessionConfig {
    /// Creates a default configuration for a framework with one role. In a secure cluster it uses
    /// the credentials in `METE_CREDENTIALS`, or else those that `mete join` stored for `name`, or
    /// else the user's own.
    #[must_use]
    pub fn new(masters: Vec<String>, name: &str, role: &str) -> Self {
        let credentials = mete_client::security::Credentials::discover(&masters, Some(name));
        Self {
            masters,
            name: name.to_owned(),
            roles: vec![role.to_owned()],
            failover_timeout: None,
            ephemeral: false,
            plain_offers: false,
            labels: BTreeMap::new(),
            service_address: String::new(),
            silence: Duration::from_secs(10),
            dial: mete_client::Dialer::new(credentials).shared(),
        }
    }

    /// Validates the name and roles by the master's rules, as [`crate::Session::open`] does.
    ///
    /// # Errors
    /// [`Error::Invalid`], listing every invalid field.
    pub fn check(&self) -> Result<()> {
        let mut faults = Faults::new();
        check_framework_name(&self.name, At::root("name"), &mut faults);
        check_roles(&self.roles, &mut faults);
        to_result(&faults)
    }
}

/// Validates a task spec as the master does when it reads a launch.
pub(crate) fn check_spec(spec: &mete_model::TaskSpec) -> Result<()> {
    let mut faults = Faults::new();
    let _spec = read_spec(write_spec(spec), At::root("spec"), &mut faults);
    to_result(&faults)
}

fn check_roles(roles: &[String], faults: &mut Faults) {
    if roles.is_empty() {
        faults.add(At::root("roles"), "at least one is needed");
    }
    let _sorted = read_roles(roles, At::root("roles"), faults);
}

fn to_result(faults: &Faults) -> Result<()> {
    if faults.is_empty() {
        return Ok(());
    }
    let fields = faults.list().iter().map(|fault| FieldError {
        field: fault.field.clone(),
        fault: fault.fault.clone(),
    });
    Err(Error::fields(fields.collect()))
}

/// Parses the roles, keeping their order.
pub(crate) fn parse_roles(roles: &[String]) -> Result<Vec<RolePath>> {
    let mut faults = Faults::new();
    check_roles(roles, &mut faults);
    to_result(&faults)?;
    let read: Result<Vec<_>, _> = roles.iter().map(|role| RolePath::new(role)).collect();
    Ok(read?)
}
