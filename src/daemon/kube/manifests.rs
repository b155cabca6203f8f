//! `mete kube manifests`.

use std::collections::BTreeMap;
use std::path::PathBuf;

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use mete_cli::client::context;
use mete_cli::error::{CliError, Outcome};
use mete_cli::globals::Globals;
use mete_cli::output::{Style, View, note, view};
use mete_cli::text_file;
use mete_client::security::{Credentials, JoinToken};
use mete_kubernetes::manifests::{self, Admission, Installed, Workload};
use mete_kubernetes::{Mode, check};
use mete_model::Code;
use schemars::JsonSchema;
use serde_json::Value;

use super::{advised, token_command};
use crate::config::Daemon as _;
use crate::config::flags::Flags;
use crate::config::kube::Kube;
use crate::config::sources::Resolved;

/// The settings that a flag with an empty value empties.
const LISTS: [&str; 6] = [
    "framework.namespaces",
    "framework.queues",
    "framework.bands",
    "nodes.share_gpus",
    "nodes.cordon_taints",
    "cluster.replaced_schedulers",
];

/// `kube manifests`.
#[derive(Clone, Debug, Args)]
pub struct KubeManifests {
    /// What to print
    #[arg(value_enum, value_name = "WHICH", default_value_t = Manifests::Objects)]
    pub which: Manifests,
    /// URL at which kube-scheduler reaches the framework; by default 127.0.0.1:7446, with HTTPS in
    /// a secure cluster
    #[arg(long, value_name = "URL")]
    pub extender: Option<String>,
    /// Path of the scheduler's kubeconfig on the scheduler's host
    #[arg(
        long,
        value_name = "FILE",
        default_value = "/etc/kubernetes/scheduler.conf"
    )]
    pub scheduler_kubeconfig: String,
    /// Path of the scheduler's Kubernetes client certificate on its host, for a secure cluster
    #[arg(long, value_name = "FILE", requires = "scheduler_key")]
    pub scheduler_certificate: Option<String>,
    /// Path of that certificate's private key
    #[arg(long, value_name = "FILE", requires = "scheduler_certificate")]
    pub scheduler_key: Option<String>,
    /// Who runs the pods, for `objects` and `scheduler` [default: virtual]
    #[arg(long, value_name = "MODE", value_parser = ["kubelet", "virtual"])]
    mode: Option<String>,
    /// Name of the scheduler [default: mete in kubelet mode, otherwise default-scheduler]
    #[arg(long, value_name = "NAME")]
    scheduler_name: Option<String>,
    /// Schedule a namespace through mete and charge it to a role; a name that ends in * is a
    /// prefix; may be repeated, and replaces the installed list
    #[arg(long, value_name = "NAMESPACE=ROLE")]
    namespace: Vec<String>,
    /// Charge the workloads that select this queue with a label to a role; may be repeated, and replaces
    /// the installed list
    #[arg(long, value_name = "NAMESPACE/QUEUE=ROLE")]
    queue: Vec<String>,
    /// Let tasks use this Node's GPUs beside pods; a name that ends in * is a prefix; may be
    /// repeated, and replaces the installed list
    #[arg(long, value_name = "NODE")]
    share_gpus: Vec<String>,
    /// Role that all other pods are charged to [default: kubernetes]
    #[arg(long, value_name = "NAME")]
    role: Option<String>,
    /// Band of a PriorityClass; may be repeated, and replaces the installed list
    #[arg(long, value_name = "CLASS=BAND")]
    band: Vec<String>,
    /// In mapped namespaces, also schedule the pods that name this scheduler, such as volcano; may
    /// be repeated, and replaces the installed list
    #[arg(long, value_name = "NAME")]
    replace_scheduler: Vec<String>,
    /// Time that tasks get to leave a cordoned Node, or with placeholders a drained one [default: 1m]
    #[arg(long, value_name = "SPAN")]
    cordon_grace: Option<String>,
    /// Key of a Node taint that keeps new tasks and mete's pods off the node; may be repeated, and
    /// replaces the installed list
    #[arg(long, value_name = "KEY")]
    cordon_taint: Vec<String>,
    /// Name of the framework [default: kubernetes]
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// Kubeconfig file for inspecting the cluster in kubelet mode [default: as for kubectl]
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<String>,
    /// Kubeconfig context [default: the current one]
    #[arg(long, value_name = "NAME")]
    kube_context: Option<String>,
    #[command(flatten)]
    pods: PodFlags,
}

