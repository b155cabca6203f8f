//! Computes a container's environment as the kubelet does: service links, ConfigMaps, Secrets, the
//! downward API and `$(NAME)` expansion.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{
    Container, EnvVar, EnvVarSource, Pod, ResourceFieldSelector, Service,
};

use super::fields::all_containers;
use super::objects::{Objects, Source};
use super::quantity::{milli, whole};
use super::resources::{AmountKind, of_container};
use super::{Missing, NodeInfo};

pub(super) type Variables = BTreeMap<String, String>;

/// The namespace and name of the API server's Service.
const API: (&str, &str) = ("default", "kubernetes");

/// The inputs for a pod's variables and files.
pub(super) struct PodContext<'a> {
    pub(super) pod: &'a Pod,
    pub(super) node: &'a NodeInfo,
    pub(super) objects: &'a Objects,
    /// The pod's IP addresses, once the agent has reported them.
    pub(super) addresses: &'a [String],
}

/// Expands `$(NAME)`; `$$` escapes a `$`. Unknown names are left unchanged.
pub(super) fn expand(text: &str, lookup: &dyn Fn(&str) -> Option<String>) -> String {
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(at) = rest.find('$') {
        let (before, from) = rest.split_at(at);
        out.push_str(before);
        let after = from.get(1..).unwrap_or_default();
        if let Some(tail) = after.strip_prefix('$') {
            out.push('$');
            rest = tail;
        } else if let Some((name, tail)) = after.strip_prefix('(').and_then(|it| it.split_once(')'))
        {
            match lookup(name) {
                Some(value) => out.push_str(&value),
                None => out.push_str(&format!("$({name})")),
            }
            rest = tail;
        } else {
            out.push('$');
            rest = after;
        }
    }
    out.push_str(rest);
    out
}

/// The service link variables: for the pod's namespace, and always for the API server.
fn services(context: &PodContext<'_>) -> Variables {
    let spec = context.pod.spec.as_ref();
    let links = spec.and_then(|spec| spec.enable_service_links) != Some(false);
    let namespace = context.pod.metadata.namespace.as_deref();
    let namespace = namespace.unwrap_or("default");
    let mut variables = Variables::new();
    let is_api = |service: &&Service| {
        let metadata = &service.metadata;
        (metadata.namespace.as_deref(), metadata.name.as_deref()) == (Some(API.0), Some(API.1))
    };
    let all = context.objects.services.iter();
    let api = all.clone().filter(is_api);
    let own = all.filter(|it| links && it.metadata.namespace.as_deref() == Some(namespace));
    // The pod's own services come last, so they override one of the same name.
    for service in api.chain(own) {
        add_service(service, &mut variables);
    }
    variables
}

fn add_service(service: &Service, variables: &mut Variables) {
    let Some(spec) = &service.spec else {
        return;
    };
    let address = spec.cluster_ip.as_deref().unwrap_or_default();
    let ports = spec.ports.as_deref().unwrap_or_default();
    let Some(first) = ports.first().filter(|_| !["", "None"].contains(&address)) else {
        return;
    };
    let upper = |text: &str| text.to_uppercase().replace('-', "_");
    let name = upper(service.metadata.name.as_deref().unwrap_or_default());
    let mut set = |name: String, value: String| drop(variables.insert(name, value));
    let host = match address.contains(':') {
        true => format!("[{address}]"),
        false => address.to_owned(),
    };
    set(format!("{name}_SERVICE_HOST"), address.to_owned());
    set(format!("{name}_SERVICE_PORT"), first.port.to_string());
    for port in ports {
        let protocol = port.protocol.as_deref().unwrap_or("TCP");
        let url = format!("{}://{host}:{}", protocol.to_lowercase(), port.port);
        if let Some(of) = port.name.as_deref().filter(|name| !name.is_empty()) {
            set(
                format!("{name}_SERVICE_PORT_{}", upper(of)),
                port.port.to_string(),
            );
        }
        if port.port == first.port && port.protocol == first.protocol {
            set(format!("{name}_PORT"), url.clone());
        }
        let prefix = format!("{name}_PORT_{}_{protocol}", port.port);
        set(prefix.clone(), url);
        set(format!("{prefix}_PROTO"), protocol.to_lowercase());
        set(format!("{prefix}_PORT"), port.port.to_string());
        set(format!("{prefix}_ADDR"), address.to_owned());
    }
}

