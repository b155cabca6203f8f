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
use super::ephemeral::{Ephemeral, guests};
use super::fields::all_containers;
use super::objects::{Objects, Source, token_wanted};
use super::resources::{own_user, qos_of};
use super::trust::anchors;
use super::{credential, task};

/// The default file mode. Tokens get a stricter one.
const DEFAULT_MODE: u32 = 0o644;
const TOKEN_MODE: u32 = 0o600;
/// In a secret for images: logins by registry, and the older form without the outer level.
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

/// Everything that a node is sent for a pod. `addresses` are the pod's own, as far as the node has
/// told them ([`Wants::address`](super::Wants) says whether they are needed).
///
/// Also returns what is missing. The volumes and containers that lack something are marked so that
/// the agent keeps what it has of them. A pod that has not started must wait instead.
#[must_use]
pub fn supplies_of(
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
    let (mut supplies, mut missing) = (Supplies::default(), Vec::new());
    let Some(spec) = &pod.spec else {
        return (supplies, missing);
    };
    let limit = spec.active_deadline_seconds.unwrap_or(0);
    supplies.time_limit = Some(Span::seconds(u64::try_from(limit).unwrap_or(0)));
    for container in all_containers(spec) {
        if let Some(image) = container.image.clone() {
            supplies.images.insert(container.name.clone(), image);
        }
        let own = container_supplies(&context, container).unwrap_or_else(|lacks| {
            let container = Some(container.name.clone());
            missing.push(Missing { container, ..lacks });
            ContainerSupplies {
                unchanged: true,
                ..ContainerSupplies::default()
            }
        });
        supplies.containers.insert(container.name.clone(), own);
    }
    for guest in guests(spec) {
        // One that lacks something joins when that is there; the pod itself does not wait for it.
        if let Ok((own, guest)) = join(&context, spec, guest) {
            supplies
                .containers
                .insert(guest.container.name.clone(), own);
            supplies.guests.push(guest);
        }
    }
    for volume in spec.volumes.iter().flatten() {
        let Some(sources) = sources(&context, volume) else {
            continue;
        };
        let (mut files, mut partial) = (BTreeMap::new(), false);
        for source in sources {
            match source {
                // Of two files of one name the later counts.
                Ok(more) => files.extend(more.into_iter().map(|it| (it.path.clone(), it))),
                Err(lacks) => {
                    missing.push(lacks);
                    partial = true;
                }
            }
        }
        supplies.volumes.push(VolumeFiles {
            volume: volume.name.clone(),
            files: files.into_values().collect(),
            partial,
        });
    }
    for wanted in spec.image_pull_secrets.iter().flatten() {
        // One that is not there may not be needed.
        match objects.secret(&wanted.name) {
            Ok(secret) => supplies.logins.extend(secret.into_iter().flat_map(logins)),
            Err(lacks) => missing.push(lacks),
        }
    }
    (supplies, missing)
}

/// Translates an ephemeral container and computes the data to send to its agent.
fn join(
    context: &PodContext<'_>,
    spec: &PodSpec,
    guest: Ephemeral,
) -> Result<(ContainerSupplies, groups::Guest), Missing> {
    let Ephemeral { container, beside } = guest;
    let own = container_supplies(context, &container)?;
    let mut obstacles = Vec::new();
    let about = (context.node, qos_of(context.pod));
    let at = format!("spec.ephemeralContainers[{}]", container.name);
    let container = task::container(&at, spec, &container, about, &mut obstacles);
    match obstacles.first() {
        Some(obstacle) => Err(Missing::new(obstacle.to_string())),
        None => Ok((own, groups::Guest { container, beside })),
    }
}

