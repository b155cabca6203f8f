//! `mete master`: initializes a master's state directory and runs the master.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::ValueHint::DirPath;
use clap::{Args, Subcommand};
use mete_broker::config::Config;
use mete_broker::error::RunError;
use mete_broker::server::Listeners;
use mete_cli::client::{Cluster, admin};
use mete_cli::error::{CliError, Outcome};
use mete_cli::globals::Globals;
use mete_cli::membership;
use mete_cli::output::view::Ordered;
use mete_cli::output::{View, note, view};
use mete_cli::signals::stop_signal;
use mete_model::Code;
use mete_proto::admin::v1::AddMasterRequest;
use uuid::Uuid;

use super::secure::{self, MasterSecure};
use super::{address_of, announced, bind};
use crate::config::flags::Flags;
use crate::config::master::Master;
use crate::config::sources::load_local;
use crate::values;

/// Timeout for the request to join a cluster.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);

/// `master …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Command {
    /// Initialize a master's state directory, for a new cluster or to join an existing one
    Init(MasterInit),
    /// Run a master in the foreground
    Start(Flags<Master>),
    /// Give the master of an open cluster a CA, so that it is secure from its next start
    Secure(MasterSecure),
}

/// `master init`.
#[derive(Clone, Debug, Args)]
#[command(
    after_help = "To bootstrap several masters, run this on each host with the same --masters and \
                  its own --node. The first prints the cluster ID; pass it to the others with \
                  --cluster."
)]
pub struct MasterInit {
    /// Directory for the log and snapshots; defaults to that of `master start`
    #[arg(long, value_name = "DIR", value_parser = values::directory, value_hint = DirPath)]
    pub state_dir: Option<PathBuf>,
    /// Create a secure cluster, and print the commands with which other machines join it
    #[arg(long, conflicts_with_all = ["founders", "node", "cluster", "join"])]
    pub secure: bool,
    /// Addresses of all initial masters, in the order of their numbers
    #[arg(
        long = "masters",
        value_name = "HOST:PORT,…",
        value_delimiter = ',',
        value_parser = values::host_port,
        conflicts_with = "join"
    )]
    pub founders: Vec<String>,
    /// This master's number, counted from 1
    #[arg(long, value_name = "N", value_parser = values::master, conflicts_with = "join")]
    pub node: Option<u64>,
    /// The cluster ID, as printed by the first `master init` or by `admin member add`
    #[arg(long, value_name = "ID", conflicts_with = "join", value_parser = values::cluster)]
    pub cluster: Option<uuid::Uuid>,
    /// Join the existing cluster that this master belongs to
    #[arg(long, value_name = "HOST:PORT", value_parser = values::host_port, requires = "advertise")]
    pub join: Option<String>,
    /// Address at which the other masters reach this one
    #[arg(long, value_name = "HOST:PORT", value_parser = values::host_port)]
    pub advertise: Option<String>,
    /// Join as a non-voting learner
    #[arg(long, requires = "join")]
    pub learner: bool,
    /// The master that this one replaces
    #[arg(long, value_name = "MASTER", value_parser = values::some_text, requires = "join")]
    pub replaces: Option<String>,
}

/// `mete master …`.
///
/// # Errors
/// The master cannot be initialized or started.
pub async fn run(flags: Command, globals: &Globals) -> Outcome {
    match flags {
        Command::Init(flags) => {
            let directory = state_directory(flags.state_dir.as_deref())?;
            if flags.secure {
                mete_client::security::files::create_traversable(&directory)
                    .map_err(secure::failed(&directory))?;
            }
            init(&directory, init_mode(flags)?, globals).await
        }
        Command::Start(flags) => {
            let settings = secure::prepare_start(load_local(&flags)?)?;
            super::supervised(
                "master",
                settings.metrics.as_deref(),
                Box::pin(start(&settings)),
            )
            .await
        }
        Command::Secure(flags) => secure::convert(
            &state_directory(flags.state_dir.as_deref())?,
            &flags,
            &globals.style(),
        ),
    }
}

/// The given directory, or that of `master start`.
pub(super) fn state_directory(given: Option<&Path>) -> Outcome<PathBuf> {
    match given {
        Some(directory) => Ok(directory.to_owned()),
        None => Ok(load_local::<Master>(&Flags::default())?
            .settings
            .state_directory),
    }
}

