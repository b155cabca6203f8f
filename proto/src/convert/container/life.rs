//! Converts the security settings, probes and hooks of a container.

use mete_model::Span;
use mete_model::container::{Action, Hooks, HttpGet, LastWord, Probe, Probes, Security};

use crate::convert::faults::{At, Faults};
use crate::convert::quantity::read_amount;
use crate::types::v1 as wire;
use crate::types::v1::container_action::What;

/// Omits a default value, so that the encoding matches that of older releases.
fn set<T: Default + PartialEq, W>(value: &T, write: impl FnOnce(&T) -> W) -> Option<W> {
    (*value != T::default()).then(|| write(value))
}

pub(super) fn read_security(security: wire::Security) -> Security {
    Security {
        group: security.group,
        groups: security.groups,
        non_root: security.non_root,
        privileged: security.privileged,
        read_only_root: security.read_only_root,
        no_new_privileges: security.no_new_privileges,
        add_capabilities: security.add_capabilities,
        drop_capabilities: security.drop_capabilities,
        seccomp: security.seccomp,
        apparmor: security.apparmor,
        unmasked: security.unmasked,
    }
}

pub(super) fn write_security(security: &Security) -> Option<wire::Security> {
    set(security, |security| wire::Security {
        group: security.group,
        groups: security.groups.clone(),
        non_root: security.non_root,
        privileged: security.privileged,
        read_only_root: security.read_only_root,
        no_new_privileges: security.no_new_privileges,
        add_capabilities: security.add_capabilities.clone(),
        drop_capabilities: security.drop_capabilities.clone(),
        seccomp: security.seccomp.clone(),
        apparmor: security.apparmor.clone(),
        unmasked: security.unmasked,
    })
}

fn read_port(port: u32, at: At<'_>, faults: &mut Faults) -> Option<u16> {
    let read = u16::try_from(port).ok().filter(|port| *port != 0);
    if read.is_none() {
        faults.add(at.field("port"), "must be a port from 1 to 65535");
    }
    read
}

fn read_action(
    action: Option<wire::ContainerAction>,
    at: At<'_>,
    faults: &mut Faults,
) -> Option<Action> {
    let Some(what) = action.and_then(|action| action.what) else {
        faults.add(at, "must specify an action");
        return None;
    };
    Some(match what {
        What::Exec(exec) => Action::Exec(exec.command),
        What::Http(http) => Action::Http(HttpGet {
            host: http.host,
            port: read_port(http.port, at.field("http"), faults)?,
            path: http.path,
            headers: http
                .headers
                .into_iter()
                .map(|header| (header.name, header.value))
                .collect(),
            tls: http.tls,
        }),
        What::Tcp(tcp) => Action::Tcp {
            host: tcp.host,
            port: read_port(tcp.port, at.field("tcp"), faults)?,
        },
        What::Grpc(grpc) => Action::Grpc {
            port: read_port(grpc.port, at.field("grpc"), faults)?,
            service: grpc.service,
        },
        What::SleepMs(span) => {
            Action::Sleep(Span(read_amount(span, at.field("sleep_ms"), faults)?))
        }
    })
}

fn write_action(action: &Action) -> wire::ContainerAction {
    let what = match action.clone() {
        Action::Exec(command) => What::Exec(wire::ExecAction { command }),
        Action::Http(get) => {
            let header = |(name, value)| wire::HttpHeader { name, value };
            What::Http(wire::HttpAction {
                host: get.host,
                port: get.port.into(),
                path: get.path,
                headers: get.headers.into_iter().map(header).collect(),
                tls: get.tls,
            })
        }
        Action::Tcp { host, port } => What::Tcp(wire::TcpAction {
            host,
            port: port.into(),
        }),
        Action::Grpc { port, service } => What::Grpc(wire::GrpcAction {
            port: port.into(),
            service,
        }),
        Action::Sleep(span) => What::SleepMs(span.0),
    };
    wire::ContainerAction { what: Some(what) }
}

fn read_probe(probe: wire::Probe, at: At<'_>, faults: &mut Faults) -> Option<Probe> {
    let action = read_action(probe.action, at.field("action"), faults);
    let mut span = |value, field, default: Span| {
        let read = read_amount(value, at.field(field), faults)?;
        Some(if read == 0 { default } else { Span(read) })
    };
    let delay = span(probe.delay_ms, "delay_ms", Span::ZERO);
    let period = span(probe.period_ms, "period_ms", Span::seconds(10));
    let timeout = span(probe.timeout_ms, "timeout_ms", Span::seconds(1));
    let grace = match probe.grace_ms {
        Some(grace) => Some(Span(read_amount(grace, at.field("grace_ms"), faults)?)),
        None => None,
    };
    let count = |count, default| if count == 0 { default } else { count };
    Some(Probe {
        action: action?,
        delay: delay?,
        period: period?,
        timeout: timeout?,
        successes: count(probe.successes, 1),
        failures: count(probe.failures, 3),
        grace,
    })
}

fn write_probe(probe: &Probe) -> wire::Probe {
    wire::Probe {
        action: Some(write_action(&probe.action)),
        delay_ms: probe.delay.0,
        period_ms: probe.period.0,
        timeout_ms: probe.timeout.0,
        successes: probe.successes,
        failures: probe.failures,
        grace_ms: probe.grace.map(|grace| grace.0),
    }
}

/// Reads an optional message. The outer `None` means that it is invalid.
fn optional<W, T>(wire: Option<W>, read: impl FnOnce(W) -> Option<T>) -> Option<Option<T>> {
    match wire {
        Some(wire) => read(wire).map(Some),
        None => Some(None),
    }
}

pub(super) fn read_probes(probes: wire::Probes, at: At<'_>, faults: &mut Faults) -> Option<Probes> {
    let mut read = |probe, field| optional(probe, |it| read_probe(it, at.field(field), faults));
    let startup = read(probes.startup, "startup");
    let liveness = read(probes.liveness, "liveness");
    let readiness = read(probes.readiness, "readiness");
    Some(Probes {
        startup: startup?,
        liveness: liveness?,
        readiness: readiness?,
    })
}

pub(super) fn write_probes(probes: &Probes) -> Option<wire::Probes> {
    set(probes, |probes| wire::Probes {
        startup: probes.startup.as_ref().map(write_probe),
        liveness: probes.liveness.as_ref().map(write_probe),
        readiness: probes.readiness.as_ref().map(write_probe),
    })
}

pub(super) fn read_hooks(hooks: wire::Hooks, at: At<'_>, faults: &mut Faults) -> Option<Hooks> {
    let mut read = |hook: Option<wire::ContainerAction>, field| {
        optional(hook, |it| read_action(Some(it), at.field(field), faults))
    };
    let post_start = read(hooks.post_start, "post_start");
    let pre_stop = read(hooks.pre_stop, "pre_stop");
    Some(Hooks {
        post_start: post_start?,
        pre_stop: pre_stop?,
    })
}

pub(super) fn write_hooks(hooks: &Hooks) -> Option<wire::Hooks> {
    set(hooks, |hooks| wire::Hooks {
        post_start: hooks.post_start.as_ref().map(write_action),
        pre_stop: hooks.pre_stop.as_ref().map(write_action),
    })
}

pub(super) fn write_last_word(word: &LastWord) -> Option<wire::LastWord> {
    set(word, |word| wire::LastWord {
        path: word.path.clone(),
        or_output: word.or_output,
    })
}
