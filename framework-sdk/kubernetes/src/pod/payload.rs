//! Builds the volume files, variables and registry credentials that are sent directly to a pod's
//! agent, before the start and whenever they change.

use std::collections::BTreeMap;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use k8s_openapi::api::core::v1::{
    ConfigMap, Container, DownwardAPIVolumeFile, KeyToPath, Pod, PodSpec, Secret, Volume,
    VolumeProjection,
};
use mete_sdk::model::Span;
use mete_sdk::node::groups::{
    self, ContainerSupplies, RegistryLogin, SuppliedFile, Supplies, VolumeFiles,
};
use serde::Deserialize;

use super::NodeInfo;
use super::environment::{PodContext, Variables, amount, expand, field, variables};
use super::ephemeral::{Ephemeral, ephemeral_containers};
use super::fields::all_containers;
use super::objects::{Objects, Source, token_spec};
use super::resources::{common_user, qos_of};
use super::trust::anchors;
use super::{credential, task};

/// The default file mode. Tokens get a stricter one.
const DEFAULT_MODE: u32 = 0o644;
const TOKEN_MODE: u32 = 0o600;
/// The keys of an image pull secret: the current format, and the legacy one without `auths`.
const LOGINS: [&str; 2] = [".dockerconfigjson", ".dockercfg"];

/// An object or key that a pod needs and lacks.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{why}")]
pub struct Missing {
    /// The message, in the kubelet's wording where it has one.
    pub why: String,
    /// The container that needs it; `None` if the whole pod does.
    pub container: Option<String>,
}

impl Missing {
    pub(super) fn new(why: String) -> Self {
        let container = None;
        Self { why, container }
    }
}

/// Builds the files, variables and credentials for a pod's agent. `addresses` are the pod's IPs, if
/// reported yet; see [`References::address`](super::References).
///
/// Also returns the missing objects. The affected volumes and containers are marked so that the
/// agent keeps their last content. A pod that has not started must wait instead.
#[must_use]
pub fn payload_of(
    pod: &Pod,
    node: &NodeInfo,
    objects: &Objects,
    addresses: &[String],
) -> (Supplies, Vec<Missing>) {
    let context = PodContext {
        pod,
        node,
        objects,
        addresses,
    };
    let (mut payload, mut missing) = (Supplies::default(), Vec::new());
    let Some(spec) = &pod.spec else {
        return (payload, missing);
    };
    let limit = spec.active_deadline_seconds.unwrap_or(0);
    payload.time_limit = Some(Span::seconds(u64::try_from(limit).unwrap_or(0)));
    for container in all_containers(spec) {
        if let Some(image) = container.image.clone() {
            payload.images.insert(container.name.clone(), image);
        }
        let own = container_payload(&context, container).unwrap_or_else(|error| {
            let container = Some(container.name.clone());
            missing.push(Missing { container, ..error });
            ContainerSupplies {
                unchanged: true,
                ..ContainerSupplies::default()
            }
        });
        payload.containers.insert(container.name.clone(), own);
    }
    for ephemeral in ephemeral_containers(spec) {
        // An ephemeral container waits for its missing objects without blocking the pod.
        if let Ok((own, ephemeral)) = ephemeral_payload(&context, spec, ephemeral) {
            payload
                .containers
                .insert(ephemeral.container.name.clone(), own);
            payload.guests.push(ephemeral);
        }
    }
    for volume in spec.volumes.iter().flatten() {
        let Some(sources) = sources(&context, volume) else {
            continue;
        };
        let (mut files, mut partial) = (BTreeMap::new(), false);
        for source in sources {
            match source {
                // The last file with a given path wins.
                Ok(more) => files.extend(more.into_iter().map(|it| (it.path.clone(), it))),
                Err(error) => {
                    missing.push(error);
                    partial = true;
                }
            }
        }
        payload.volumes.push(VolumeFiles {
            volume: volume.name.clone(),
            files: files.into_values().collect(),
            partial,
        });
    }
    for reference in spec.image_pull_secrets.iter().flatten() {
        // A missing pull secret is not an error, since it may not be needed.
        match objects.secret(&reference.name) {
            Ok(secret) => payload.logins.extend(secret.into_iter().flat_map(logins)),
            Err(error) => missing.push(error),
        }
    }
    (payload, missing)
}

