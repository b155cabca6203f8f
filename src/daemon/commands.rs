//! Entry points of `mete dev`, `demo`, `master` and `kube`: each converts its flags to settings and
//! runs the command.

use mete_model::Code;

use super::{demo, dev, kube, master};
use crate::args::daemon as flags;
use crate::config::flags::Flags;
use crate::config::master::Master;
use crate::config::sources::{load, load_local};
use crate::error::{CliError, Outcome};
use crate::globals::Globals;
use crate::output::Style;

/// `mete dev`.
///
/// # Errors
/// A component could not start.
pub async fn dev(flags: flags::Dev) -> Outcome {
    if let Some(size) = &flags.fake_size {
        super::machine::check_gpus(size, flags.fake)?;
    }
    let settings = dev::Settings {
        nodes: flags.nodes,
        fake: flags.fake,
        fake_size: flags.fake_size,
        state_directory: flags.state_dir,
        listen: flags.listen,
        insecure: flags.insecure,
        roles: flags.roles,
        ..dev::Settings::default()
    };
    dev::run(settings, flags.headless, flags.ready_json).await
}

/// `mete demo`.
///
/// # Errors
/// A component or one of the demo's checks failed.
pub async fn demo(flags: flags::Demo) -> Outcome {
    if flags.kubernetes {
        return Box::pin(demo::kubernetes::run(flags.nodes.unwrap_or(2))).await;
    }
    let options = demo::Options {
        nodes: flags.nodes.unwrap_or(2),
        seconds: flags.seconds.unwrap_or(0),
        state_directory: flags.state_dir,
    };
    // Boxed because the future holds a whole cluster.
    Box::pin(demo::run(options)).await
}

fn init_mode(flags: flags::MasterInit) -> Outcome<master::InitMode> {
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
        return Ok(master::InitMode::Join {
            at,
            advertise: flags.advertise.ok_or_else(missing)?,
            learner: flags.learner,
            replaces: flags.replaces,
        });
    }
    if !flags.founders.is_empty() {
        let missing = || needs("--node", "with --masters");
        return Ok(master::InitMode::Bootstrap {
            masters: flags.founders,
            node: flags.node.ok_or_else(missing)?,
            cluster: flags.cluster,
        });
    }
    match (flags.node, flags.cluster) {
        (None, None) => Ok(master::InitMode::Single),
        (Some(node), Some(cluster)) => Ok(master::InitMode::AlreadyAdded { node, cluster }),
        (Some(_), None) => Err(needs("--cluster", "with --node, unless --masters is given")),
        (None, Some(_)) => Err(needs("--node", "with --cluster")),
    }
}

/// `mete master …`.
///
/// # Errors
/// The master cannot be initialized or started.
pub async fn master(flags: flags::Master, style: &Style) -> Outcome {
    match flags {
        flags::Master::Init(flags) => {
            let directory = match &flags.state_dir {
                Some(directory) => directory.clone(),
                None => {
                    load_local::<Master>(&Flags::default())?
                        .settings
                        .state_directory
                }
            };
            master::init(&directory, init_mode(flags)?, style).await
        }
        flags::Master::Start(flags) => master::start(&load_local(&flags)?.settings).await,
    }
}

/// `mete kube …`.
///
/// # Errors
/// The framework cannot start, or the check cannot run.
pub async fn kube(flags: flags::Kube, globals: &Globals, style: &Style) -> Outcome<u8> {
    match flags {
        flags::Kube::Start(flags) => {
            let told = load(&flags, globals)?;
            kube::start(&told.settings).await.map(|()| 0)
        }
        flags::Kube::Manifests(flags) => kube::manifests(&flags, style).map(|()| 0),
        flags::Kube::Check(flags) => kube::check(&load_local(&flags)?.settings, style).await,
    }
}
