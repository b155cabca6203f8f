//! Security settings, probes, lifecycle hooks and the termination message of a container.

use serde::{Deserialize, Serialize};

use crate::time::Span;

/// The groups and privileges of a container (Kubernetes' `securityContext`).
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Security {
    /// Main group; `None` = the user's.
    pub group: Option<u32>,
    /// Further groups.
    pub groups: Vec<u32>,
    /// Refuses to start the container as uid 0.
    pub non_root: bool,
    /// Gives it all privileges and the node's devices.
    pub privileged: bool,
    /// Mounts the root file system read-only.
    pub read_only_root: bool,
    /// Sets `no_new_privs`.
    pub no_new_privileges: bool,
    /// Capabilities to add, such as `NET_ADMIN`, or `ALL`.
    pub add_capabilities: Vec<String>,
    /// Capabilities to drop before any are added.
    pub drop_capabilities: Vec<String>,
    /// The seccomp profile: `runtime/default`, `unconfined` or `localhost/PATH`; empty = the
    /// runtime's default.
    pub seccomp: String,
    /// The AppArmor profile, in the same form with `localhost/NAME`.
    pub apparmor: String,
    /// Leaves `/proc` unmasked.
    pub unmasked: bool,
}

/// The action of a probe or hook.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Action {
    /// Runs a command in the container. Succeeds on exit code 0.
    Exec(Vec<String>),
    /// Sends an HTTP GET. Succeeds on status 200 to 399.
    Http(HttpGet),
    /// Opens and closes a TCP connection. Succeeds if it connects.
    Tcp {
        /// Empty = the group's address.
        host: String,
        /// 1 to 65535.
        port: u16,
    },
    /// Calls the gRPC health service. Succeeds on `SERVING`.
    Grpc {
        /// 1 to 65535.
        port: u16,
        /// Empty = the server as a whole.
        service: String,
    },
    /// Sleeps. Valid only in hooks.
    Sleep(Span),
}

/// An HTTP GET request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct HttpGet {
    /// Empty = the group's address.
    pub host: String,
    /// 1 to 65535.
    pub port: u16,
    /// The path and query.
    pub path: String,
    /// Names and values.
    pub headers: Vec<(String, String)>,
    /// Uses TLS, without verifying the certificate.
    pub tls: bool,
}

/// A periodic health check.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Probe {
    /// The check to run.
    pub action: Action,
    /// The delay before the first check.
    pub delay: Span,
    /// The interval between checks.
    pub period: Span,
    /// A check that takes longer fails.
    pub timeout: Span,
    /// Consecutive successes that make the probe pass; at least 1.
    pub successes: u32,
    /// Consecutive failures that make the probe fail; at least 1.
    pub failures: u32,
    /// The grace period when the probe stops the container; `None` = the run's.
    pub grace: Option<Span>,
}

impl Probe {
    /// A probe with a 10 s period, a 1 s timeout, and thresholds of three failures and one success.
    #[must_use]
    pub fn new(action: Action) -> Self {
        Self {
            action,
            delay: Span::ZERO,
            period: Span::seconds(10),
            timeout: Span::seconds(1),
            successes: 1,
            failures: 3,
            grace: None,
        }
    }
}

/// The probes of a container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Probes {
    /// The other probes wait until this one passes. If it fails, the container is stopped.
    pub startup: Option<Probe>,
    /// If it fails, the container is stopped.
    pub liveness: Option<Probe>,
    /// Decides readiness. Without it, the container is ready once started.
    pub readiness: Option<Probe>,
}

/// The lifecycle hooks of a container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Hooks {
    /// Runs right after the start. The container counts as started when it finishes; a failure
    /// stops the container.
    pub post_start: Option<Action>,
    /// Runs before the stop signal, within the grace period.
    pub pre_stop: Option<Action>,
}

/// The source of a container's termination message, of which at most 4 KiB is reported.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct LastWord {
    /// An absolute path in the container; empty = none.
    pub path: String,
    /// Falls back to the end of the output if the container failed and wrote no message.
    pub or_output: bool,
}