/// Translates an ephemeral container and computes the data to send to its agent.
fn ephemeral_payload(
    context: &PodContext<'_>,
    spec: &PodSpec,
    ephemeral: Ephemeral,
) -> Result<(ContainerSupplies, groups::Guest), Missing> {
    let Ephemeral { container, target } = ephemeral;
    let own = container_payload(context, &container)?;
    let mut obstacles = Vec::new();
    let about = (context.node, qos_of(context.pod));
    let at = format!("spec.ephemeralContainers[{}]", container.name);
    let container = task::container(&at, spec, &container, about, &mut obstacles);
    match obstacles.first() {
        Some(obstacle) => Err(Missing::new(obstacle.to_string())),
        None => Ok((
            own,
            groups::Guest {
                container,
                beside: target,
            },
        )),
    }
}

fn container_payload(
    context: &PodContext<'_>,
    container: &Container,
) -> Result<ContainerSupplies, Missing> {
    let environment = variables(context, container)?;
    let lookup = |name: &str| environment.get(name).cloned();
    let arguments = |arguments: &Option<Vec<String>>| -> Vec<String> {
        let arguments = arguments.as_deref().unwrap_or_default();
        if arguments.iter().any(|argument| argument.contains('$')) {
            arguments
                .iter()
                .map(|argument| expand(argument, &lookup))
                .collect()
        } else {
            Vec::new()
        }
    };
    Ok(ContainerSupplies {
        command: arguments(&container.command),
        arguments: arguments(&container.args),
        paths: paths(container, &environment)?,
        environment,
        unchanged: false,
    })
}

/// Expands `subPathExpr`, by mount path.
fn paths(
    container: &Container,
    environment: &Variables,
) -> Result<BTreeMap<String, String>, Missing> {
    let mut paths = BTreeMap::new();
    for mount in container.volume_mounts.iter().flatten() {
        let Some(text) = &mount.sub_path_expr else {
            continue;
        };
        let lookup = |name: &str| environment.get(name).cloned();
        let path = expand(text, &lookup);
        // An undefined variable would become a literal directory name.
        if path.contains("$(") && !text.contains("$$") {
            let name = &container.name;
            let text = format!("container {name}: undefined variable in subPathExpr {text}");
            return Err(Missing::new(text));
        }
        if !mete_sdk::model::container::is_inside(&path) {
            let text = format!("subPathExpr {text} resolves to a path outside its volume");
            return Err(Missing::new(text));
        }
        paths.insert(mount.mount_path.clone(), path);
    }
    Ok(paths)
}

/// A volume's default file mode and owner.
#[derive(Clone, Copy, Debug)]
struct FileDefaults {
    mode: Option<i32>,
    user: Option<i64>,
}

impl FileDefaults {
    fn file(
        self,
        path: &str,
        content: Vec<u8>,
        mode: Option<i32>,
        user: Option<i64>,
    ) -> SuppliedFile {
        let mode = mode.or(self.mode).and_then(|mode| u32::try_from(mode).ok());
        let user = user.or(self.user).and_then(|user| u32::try_from(user).ok());
        SuppliedFile {
            path: path.to_owned(),
            content: content.into(),
            mode: mode.unwrap_or(DEFAULT_MODE),
            user,
        }
    }
}

type Data = BTreeMap<String, Vec<u8>>;

fn data_of_map(map: &ConfigMap) -> Data {
    let texts = map.data.iter().flatten();
    let texts = texts.map(|(key, text)| (key.clone(), text.clone().into_bytes()));
    let bytes = map.binary_data.iter().flatten();
    texts
        .chain(bytes.map(|(key, bytes)| (key.clone(), bytes.0.clone())))
        .collect()
}