#[derive(Clone, Debug, Default, PartialEq, Args)]
struct PodFlags {
    /// mete's container image, for `kubelet` [default: the installed one]
    #[arg(long, value_name = "IMAGE", value_parser = NonEmptyStringValueParser::new())]
    image: Option<String>,
    /// kube-scheduler's image [default: the one that runs in kube-system, or the installed one]
    #[arg(long, value_name = "IMAGE", value_parser = NonEmptyStringValueParser::new())]
    scheduler_image: Option<String>,
    /// Secret in mete-system with the registry login for both images
    #[arg(long, value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    image_pull_secret: Option<String>,
    /// Show tasks to Kubernetes as placeholder pods; a cordon then evicts no task [default: as
    /// installed, otherwise false]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    placeholders: Option<bool>,
    /// Set the scheduler of new pods with a webhook [default: as installed; true with --image if the
    /// cluster has no mutating admission policies]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    webhook: Option<bool>,
    /// Give exclusive cores to Guaranteed pods that request whole CPUs [default: as installed,
    /// otherwise true]
    #[arg(long, value_name = "BOOL")]
    pin_guaranteed: Option<bool>,
    /// Enforce quota for the GPUs that Kubernetes gives out by itself [default: as before, and true for
    /// a new installation]
    #[arg(long, value_name = "BOOL")]
    gpu_quota: Option<bool>,
    /// Let Jobs wait and be preempted whole, and mirror no hard ResourceQuota [default: as before, and
    /// true for a new installation]
    #[arg(long, value_name = "BOOL")]
    whole_jobs: Option<bool>,
    /// Token of a privileged framework, for the first installation in a secure cluster
    #[arg(long, value_name = "TOKEN")]
    token: Option<String>,
    /// Read the token from this file, where other users' `ps` does not show it
    #[arg(long, value_name = "FILE", conflicts_with = "token")]
    token_file: Option<PathBuf>,
}

impl PodFlags {
    /// Changes the settings for the pods. Placeholders use the same image as they do.
    fn apply(&self, workload: &Workload, settings: &mut Kube) {
        settings.pin_guaranteed = self.pin_guaranteed.unwrap_or(settings.pin_guaranteed);
        settings.gpu_quota = self.gpu_quota.or(settings.gpu_quota);
        settings.whole_jobs = self.whole_jobs.or(settings.whole_jobs);
        settings.webhook = self.webhook.unwrap_or(settings.webhook);
        let is_installed = settings.placeholder_image.is_some();
        let source = self
            .placeholders
            .unwrap_or(is_installed)
            .then_some(workload);
        settings.placeholder_image = source.map(|it| it.image.clone());
        settings.placeholder_pull_secret = source.and_then(|it| it.pull_secret.clone());
        let args = source.map(|_| ["kube", "pause"].map(str::to_owned).into());
        settings.placeholder_args = args.unwrap_or_default();
    }
}

impl KubeManifests {
    /// Applies the flags to the installed settings. This host's kube.toml plays no part.
    fn settings(&self, installed: &BTreeMap<String, String>) -> Outcome<Kube> {
        let implied = (self.which == Manifests::Kubelet).then(|| "kubelet".to_owned());
        let mode = self.mode.clone().or(implied);
        let given = [
            ("framework.mode", mode.as_slice()),
            ("framework.name", self.name.as_slice()),
            ("framework.role", self.role.as_slice()),
            ("framework.namespaces", &self.namespace),
            ("framework.queues", &self.queue),
            ("nodes.share_gpus", &self.share_gpus),
            ("framework.bands", &self.band),
            ("nodes.cordon_grace", self.cordon_grace.as_slice()),
            ("nodes.cordon_taints", &self.cordon_taint),
            ("cluster.scheduler", self.scheduler_name.as_slice()),
            ("cluster.replaced_schedulers", &self.replace_scheduler),
            ("cluster.kubeconfig", self.kubeconfig.as_slice()),
            ("cluster.context", self.kube_context.as_slice()),
        ];

        let mut installed = installed.clone();
        let is_reset = |values: &[String]| values.iter().all(String::is_empty);
        for setting in Kube::settings() {
            if given.iter().any(|(key, values)| {
                *key == setting.key && !values.is_empty() && is_reset(values) && LISTS.contains(key)
            }) {
                installed.remove(&setting.variable());
            }
        }
        let given = given.into_iter().filter(|(key, values)| {
            !(values.is_empty() || is_reset(values) && LISTS.contains(key))
        });
        let mut flags = Flags::default();
        flags
            .given
            .extend(given.map(|(key, values)| (key, values.to_vec())));
        merge(&installed, &flags)
    }
}

/// The settings in a pod's environment, overridden by flags.
pub(super) fn merge(variables: &BTreeMap<String, String>, flags: &Flags<Kube>) -> Outcome<Kube> {
    let refused = |errors| text_file::refusal("the kube configuration", "", errors);
    Ok(Resolved::gather(None, variables, flags)
        .map_err(refused)?
        .settings)
}