fn init_mode(flags: MasterInit) -> Outcome<InitMode> {
    let needs = |what: &str, why: &str| {
        CliError::new(Code::Usage, format!("{what} is required {why}")).next(
            "mete master init --help",
            "show the ways to initialize a master",
        )
    };
    if let Some(at) = flags.join {
        let missing = || {
            needs(
                "--advertise",
                "with --join, so that the other masters can reach this one",
            )
        };
        return Ok(InitMode::Join {
            at,
            advertise: flags.advertise.ok_or_else(missing)?,
            learner: flags.learner,
            replaces: flags.replaces,
        });
    }
    if !flags.founders.is_empty() {
        let missing = || needs("--node", "with --masters");
        return Ok(InitMode::Bootstrap {
            masters: flags.founders,
            node: flags.node.ok_or_else(missing)?,
            cluster: flags.cluster,
        });
    }
    match (flags.node, flags.cluster) {
        (None, None) => Ok(InitMode::Single {
            secure: flags.secure,
            advertise: flags.advertise,
        }),
        (Some(node), Some(cluster)) => Ok(InitMode::AlreadyAdded { node, cluster }),
        (Some(_), None) => Err(needs("--cluster", "with --node, unless --masters is given")),
        (None, Some(_)) => Err(needs("--node", "with --cluster")),
    }
}

/// How a master's state directory is initialized.
#[derive(Clone, Debug)]
pub enum InitMode {
    /// Bootstrap a single-master cluster.
    Single {
        /// Create a CA and tokens.
        secure: bool,
        /// The address in the tokens.
        advertise: Option<String>,
    },
    /// Bootstrap a cluster together with other masters.
    Bootstrap {
        /// The addresses of all initial masters, ordered by id.
        masters: Vec<String>,
        /// Which of them this one is, counted from 1.
        node: u64,
        /// The cluster's id, if another master has already generated it.
        cluster: Option<Uuid>,
    },
    /// Join a cluster that has already added this master.
    AlreadyAdded {
        /// The id that the cluster assigned.
        node: u64,
        /// The cluster's id.
        cluster: Uuid,
    },
    /// Ask a running cluster to add this master.
    Join {
        /// A master of the cluster.
        at: String,
        /// Where the others will dial this one.
        advertise: String,
        /// Join as a non-voting member.
        learner: bool,
        /// The master that this one replaces.
        replaces: Option<String>,
    },
}

/// Bootstraps a cluster in an empty directory, or prepares the directory of a joining master.
///
/// # Errors
/// `STATE_DIRECTORY` if the directory is not empty, or the cluster's error for a rejected join.
pub async fn init(directory: &Path, init_mode: InitMode, globals: &Globals) -> Outcome {
    super::make_directory(directory)?;
    let shown = directory.display().to_string();
    let (mut tokens, mut commands) = (Ordered::default(), String::new());
    let (node, cluster, text, notes) = match init_mode {
        InitMode::Single { secure, advertise } => {
            let mut config = config_of(directory);
            config.founders = vec![1];
            let cluster = bootstrap(&config, None)?;
            if secure {
                (tokens, commands) = secure::bootstrap(directory, advertise)?;
            }
            let text = format!("initialized a single-master cluster in {shown}{commands}");
            (1, cluster, text, Vec::new())
        }
        InitMode::Bootstrap {
            masters,
            node,
            cluster,
        } => bootstrap_together(directory, &masters, node, cluster)?,
        InitMode::AlreadyAdded { node, cluster } => {
            prepare(directory, cluster, node)?;
            let text = format!("{shown} is ready for master m{node}");
            (node, cluster, text, Vec::new())
        }
        InitMode::Join {
            at,
            advertise,
            learner,
            replaces,
        } => {
            let request = AddMasterRequest {
                address: advertise.clone(),
                learner,
                ..AddMasterRequest::default()
            };
            // A secure cluster must refuse this: only `mete join` brings its CA.
            mete_client::security::Credentials::set_for_process(None);
            let (node, cluster) =
                request_membership(vec![at], request, replaces.as_deref(), globals).await?;
            prepare(directory, cluster, node)?;
            let text = format!("{shown} is ready for master m{node} at {advertise}");
            (node, cluster, text, Vec::new())
        }
    };
    FoundedView::new(&shown, node, cluster.to_string(), tokens).print(
        &globals.style(),
        None,
        &text,
    )?;
    for line in notes {
        note(&line);
    }
    if super::join::has_unit("master", directory) {
        note("next: systemctl enable --now mete-master");
    } else {
        note(&format!("next: mete master start --state-dir {shown}"));
    }
    Ok(())
}