fn data_of_secret(secret: &Secret) -> Data {
    let all = secret.data.iter().flatten();
    all.map(|(key, bytes)| (key.clone(), bytes.0.clone()))
        .collect()
}

/// The files for an object's keys: all of them, or those in `items`.
fn object_files(
    what: &str,
    data: Option<Data>,
    items: Option<&Vec<KeyToPath>>,
    is_optional: Option<bool>,
    defaults: FileDefaults,
) -> Files {
    let is_optional = is_optional == Some(true);
    let Some(data) = data else {
        return if is_optional {
            Ok(Vec::new())
        } else {
            Err(Missing::new(format!("{what} not found")))
        };
    };
    let Some(items) = items.filter(|items| !items.is_empty()) else {
        let all = data.into_iter();
        return Ok(all
            .map(|(key, value)| defaults.file(&key, value, None, None))
            .collect());
    };
    let mut files = Vec::new();
    for item in items {
        match data.get(&item.key) {
            Some(value) => {
                files.push(defaults.file(&item.path, value.clone(), item.mode, item.user))
            }
            None if is_optional => {}
            None => {
                let key = &item.key;
                return Err(Missing::new(format!(
                    "{what} references non-existent key: {key}"
                )));
            }
        }
    }
    Ok(files)
}

fn downward_api_files(
    context: &PodContext<'_>,
    items: Option<&Vec<DownwardAPIVolumeFile>>,
    defaults: FileDefaults,
) -> Files {
    let one = |item: &DownwardAPIVolumeFile| {
        let of_field = item.field_ref.as_ref();
        let of_field = of_field.and_then(|reference| field(context, &reference.field_path));
        let of_amount = item.resource_field_ref.as_ref();
        let value = of_field.or_else(|| amount(context, "", of_amount?));
        let absent = || {
            Missing::new(format!(
                "downward API file {} refers to an unsupported field or resource",
                item.path
            ))
        };
        let value = value.ok_or_else(absent)?;
        Ok(defaults.file(&item.path, value.into_bytes(), item.mode, item.user))
    };
    items.into_iter().flatten().map(one).collect()
}

type Files = Result<Vec<SuppliedFile>, Missing>;

/// An object's name, the selected keys, and whether it is optional.
type Selection<'a> = (&'a str, Option<&'a Vec<KeyToPath>>, Option<bool>);

fn config_map_files(
    objects: &Objects,
    (name, items, optional): Selection<'_>,
    defaults: FileDefaults,
) -> Files {
    let data = objects.config_map(name)?.map(data_of_map);
    object_files(
        &format!("configmap \"{name}\""),
        data,
        items,
        optional,
        defaults,
    )
}

fn secret_files(
    objects: &Objects,
    (name, items, optional): Selection<'_>,
    defaults: FileDefaults,
) -> Files {
    let data = objects.secret(name)?.map(data_of_secret);
    object_files(
        &format!("secret \"{name}\""),
        data,
        items,
        optional,
        defaults,
    )
}

/// The files of each source of a volume; `None` if the agent creates the volume itself.
fn sources(context: &PodContext<'_>, volume: &Volume) -> Option<Vec<Files>> {
    let only = if let Some(from) = &volume.config_map {
        let (mode, user) = (from.default_mode, from.default_user);
        let selection = (&*from.name, from.items.as_ref(), from.optional);
        config_map_files(context.objects, selection, FileDefaults { mode, user })
    } else if let Some(from) = &volume.secret {
        let (mode, user) = (from.default_mode, from.default_user);
        let name = from.secret_name.as_deref().unwrap_or_default();
        let selection = (name, from.items.as_ref(), from.optional);
        secret_files(context.objects, selection, FileDefaults { mode, user })
    } else if let Some(from) = &volume.downward_api {
        let (mode, user) = (from.default_mode, from.default_user);
        downward_api_files(context, from.items.as_ref(), FileDefaults { mode, user })
    } else {
        let from = volume.projected.as_ref()?;
        let (mode, user) = (from.default_mode, from.default_user);
        let all = from.sources.iter().flatten();
        let all = all.map(|source| projected(context, source, FileDefaults { mode, user }));
        return Some(all.collect());
    };
    Some(vec![only])
}