/// What `kube manifests` prints.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Manifests {
    /// The framework's account and permissions, for `kubectl apply`
    Objects,
    /// The file for kube-scheduler's --config flag
    Scheduler,
    /// Everything that shares a cluster's nodes with its kubelets, for `kubectl apply`
    Kubelet,
}

view! {
    struct ManifestsView as "KubeManifests" {
        name: String,
        #[schemars(with = "Vec<ManifestView>")]
        objects: Vec<Value>,
    }
}

/// The fields that every Kubernetes object has.
#[derive(JsonSchema)]
#[schemars(rename_all = "camelCase", extend("x-more" = true))]
#[allow(dead_code, reason = "only its schema is used")]
struct ManifestView {
    api_version: String,
    kind: String,
}

/// Prints the Kubernetes manifests or the kube-scheduler's configuration.
///
/// # Errors
/// A secure cluster's certificates are missing, or stdout cannot be written.
pub(super) async fn print(flags: &KubeManifests, globals: &Globals, style: &Style) -> Outcome {
    let settings = flags.settings(&BTreeMap::new())?;
    if flags.which != Manifests::Kubelet && flags.pods != PodFlags::default() {
        return Err(CliError::new(
            Code::Usage,
            "images and tokens are for mete kube manifests kubelet, as are --placeholders, --webhook, --pin-guaranteed, --gpu-quota and --whole-jobs",
        ));
    }
    let objects = match (flags.which, settings.mode) {
        (Manifests::Scheduler, _) => vec![scheduler(flags, &settings, globals).await?],
        (Manifests::Objects, Mode::Virtual) if flags.namespace.is_empty() => manifests::objects(),
        (Manifests::Objects, Mode::Virtual) => {
            return Err(CliError::flag(
                "--namespace",
                "is for kubelet mode; with virtual nodes, pass it to mete kube start",
            ));
        }
        (Manifests::Kubelet, Mode::Virtual) => {
            return Err(CliError::flag(
                "--mode",
                "must be kubelet for these manifests",
            ));
        }
        (Manifests::Kubelet, _) if flags.extender.is_some() || flags.scheduler_key.is_some() => {
            let text = "--extender and certificates are for mete kube manifests scheduler";
            return Err(CliError::new(Code::Usage, text));
        }
        (_, Mode::Kubelet) => Box::pin(kubelet(flags, &settings, globals)).await?,
    };
    let texts: Result<Vec<String>, _> = objects.iter().map(serde_saphyr::to_string).collect();
    let texts = texts.map_err(|error| CliError::new(Code::Internal, error.to_string()))?;
    ManifestsView::new("manifests", objects).print(style, None, &texts.join("---\n"))
}

async fn kubelet(flags: &KubeManifests, given: &Kube, globals: &Globals) -> Outcome<Vec<Value>> {
    let failed = |error| advised(&error, &given.role);
    let token = token(&flags.pods)?;
    let client = given.config().client().await.map_err(failed)?;
    let admission = Admission::discover(&client).await.map_err(failed)?;
    if flags.which == Manifests::Objects {
        return Ok(manifests::kubelet(&given.config(), admission, None));
    }
    let old = Installed::read(&client)
        .await
        .map_err(failed)?
        .map(|it| it.workload);
    let mut settings = flags.settings(old.as_ref().map_or(&BTreeMap::new(), |it| &it.variables))?;
    let is_selected = !globals.masters.is_empty() || globals.context.is_some();
    let is_unknown = old.is_none() && token.is_none();
    if let Some(token) = &token {
        settings.masters.clone_from(&token.masters);
    }
    if is_selected || is_unknown {
        let chosen = context::choose(&globals.masters, globals.context.as_deref())?.masters;
        // A shell on a master's machine may select it by loopback, which is not meant for pods.
        if is_unknown || require_routable(&chosen).is_ok() {
            settings.masters = chosen;
        }
    }
    if is_unknown && Credentials::discover(&settings.masters, None).is_some() {
        return Err(CliError::flag(
            "--token",
            "is required for the first installation in a secure cluster",
        )
        .next(token_command(&settings.name), "as an admin, issue a token"));
    }
    require_routable(&settings.masters)?;

    let PodFlags {
        image,
        mut scheduler_image,
        image_pull_secret,
        ..
    } = flags.pods.clone();
    if scheduler_image.is_none() {
        scheduler_image = manifests::scheduler_image(&client).await.map_err(failed)?;
    }
    let image = image.or_else(|| Some(old.as_ref()?.image.clone()));
    let scheduler_image = scheduler_image.or_else(|| Some(old.as_ref()?.scheduler_image.clone()));
    let mut workload = Workload {
        image: image.ok_or_else(|| {
            CliError::flag("--image", "is required for the first installation").next(
                "cargo xtask image",
                "build the image, in mete's source tree",
            )
        })?,
        scheduler_image: scheduler_image.ok_or_else(|| {
            CliError::flag(
                "--scheduler-image",
                "is required, since no kube-scheduler pod runs in kube-system",
            )
            .next(
                "kubectl version",
                "show the server's version, which the image must match",
            )
        })?,
        pull_secret: image_pull_secret.or_else(|| old?.pull_secret),
        variables: BTreeMap::new(),
        token,
    };
    // An installed webhook stays in use, and an installed image may be too old to serve one.
    settings.webhook |= !admission.sets_scheduler() && flags.pods.image.is_some();
    flags.pods.apply(&workload, &mut settings);
    workload.variables = variables(settings.clone());
    let config = settings.config();
    if !admission.sets_scheduler() && !config.webhook {
        let scheduler = config.scheduler_name();
        note(&format!(
            "without --webhook, pods of mapped namespaces must set schedulerName: {scheduler}"
        ));
    }
    for name in check::missing_namespaces(&client, &config).await {
        note(&format!("warning: the namespace {name} does not exist"));
    }
    Ok(manifests::kubelet(&config, admission, Some(&workload)))
}