/// Evaluates a `fieldRef`; `None` for an unknown path.
pub(super) fn field(context: &PodContext<'_>, path: &str) -> Option<String> {
    let metadata = &context.pod.metadata;
    let spec = context.pod.spec.as_ref();
    let text = |text: &Option<String>| Some(text.clone().unwrap_or_default());
    let entry = |map: &Option<BTreeMap<String, String>>, key: &str| {
        let key = key.strip_suffix("']")?;
        let value = map.as_ref().and_then(|map| map.get(key));
        Some(value.cloned().unwrap_or_default())
    };
    let all = |map: &Option<BTreeMap<String, String>>| {
        let lines = map.iter().flatten();
        let lines = lines.map(|(key, value)| format!("{key}={value:?}"));
        Some(lines.collect::<Vec<_>>().join("\n"))
    };
    let first = |all: &[String]| Some(all.first().cloned().unwrap_or_default());
    let on_host = spec.and_then(|spec| spec.host_network) == Some(true);
    let addresses = match on_host {
        true => &context.node.addresses,
        false => context.addresses,
    };
    match path {
        "metadata.name" => text(&metadata.name),
        "metadata.namespace" => text(&metadata.namespace),
        "metadata.uid" => text(&metadata.uid),
        "metadata.labels" => all(&metadata.labels),
        "metadata.annotations" => all(&metadata.annotations),
        "spec.nodeName" => Some(context.node.name.clone()),
        "spec.serviceAccountName" => text(&spec?.service_account_name),
        "status.hostIP" => first(&context.node.addresses),
        "status.hostIPs" => Some(context.node.addresses.join(",")),
        "status.podIP" => first(addresses),
        "status.podIPs" => Some(addresses.join(",")),
        other => {
            if let Some(key) = other.strip_prefix("metadata.labels['") {
                entry(&metadata.labels, key)
            } else {
                entry(
                    &metadata.annotations,
                    other.strip_prefix("metadata.annotations['")?,
                )
            }
        }
    }
}

/// Evaluates a `resourceFieldRef`. A missing limit defaults to the node's capacity.
pub(super) fn amount(
    context: &PodContext<'_>,
    own: &str,
    reference: &ResourceFieldSelector,
) -> Option<String> {
    let name = reference
        .container_name
        .as_deref()
        .filter(|name| !name.is_empty());
    let spec = context.pod.spec.as_ref()?;
    let container = all_containers(spec).find(|it| it.name == name.unwrap_or(own))?;
    let (list, resource) = reference.resource.split_once('.')?;
    let of = match list {
        "limits" => AmountKind::Limits,
        "requests" => AmountKind::Requests,
        _ => return None,
    };
    let specified = of_container(container, of).get(resource).copied();
    let is_cpu = resource == "cpu";
    let value = specified.or(match (of, resource) {
        (AmountKind::Limits, "cpu") => Some(context.node.cpu_milli),
        (AmountKind::Limits, "memory") => Some(context.node.memory_bytes),
        (AmountKind::Limits, "ephemeral-storage") => Some(context.node.disk_bytes),
        (AmountKind::Requests | AmountKind::Limits, _) => None,
    });
    let divisor = reference.divisor.as_ref();
    // CPU is in thousandths, and everything else in whole units.
    let divisor = divisor.and_then(if is_cpu { milli } else { whole });
    let default_divisor = if is_cpu { 1000 } else { 1 };
    let divisor = divisor
        .filter(|divisor| *divisor > 0)
        .unwrap_or(default_divisor);
    Some(value.unwrap_or(0).div_ceil(divisor).to_string())
}

/// Fails with the kubelet's message for a missing object, or for a missing `key` in one that exists,
/// unless the reference is optional.
fn absent(
    kind: &str,
    name: &str,
    key: Option<&str>,
    optional: Option<bool>,
) -> Result<(), Missing> {
    if optional == Some(true) {
        return Ok(());
    }
    Err(Missing::new(match key {
        Some(key) => format!("couldn't find key {key} in {kind} {name}"),
        None => format!("{} \"{name}\" not found", kind.to_lowercase()),
    }))
}