view! {
    struct FoundedView as "MasterFounded" {
        name: String,
        id: u64,
        cluster_id: String,
        tokens: Ordered<String>,
    }
}

type Initialized = (u64, Uuid, String, Vec<String>);

fn bootstrap_together(
    directory: &Path,
    masters: &[String],
    node: u64,
    cluster: Option<Uuid>,
) -> Outcome<Initialized> {
    let addresses: BTreeMap<u64, String> = (1..).zip(masters.iter().cloned()).collect();
    let distinct: BTreeSet<&String> = masters.iter().collect();
    if distinct.len() != masters.len() {
        let message = "--masters names an address twice; each master needs its own";
        return Err(CliError::new(Code::Usage, message));
    }
    if !addresses.contains_key(&node) {
        let count = masters.len();
        let message = format!(
            "--node is {node}, but must be 1 to {count}: --masters lists {count} addresses"
        );
        return Err(CliError::new(Code::Usage, message));
    }
    let mut config = config_of(directory);
    config.node = node;
    config.founders = addresses.keys().copied().collect();
    config.masters = addresses;
    let is_first = cluster.is_none();
    let cluster = bootstrap(&config, cluster)?;
    let count = masters.len();
    let text = format!("initialized master m{node} of {count} for cluster {cluster}");
    let mut notes = Vec::new();
    if is_first {
        let all = masters.join(",");
        for other in config.founders.iter().filter(|other| **other != node) {
            notes.push(format!(
                "on the machine of m{other}: mete master init --state-dir DIR --masters {all} \
                 --node {other} --cluster {cluster}"
            ));
        }
    }
    Ok((node, cluster, text, notes))
}

fn bootstrap(config: &Config, cluster: Option<Uuid>) -> Outcome<Uuid> {
    mete_broker::server::bootstrap(config, cluster).map_err(|error| from_run(&error))
}

pub(super) fn prepare(directory: &Path, cluster: Uuid, node: u64) -> Outcome {
    mete_broker::server::join(directory, cluster, node).map_err(|error| from_run(&error))
}

/// Asks a running cluster to add this master. Returns the master's id and the cluster's.
pub(super) async fn request_membership(
    masters: Vec<String>,
    mut request: AddMasterRequest,
    replaces: Option<&str>,
    globals: &Globals,
) -> Outcome<(u64, Uuid)> {
    let cluster = Cluster::new(masters, JOIN_TIMEOUT);
    request.replaces = membership::to_replace(&cluster, replaces, globals).await?;
    let call = |channel| async { admin(channel).add_master(request.clone()).await };
    let answer = cluster.call(call).await?;
    let id = answer.cluster_id.parse().map_err(|_| {
        let message = format!("'{}' is not a valid cluster id", answer.cluster_id);
        CliError::new(Code::Internal, message)
    })?;
    membership::note_kept_key(request.replaces);
    Ok((answer.id, id))
}

/// Runs a master until SIGINT or SIGTERM.
///
/// # Errors
/// The master cannot start.
pub async fn start(settings: &Master) -> Outcome {
    let listener = bind(&settings.listen, settings.broker.insecure).await?;
    let address = address_of(&listener);
    let listeners = Listeners {
        grpc: vec![listener],
    };
    let running = Box::pin(async {
        mete_broker::server::run(settings.config(), listeners, stop_signal())
            .await
            .map_err(|error| from_run(&error))
    });
    announced(&address, format!("master listens on {address}"), running).await
}

/// The default configuration for a directory. The master's identity comes from its store.
fn config_of(directory: &Path) -> Config {
    let settings = Master {
        state_directory: directory.to_owned(),
        ..Master::default()
    };
    settings.config()
}

/// Converts a master's startup error to a command-line error.
#[must_use]
pub fn from_run(error: &RunError) -> CliError {
    let mut shown = CliError::new(error.code, error.detail.clone());
    let mut cause = std::error::Error::source(error);
    while let Some(below) = cause {
        shown.trace = below.to_string().into();
        cause = below.source();
    }
    shown.detail(error.next.clone())
}