fn token(flags: &PodFlags) -> Outcome<Option<JoinToken>> {
    let read = flags
        .token_file
        .as_ref()
        .map(|file| text_file::read(file, "token file"));
    let text = read.transpose()?.or_else(|| flags.token.clone());
    let token = text.map(|text| text.parse::<JoinToken>()).transpose();
    token.map_err(|why| CliError::new(Code::Usage, why))
}

fn require_routable(masters: &[String]) -> Outcome {
    let is_local = |it: &String| {
        it.starts_with("localhost:")
            || it
                .parse::<std::net::SocketAddr>()
                .is_ok_and(|it| it.ip().is_loopback())
    };
    if !masters.iter().all(is_local) {
        return Ok(());
    }
    let text = format!("pods cannot reach a master at {}", masters.join(", "));
    Err(CliError::new(Code::Usage, text)
        .next("--master HOST:PORT", "give an address that is not loopback"))
}

/// The environment of the framework's container: every setting that differs from its default.
fn variables(settings: Kube) -> BTreeMap<String, String> {
    let mut settings = Kube {
        sidecar: true,
        kubeconfig: None,
        context: None,
        ..settings
    };
    let changed = Kube::settings().into_iter().filter_map(|setting| {
        let default = setting.shown(&mut Kube::default());
        let value = setting
            .shown(&mut settings)
            .filter(|it| Some(it) != default.as_ref())?;
        Some((setting.variable(), value.join(",")))
    });
    changed.collect()
}

async fn scheduler(flags: &KubeManifests, settings: &Kube, globals: &Globals) -> Outcome<Value> {
    let credentials = settings.credentials(&globals.masters);
    let scheme = credentials.as_ref().map_or("http", |_| "https");
    let url = flags
        .extender
        .clone()
        .unwrap_or_else(|| format!("{scheme}://{}", settings.listen));
    let (config, kubeconfig) = (settings.config(), &flags.scheduler_kubeconfig);
    let mut configuration = manifests::scheduler(&url, kubeconfig);
    match (settings.mode, config.scheduler_name()) {
        (Mode::Kubelet, name) => {
            configuration = manifests::second_scheduler(&url, kubeconfig, name)
        }
        (Mode::Virtual, "default-scheduler") => {}
        (Mode::Virtual, name) => manifests::rename(&mut configuration, name, Mode::Virtual),
    }
    let files = flags
        .scheduler_certificate
        .as_ref()
        .zip(flags.scheduler_key.as_ref());
    let (flag, fault) = match (credentials, files) {
        (None, None) => return Ok(configuration),
        (None, Some(_)) => (
            "--scheduler-certificate",
            "needs a secure cluster's credentials; run mete join, or set METE_CREDENTIALS",
        ),
        (Some(_), None) => (
            "--scheduler-certificate",
            "is required in a secure cluster, with --scheduler-key",
        ),
        (Some(_), Some(_)) if !url.starts_with("https://") => {
            ("--extender", "must start with https:// in a secure cluster")
        }
        (Some(credentials), Some((certificate, key))) => {
            let bundle = credentials.bundle().await;
            let bundle = bundle.map_err(|error| CliError::new(Code::File, error.to_string()))?;
            manifests::add_tls(&mut configuration, &bundle.authority, certificate, key);
            return Ok(configuration);
        }
    };
    Err(CliError::flag(flag, fault))
}
