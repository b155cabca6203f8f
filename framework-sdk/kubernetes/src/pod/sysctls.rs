//! Checks a pod's sysctls as the kubelet does: only those that cannot affect other pods are allowed
//! by default.

use k8s_openapi::api::core::v1::{Pod, PodSpec, Sysctl};

use super::Obstacle;
use super::task::refusal;
use crate::error::Refusal;

const SAFE: [&str; 14] = [
    "kernel.shm_rmid_forced",
    "net.ipv4.ip_local_port_range",
    "net.ipv4.ip_local_reserved_ports",
    "net.ipv4.ip_unprivileged_port_start",
    "net.ipv4.ping_group_range",
    "net.ipv4.tcp_fin_timeout",
    "net.ipv4.tcp_keepalive_intvl",
    "net.ipv4.tcp_keepalive_probes",
    "net.ipv4.tcp_keepalive_time",
    "net.ipv4.tcp_notsent_lowat",
    "net.ipv4.tcp_rmem",
    "net.ipv4.tcp_slow_start_after_idle",
    "net.ipv4.tcp_syncookies",
    "net.ipv4.tcp_wmem",
];

pub(super) fn of(spec: &PodSpec) -> impl Iterator<Item = &Sysctl> {
    spec.security_context
        .iter()
        .flat_map(|it| &it.sysctls)
        .flatten()
}

/// If a name's first separator is a slash, slashes and dots have swapped roles.
pub(super) fn dotted(name: &str) -> String {
    let has_slashes = name.chars().find(|it| "./".contains(*it)) == Some('/');
    let swap = |ch| match ch {
        '/' if has_slashes => '.',
        '.' if has_slashes => '/',
        other => other,
    };
    name.chars().map(swap).collect()
}

/// Refuses the sysctls that are neither safe nor `allowed`, by name or as `PREFIX*`. The API server
/// and the runtime refuse those that would change the host.
pub(crate) fn forbidden_sysctls(pod: &Pod, allowed: &[String]) -> Option<Refusal> {
    let forbidden = of(pod.spec.as_ref()?)
        .enumerate()
        .filter_map(|(index, sysctl)| {
            let name = dotted(&sysctl.name);
            let mut patterns = SAFE
                .into_iter()
                .map(dotted)
                .chain(allowed.iter().map(|it| dotted(it)));
            let is_allowed = patterns.any(|it| {
                it.strip_suffix('*')
                    .map_or(it == name, |prefix| name.starts_with(prefix))
            });
            let why = format!(
                "{name} is unsafe; an operator can allow it with `mete kube start --allow-sysctl`"
            );
            (!is_allowed)
                .then(|| Obstacle::new(format!("spec.securityContext.sysctls[{index}]"), why))
        });
    let forbidden: Vec<Obstacle> = forbidden.collect();
    (!forbidden.is_empty()).then(|| refusal(forbidden))
}
