//! Translates a container's probes and lifecycle hooks.

use k8s_openapi::api::core::v1::{
    Container, ExecAction, HTTPGetAction, LifecycleHandler, Probe as PodProbe, TCPSocketAction,
};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use mete_sdk::model::Span;
use mete_sdk::model::container::{Action, Hooks, HttpGet, Probe, Probes};

use super::Obstacle;
use super::task::Obstacles;

/// The kubelet's user agent for HTTP probes.
const USER_AGENT: (&str, &str) = ("User-Agent", "kube-probe/1.37");

/// A port by its number, or by the name that the container gives it.
fn port(port: &IntOrString, container: &Container) -> Result<u16, String> {
    let number = match port {
        IntOrString::Int(number) => Some(*number),
        IntOrString::String(name) => {
            let mut all = container.ports.iter().flatten();
            let named = all.find(|port| port.name.as_ref() == Some(name));
            match named {
                Some(port) => Some(port.container_port),
                None => name.parse().ok(),
            }
        }
    };
    let number = number.and_then(|number| u16::try_from(number).ok());
    number
        .filter(|number| *number != 0)
        .ok_or_else(|| match port {
            IntOrString::Int(number) => format!("{number} is not a valid port"),
            IntOrString::String(name) => format!("the container has no port named {name:?}"),
        })
}

fn exec(exec: &ExecAction) -> Action {
    Action::Exec(exec.command.clone().unwrap_or_default())
}

fn http(get: &HTTPGetAction, container: &Container) -> Result<Action, String> {
    let headers = get.http_headers.iter().flatten();
    let mut headers: Vec<(String, String)> = headers
        .map(|header| (header.name.clone(), header.value.clone()))
        .collect();
    if !headers
        .iter()
        .any(|(name, _)| name.eq_ignore_ascii_case(USER_AGENT.0))
    {
        headers.push((USER_AGENT.0.to_owned(), USER_AGENT.1.to_owned()));
    }
    Ok(Action::Http(HttpGet {
        host: get.host.clone().unwrap_or_default(),
        port: port(&get.port, container)?,
        path: get.path.clone().unwrap_or_else(|| "/".to_owned()),
        headers,
        tls: get.scheme.as_deref() == Some("HTTPS"),
    }))
}

fn tcp(tcp: &TCPSocketAction, container: &Container) -> Result<Action, String> {
    Ok(Action::Tcp {
        host: tcp.host.clone().unwrap_or_default(),
        port: port(&tcp.port, container)?,
    })
}

fn action(probe: &PodProbe, container: &Container) -> Result<Action, String> {
    if let Some(spec) = &probe.exec {
        Ok(exec(spec))
    } else if let Some(spec) = &probe.http_get {
        http(spec, container)
    } else if let Some(spec) = &probe.tcp_socket {
        tcp(spec, container)
    } else if let Some(spec) = &probe.grpc {
        Ok(Action::Grpc {
            port: port(&IntOrString::Int(spec.port), container)?,
            service: spec.service.clone().unwrap_or_default(),
        })
    } else {
        Err("the probe has no action".to_owned())
    }
}

fn probe(probe: &PodProbe, container: &Container) -> Result<Probe, String> {
    let seconds = |value: Option<i32>, default: u64| {
        let value = value.and_then(|value| u64::try_from(value).ok());
        Span::seconds(value.filter(|value| *value > 0).unwrap_or(default))
    };
    let count = |value: Option<i32>, default: u32| {
        let value = value.and_then(|value| u32::try_from(value).ok());
        value.filter(|value| *value > 0).unwrap_or(default)
    };
    let grace = probe.termination_grace_period_seconds;
    Ok(Probe {
        action: action(probe, container)?,
        delay: seconds(probe.initial_delay_seconds, 0),
        period: seconds(probe.period_seconds, 10),
        timeout: seconds(probe.timeout_seconds, 1),
        successes: count(probe.success_threshold, 1),
        failures: count(probe.failure_threshold, 3),
        grace: grace
            .and_then(|grace| u64::try_from(grace).ok())
            .map(Span::seconds),
    })
}

pub(super) fn probes(at: &str, container: &Container, obstacles: &mut Obstacles) -> Probes {
    let mut read = |spec: &Option<PodProbe>, field: &str| {
        let read = probe(spec.as_ref()?, container);
        let record = |why: String| obstacles.push(Obstacle::new(format!("{at}.{field}"), why));
        read.map_err(record).ok()
    };
    Probes {
        startup: read(&container.startup_probe, "startupProbe"),
        liveness: read(&container.liveness_probe, "livenessProbe"),
        readiness: read(&container.readiness_probe, "readinessProbe"),
    }
}

fn hook(hook: &LifecycleHandler, container: &Container) -> Result<Action, String> {
    if let Some(spec) = &hook.exec {
        Ok(exec(spec))
    } else if let Some(spec) = &hook.http_get {
        http(spec, container)
    } else if let Some(spec) = &hook.tcp_socket {
        tcp(spec, container)
    } else if let Some(spec) = &hook.sleep {
        let seconds = u64::try_from(spec.seconds).unwrap_or(0);
        Ok(Action::Sleep(Span::seconds(seconds)))
    } else {
        Err("the hook has no action".to_owned())
    }
}

pub(super) fn hooks(at: &str, container: &Container, obstacles: &mut Obstacles) -> Hooks {
    let Some(lifecycle) = &container.lifecycle else {
        return Hooks::default();
    };
    if lifecycle.stop_signal.is_some() {
        let why = "not supported; set STOPSIGNAL in the image";
        obstacles.push(Obstacle::new(format!("{at}.lifecycle.stopSignal"), why));
    }
    let mut read = |spec: &Option<LifecycleHandler>, field: &str| {
        let read = hook(spec.as_ref()?, container);
        let field = format!("{at}.lifecycle.{field}");
        let record = |why: String| obstacles.push(Obstacle::new(field, why));
        read.map_err(record).ok()
    };
    Hooks {
        post_start: read(&lifecycle.post_start, "postStart"),
        pre_stop: read(&lifecycle.pre_stop, "preStop"),
    }
}
