//! Translates security contexts. A container's settings override the pod's.

use k8s_openapi::api::core::v1::{Container, PodSpec, SeccompProfile, SecurityContext};
use mete_sdk::model::container::Security;

use super::Obstacle;
use super::task::Obstacles;

fn profile(kind: &str, local_profile: Option<&String>) -> String {
    match kind {
        "RuntimeDefault" => "runtime/default".to_owned(),
        "Localhost" => format!("localhost/{}", local_profile.cloned().unwrap_or_default()),
        _ => "unconfined".to_owned(),
    }
}

fn number(id: Option<i64>) -> Option<u32> {
    id.and_then(|id| u32::try_from(id).ok())
}

fn obstacles_of(at: &str, spec: &PodSpec, own: &SecurityContext) -> Obstacles {
    let pod_level = spec.security_context.clone().unwrap_or_default();
    let strict = pod_level.supplemental_groups_policy.as_deref() == Some("Strict");
    // SELinux labels are ignored, as on any node without SELinux.
    let windows = own.windows_options.is_some() || pod_level.windows_options.is_some();
    let all = [
        (windows, "windowsOptions", "only Linux is supported"),
        (
            strict,
            "supplementalGroupsPolicy",
            "Strict is not supported; the image's groups are always merged",
        ),
    ];
    let set = all.into_iter().filter(|(is_set, ..)| *is_set);
    set.map(|(_, field, why)| Obstacle::new(format!("{at}.securityContext.{field}"), why))
        .collect()
}

/// A container's user and security settings.
pub(super) fn settings(
    at: &str,
    spec: &PodSpec,
    container: &Container,
    obstacles: &mut Obstacles,
) -> (String, Security) {
    let own = container.security_context.clone().unwrap_or_default();
    let pod_level = spec.security_context.clone().unwrap_or_default();
    obstacles.extend(obstacles_of(at, spec, &own));
    let user = own.run_as_user.or(pod_level.run_as_user);
    let capabilities = own.capabilities.unwrap_or_default();
    let seccomp = own.seccomp_profile.or(pod_level.seccomp_profile);
    let seccomp =
        seccomp.map(|it: SeccompProfile| profile(&it.type_, it.localhost_profile.as_ref()));
    let apparmor = own.app_armor_profile.or(pod_level.app_armor_profile);
    let apparmor = apparmor.map(|it| profile(&it.type_, it.localhost_profile.as_ref()));
    let groups = pod_level.supplemental_groups.unwrap_or_default();
    let settings = Security {
        group: number(own.run_as_group.or(pod_level.run_as_group)),
        groups: groups
            .into_iter()
            .filter_map(|id| number(Some(id)))
            .collect(),
        non_root: own.run_as_non_root.or(pod_level.run_as_non_root) == Some(true),
        privileged: own.privileged == Some(true),
        read_only_root: own.read_only_root_filesystem == Some(true),
        no_new_privileges: own.allow_privilege_escalation == Some(false),
        add_capabilities: capabilities.add.unwrap_or_default(),
        drop_capabilities: capabilities.drop.unwrap_or_default(),
        seccomp: seccomp.unwrap_or_default(),
        apparmor: apparmor.unwrap_or_default(),
        unmasked: own.proc_mount.as_deref() == Some("Unmasked"),
    };
    let user = user.map(|user| user.to_string()).unwrap_or_default();
    (user, settings)
}
