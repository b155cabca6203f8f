//! Translates security contexts. A container's settings override the pod's.

use k8s_openapi::api::core::v1::{Container, PodSpec, SeccompProfile, SecurityContext};
use mete_sdk::model::container::Security;

use super::Obstacle;
use super::task::Obstacles;

fn profile(kind: &str, of_node: Option<&String>) -> String {
    match kind {
        "RuntimeDefault" => "runtime/default".to_owned(),
        "Localhost" => format!("localhost/{}", of_node.cloned().unwrap_or_default()),
        _ => "unconfined".to_owned(),
    }
}

fn number(id: Option<i64>) -> Option<u32> {
    id.and_then(|id| u32::try_from(id).ok())
}

fn obstacles_of(at: &str, spec: &PodSpec, own: &SecurityContext) -> Obstacles {
    let whole = spec.security_context.clone().unwrap_or_default();
    let strict = whole.supplemental_groups_policy.as_deref() == Some("Strict");
    // Labels for SELinux are passed over, as by every node that has none.
    let windows = own.windows_options.is_some() || whole.windows_options.is_some();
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

/// The user of a container, and its rights.
pub(super) fn rights(
    at: &str,
    spec: &PodSpec,
    container: &Container,
    obstacles: &mut Obstacles,
) -> (String, Security) {
    let own = container.security_context.clone().unwrap_or_default();
    let whole = spec.security_context.clone().unwrap_or_default();
    obstacles.extend(obstacles_of(at, spec, &own));
    let user = own.run_as_user.or(whole.run_as_user);
    let capabilities = own.capabilities.unwrap_or_default();
    let seccomp = own.seccomp_profile.or(whole.seccomp_profile);
    let seccomp =
        seccomp.map(|it: SeccompProfile| profile(&it.type_, it.localhost_profile.as_ref()));
    let apparmor = own.app_armor_profile.or(whole.app_armor_profile);
    let apparmor = apparmor.map(|it| profile(&it.type_, it.localhost_profile.as_ref()));
    let groups = whole.supplemental_groups.unwrap_or_default();
    let rights = Security {
        group: number(own.run_as_group.or(whole.run_as_group)),
        groups: groups
            .into_iter()
            .filter_map(|id| number(Some(id)))
            .collect(),
        non_root: own.run_as_non_root.or(whole.run_as_non_root) == Some(true),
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
    (user, rights)
}