fn from_source(
    context: &PodContext<'_>,
    container: &str,
    variable: &EnvVar,
    from: &EnvVarSource,
) -> Result<Option<String>, Missing> {
    let objects = context.objects;
    let unknown = |what: &str| {
        let name = &variable.name;
        Missing::new(format!("variable {name} of container {container}: {what}"))
    };
    if let Some(key) = &from.config_map_key_ref {
        let map = objects.config_map(&key.name)?;
        let value = map.and_then(|map| map.data.as_ref()?.get(&key.key));
        let Some(value) = value else {
            let key_in_object = map.map(|_| key.key.as_str());
            return absent("ConfigMap", &key.name, key_in_object, key.optional).map(|()| None);
        };
        Ok(Some(value.clone()))
    } else if let Some(key) = &from.secret_key_ref {
        let secret = objects.secret(&key.name)?;
        let value = secret.and_then(|secret| secret.data.as_ref()?.get(&key.key));
        let Some(value) = value else {
            let key_in_object = secret.map(|_| key.key.as_str());
            return absent("Secret", &key.name, key_in_object, key.optional).map(|()| None);
        };
        Ok(Some(String::from_utf8_lossy(&value.0).into_owned()))
    } else if let Some(reference) = &from.field_ref {
        let path = &reference.field_path;
        let unsupported = || unknown(&format!("unsupported fieldRef {path}"));
        field(context, path).map(Some).ok_or_else(unsupported)
    } else if let Some(reference) = &from.resource_field_ref {
        let unsupported = || {
            unknown(&format!(
                "unsupported resourceFieldRef {}",
                reference.resource
            ))
        };
        let value = amount(context, container, reference);
        value.map(Some).ok_or_else(unsupported)
    } else {
        Err(unknown("unsupported valueFrom source"))
    }
}

/// All variables of a container.
pub(super) fn variables(
    context: &PodContext<'_>,
    container: &Container,
) -> Result<Variables, Missing> {
    context.objects.check(&Source::Services)?;
    let service_variables = services(context);
    let mut own = Variables::new();
    for from in container.env_from.iter().flatten() {
        let prefix = from.prefix.as_deref().unwrap_or_default();
        if let Some(reference) = &from.config_map_ref {
            match context.objects.config_map(&reference.name)? {
                Some(map) => own.extend(
                    map.data
                        .iter()
                        .flatten()
                        .map(|(key, value)| (format!("{prefix}{key}"), value.clone())),
                ),
                None => absent("ConfigMap", &reference.name, None, reference.optional)?,
            }
        }
        if let Some(reference) = &from.secret_ref {
            match context.objects.secret(&reference.name)? {
                Some(secret) => own.extend(secret.data.iter().flatten().map(|(key, value)| {
                    let value = String::from_utf8_lossy(&value.0).into_owned();
                    (format!("{prefix}{key}"), value)
                })),
                None => absent("Secret", &reference.name, None, reference.optional)?,
            }
        }
    }
    for variable in container.env.iter().flatten() {
        let value = match &variable.value_from {
            Some(from) => from_source(context, &container.name, variable, from)?,
            None => {
                let lookup = |name: &str| own.get(name).or(service_variables.get(name)).cloned();
                Some(expand(
                    variable.value.as_deref().unwrap_or_default(),
                    &lookup,
                ))
            }
        };
        if let Some(value) = value {
            own.insert(variable.name.clone(), value);
        }
    }
    let mut all = service_variables;
    all.extend(own);
    // These names are invalid in a process environment.
    all.retain(|name, _| !name.is_empty() && !name.contains(['=', '\0']));
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expands_variables_and_escapes() {
        let lookup = |name: &str| (name == "A").then(|| "1".to_owned());
        for (text, expected) in [
            ("$(A)", "1"),
            ("x$(A)y$(A)", "x1y1"),
            ("$$(A)", "$(A)"),
            ("$$$(A)", "$1"),
            ("$(B) $A $", "$(B) $A $"),
            ("$(A", "$(A"),
            ("", ""),
        ] {
            assert_eq!(expand(text, &lookup), expected, "{text}");
        }
    }
}