fn container_supplies(
    context: &PodContext<'_>,
    container: &Container,
) -> Result<ContainerSupplies, Missing> {
    let environment = variables(context, container)?;
    let known = |name: &str| environment.get(name).cloned();
    let words = |words: &Option<Vec<String>>| -> Vec<String> {
        let words = words.as_deref().unwrap_or_default();
        if words.iter().any(|word| word.contains('$')) {
            words.iter().map(|word| expand(word, &known)).collect()
        } else {
            Vec::new()
        }
    };
    Ok(ContainerSupplies {
        command: words(&container.command),
        arguments: words(&container.args),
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
        let known = |name: &str| environment.get(name).cloned();
        let path = expand(text, &known);
        // What nobody knows would become a directory of that name.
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

/// The files that one object gives: all of its keys, or those that are named.
fn of_object(
    what: &str,
    data: Option<Data>,
    items: Option<&Vec<KeyToPath>>,
    is_optional: Option<bool>,
    usual: FileDefaults,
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
            .map(|(key, value)| usual.file(&key, value, None, None))
            .collect());
    };
    let mut files = Vec::new();
    for item in items {
        match data.get(&item.key) {
            Some(value) => files.push(usual.file(&item.path, value.clone(), item.mode, item.user)),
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

fn of_pod(
    context: &PodContext<'_>,
    items: Option<&Vec<DownwardAPIVolumeFile>>,
    usual: FileDefaults,
) -> Files {
    let one = |item: &DownwardAPIVolumeFile| {
        let of_field = item.field_ref.as_ref();
        let of_field = of_field.and_then(|wanted| field(context, &wanted.field_path));
        let of_amount = item.resource_field_ref.as_ref();
        let value = of_field.or_else(|| amount(context, "", of_amount?));
        let absent = || {
            Missing::new(format!(
                "downward API file {} refers to an unsupported field or resource",
                item.path
            ))
        };
        let value = value.ok_or_else(absent)?;
        Ok(usual.file(&item.path, value.into_bytes(), item.mode, item.user))
    };
    items.into_iter().flatten().map(one).collect()
}

type Files = Result<Vec<SuppliedFile>, Missing>;

/// Which files of an object are wanted: its name, the keys, and whether it is optional.
type Selection<'a> = (&'a str, Option<&'a Vec<KeyToPath>>, Option<bool>);

fn of_config_map(
    objects: &Objects,
    (name, items, optional): Selection<'_>,
    usual: FileDefaults,
) -> Files {
    let data = objects.config_map(name)?.map(data_of_map);
    of_object(
        &format!("configmap \"{name}\""),
        data,
        items,
        optional,
        usual,
    )
}

fn of_secret(
    objects: &Objects,
    (name, items, optional): Selection<'_>,
    usual: FileDefaults,
) -> Files {
    let data = objects.secret(name)?.map(data_of_secret);
    of_object(&format!("secret \"{name}\""), data, items, optional, usual)
}

/// The files of each source of a volume; `None` for a volume that the node makes by itself.
fn sources(context: &PodContext<'_>, volume: &Volume) -> Option<Vec<Files>> {
    let only = if let Some(from) = &volume.config_map {
        let (mode, user) = (from.default_mode, from.default_user);
        let selection = (&*from.name, from.items.as_ref(), from.optional);
        of_config_map(context.objects, selection, FileDefaults { mode, user })
    } else if let Some(from) = &volume.secret {
        let (mode, user) = (from.default_mode, from.default_user);
        let name = from.secret_name.as_deref().unwrap_or_default();
        let selection = (name, from.items.as_ref(), from.optional);
        of_secret(context.objects, selection, FileDefaults { mode, user })
    } else if let Some(from) = &volume.downward_api {
        let (mode, user) = (from.default_mode, from.default_user);
        of_pod(context, from.items.as_ref(), FileDefaults { mode, user })
    } else {
        let from = volume.projected.as_ref()?;
        let (mode, user) = (from.default_mode, from.default_user);
        let all = from.sources.iter().flatten();
        let all = all.map(|source| projected(context, source, FileDefaults { mode, user }));
        return Some(all.collect());
    };
    Some(vec![only])
}

fn projected(context: &PodContext<'_>, source: &VolumeProjection, usual: FileDefaults) -> Files {
    let objects = context.objects;
    let mut files = Vec::new();
    if let Some(from) = &source.config_map {
        let selection = (&*from.name, from.items.as_ref(), from.optional);
        files.extend(of_config_map(objects, selection, usual)?);
    }
    if let Some(from) = &source.secret {
        let selection = (&*from.name, from.items.as_ref(), from.optional);
        files.extend(of_secret(objects, selection, usual)?);
    }
    if let Some(from) = &source.downward_api {
        files.extend(of_pod(context, from.items.as_ref(), usual)?);
    }
    if let Some(from) = &source.cluster_trust_bundle {
        objects.check(&Source::TrustBundles)?;
        let text = anchors(from, &objects.trust)?.into_bytes();
        files.push(usual.file(&from.path, text, None, from.user));
    }
    if let Some(from) = &source.pod_certificate {
        let user = from.user.or(usual.user).or_else(|| own_user(context.pod));
        let mode = user.and_then(|_| i32::try_from(TOKEN_MODE).ok());
        for (path, text) in credential::files(from, objects)? {
            files.push(usual.file(path, text.into_bytes(), mode, user));
        }
    }
    if let Some(from) = &source.service_account_token {
        objects.check(&Source::Token(token_wanted(from)))?;
        let token = objects.tokens.get(&token_wanted(from));
        let absent = || Missing::new("the pod's service account has no token yet".to_owned());
        let token = token.ok_or_else(absent)?.text.clone().into_bytes();
        let user = from.user.or(usual.user).or_else(|| own_user(context.pod));
        // Only the pod's user may read it; without a single user, all of its containers must.
        let mode = user.map_or(DEFAULT_MODE, |_| TOKEN_MODE);
        files.push(usual.file(&from.path, token, i32::try_from(mode).ok(), user));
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
    // As images name it.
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