fn projected(context: &PodContext<'_>, source: &VolumeProjection, defaults: FileDefaults) -> Files {
    let objects = context.objects;
    let mut files = Vec::new();
    if let Some(from) = &source.config_map {
        let selection = (&*from.name, from.items.as_ref(), from.optional);
        files.extend(config_map_files(objects, selection, defaults)?);
    }
    if let Some(from) = &source.secret {
        let selection = (&*from.name, from.items.as_ref(), from.optional);
        files.extend(secret_files(objects, selection, defaults)?);
    }
    if let Some(from) = &source.downward_api {
        files.extend(downward_api_files(context, from.items.as_ref(), defaults)?);
    }
    if let Some(from) = &source.cluster_trust_bundle {
        objects.check(&Source::TrustBundles)?;
        let text = anchors(from, &objects.trust)?.into_bytes();
        files.push(defaults.file(&from.path, text, None, from.user));
    }
    if let Some(from) = &source.pod_certificate {
        let user = from
            .user
            .or(defaults.user)
            .or_else(|| common_user(context.pod));
        let mode = user.and_then(|_| i32::try_from(TOKEN_MODE).ok());
        for (path, text) in credential::files(from, objects)? {
            files.push(defaults.file(path, text.into_bytes(), mode, user));
        }
    }
    if let Some(from) = &source.service_account_token {
        objects.check(&Source::Token(token_spec(from)))?;
        let token = objects.tokens.get(&token_spec(from));
        let absent = || Missing::new("the pod's service account has no token yet".to_owned());
        let token = token.ok_or_else(absent)?.text.clone().into_bytes();
        let user = from
            .user
            .or(defaults.user)
            .or_else(|| common_user(context.pod));
        // Only the pod's user may read it; without a single user, all of its containers must.
        let mode = user.map_or(DEFAULT_MODE, |_| TOKEN_MODE);
        files.push(defaults.file(&from.path, token, i32::try_from(mode).ok(), user));
    }
    Ok(files)
}

/// One entry of a Docker config file.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Login {
    username: String,
    password: String,
    /// `username:password` in base64.
    auth: String,
    identitytoken: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Logins {
    auths: BTreeMap<String, Login>,
}

fn logins(secret: &Secret) -> Vec<RegistryLogin> {
    let data = |key: &str| Some(secret.data.as_ref()?.get(key)?.0.as_slice());
    let new = data(LOGINS[0]).and_then(|text| serde_json::from_slice::<Logins>(text).ok());
    let old = || serde_json::from_slice(data(LOGINS[1])?).ok();
    let all = new.map(|new| new.auths).or_else(old).unwrap_or_default();
    all.into_iter()
        .map(|(registry, login)| read_login(&registry, login))
        .collect()
}

fn read_login(registry: &str, login: Login) -> RegistryLogin {
    let decoded = BASE64_STANDARD.decode(&login.auth).ok();
    let decoded = decoded.and_then(|bytes| String::from_utf8(bytes).ok());
    let pair = decoded.as_deref().and_then(|text| text.split_once(':'));
    let (username, password) = match pair {
        Some((username, password)) if login.username.is_empty() => {
            (username.to_owned(), password.to_owned())
        }
        Some(_) | None => (login.username, login.password),
    };
    let host = registry
        .split_once("://")
        .map_or(registry, |(_, host)| host);
    let host = host.trim_end_matches('/');
    let host = host
        .strip_suffix("/v1")
        .or(host.strip_suffix("/v2"))
        .unwrap_or(host);
    // Use the host name that image references have.
    let host = match host {
        "index.docker.io" => "docker.io",
        host => host,
    };
    RegistryLogin {
        registry: host.to_owned(),
        username,
        password,
        identity_token: login.identitytoken,
    }
}