impl Security {
    pub(super) fn bytes(&self) -> usize {
        let lists = self.add_capabilities.iter().chain(&self.drop_capabilities);
        let texts = lists.chain([&self.seccomp, &self.apparmor]);
        texts.map(String::len).fold(0, usize::saturating_add)
    }

    pub(super) fn fault(&self) -> Option<(&'static str, &'static str)> {
        let good = |profile: &str| {
            let named = profile.strip_prefix("localhost/").unwrap_or_default();
            matches!(profile, "" | "runtime/default" | "unconfined")
                || (!named.is_empty() && !profile.contains('\0'))
        };
        let rule = "must be runtime/default, unconfined, or localhost/ and a name";
        let profiles = [
            ("security.seccomp", &self.seccomp),
            ("security.apparmor", &self.apparmor),
        ];
        let bad = profiles.into_iter().find(|(_, profile)| !good(profile));
        bad.map(|(field, _)| (field, rule))
    }
}

impl Action {
    pub(super) fn bytes(&self) -> usize {
        let sum = |texts: &mut dyn Iterator<Item = &String>| {
            texts.map(String::len).fold(0, usize::saturating_add)
        };
        match self {
            Self::Exec(command) => sum(&mut command.iter()),
            Self::Http(get) => {
                let headers = get.headers.iter().flat_map(|(name, value)| [name, value]);
                sum(&mut headers.chain([&get.host, &get.path]))
            }
            Self::Tcp { host, .. } => host.len(),
            Self::Grpc { service, .. } => service.len(),
            Self::Sleep(_) => 0,
        }
    }

    fn fault(&self) -> Option<&'static str> {
        let is_text = |text: &str| !text.contains(['\0', '\r', '\n']);
        match self {
            Self::Exec(command) if command.first().is_none_or(String::is_empty) => {
                Some("must name a program")
            }
            Self::Http(HttpGet { port: 0, .. })
            | Self::Tcp { port: 0, .. }
            | Self::Grpc { port: 0, .. } => Some("must have a port from 1 to 65535"),
            Self::Http(get) => {
                let pairs = get.headers.iter().flat_map(|(name, value)| [name, value]);
                let mut texts = pairs.chain([&get.host, &get.path]);
                (!texts.all(|text| is_text(text))).then_some("must not contain line breaks")
            }
            Self::Exec(_) | Self::Tcp { .. } | Self::Grpc { .. } | Self::Sleep(_) => None,
        }
    }
}

impl Probes {
    /// Each probe with its field name.
    fn all(&self) -> impl Iterator<Item = (&'static str, &Probe)> {
        let all = [
            ("probes.startup", &self.startup),
            ("probes.liveness", &self.liveness),
            ("probes.readiness", &self.readiness),
        ];
        all.into_iter()
            .filter_map(|(field, probe)| Some((field, probe.as_ref()?)))
    }

    pub(super) fn faults(&self) -> impl Iterator<Item = (&'static str, &'static str)> {
        self.all().filter_map(|(field, probe)| {
            let rule = if matches!(probe.action, Action::Sleep(_)) {
                Some("cannot use a sleep action, which is only for hooks")
            } else if probe.period == Span::ZERO || probe.timeout == Span::ZERO {
                Some("must have a period and a timeout above 0")
            } else if probe.successes == 0 || probe.failures == 0 {
                Some("must have success and failure thresholds of at least 1")
            } else {
                probe.action.fault()
            };
            Some((field, rule?))
        })
    }
}

impl Hooks {
    pub(super) fn faults(&self) -> impl Iterator<Item = (&'static str, &'static str)> {
        let both = [
            ("hooks.post_start", &self.post_start),
            ("hooks.pre_stop", &self.pre_stop),
        ];
        both.into_iter()
            .filter_map(|(field, hook)| Some((field, hook.as_ref()?.fault()?)))
    }
}
