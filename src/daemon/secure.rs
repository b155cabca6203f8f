//! Makes a master secure: when it is initialized, at its first start, or later.

use std::io::Write as _;
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use clap::ValueHint::{DirPath, FilePath};
use clap::{ArgGroup, Args};
use mete_broker::security::directory;
use mete_broker::store::SledStore;
use mete_cli::error::{CliError, Outcome};
use mete_cli::output::view::Ordered;
use mete_cli::output::{Style, View, note, view};
use mete_cli::text_file;
use mete_client::address::{everywhere, interfaces, wildcard_port};
use mete_client::security::Credentials;
use mete_client::security::pki::Authority;
use mete_client::security::rights::kind_word;
use mete_model::Code;

use crate::config::master::{DEFAULT_PORT, Master};
use crate::config::sources::Resolved;
use crate::config::{listener_at, listener_towards};
use crate::values;

/// `master secure`.
#[derive(Clone, Debug, Args)]
#[command(
    group = ArgGroup::new("key").required(true),
    after_help = "Run `mete admin prepare-secure` first. Then run this with --new on one master, copy \
                  the file to the others, run it there with --from, and restart all masters together."
)]
pub struct MasterSecure {
    /// The master's state directory; defaults to that of `master start`
    #[arg(long, value_name = "DIR", value_parser = values::directory, value_hint = DirPath)]
    pub state_dir: Option<PathBuf>,
    /// Create the cluster's CA, and write its key to this new file
    #[arg(long, value_name = "FILE", group = "key", value_hint = FilePath)]
    pub new: Option<PathBuf>,
    /// Use the CA key in this file
    #[arg(long, value_name = "FILE", group = "key", value_hint = FilePath)]
    pub from: Option<PathBuf>,
}

view! {
    struct MasterSecuredView as "MasterSecured" { name: String }
}

pub(super) fn failed(home: &Path) -> impl Fn(std::io::Error) -> CliError {
    |error| CliError::file("secure", home, &error)
}

pub(super) fn read_key(file: &Path) -> Outcome<Authority> {
    let text = text_file::read(file, "CA key file")?;
    Authority::from_pem(&text).map_err(|error| CliError::file("use", file, &error))
}

/// `mete master secure`.
pub(super) fn convert(home: &Path, flags: &MasterSecure, style: &Style) -> Outcome {
    let name = home.display().to_string();
    if !SledStore::exists(home).map_err(|error| super::master::from_run(&error.into()))? {
        return Err(
            CliError::new(Code::StateDirectory, format!("{name} holds no master"))
                .next("mete master init --secure", "create a secure cluster"),
        );
    }
    let authority = match &flags.from {
        Some(file) => read_key(file)?,
        None => directory::authority(home)
            .and_then(|it| it.map_or_else(Authority::generate, Ok))
            .map_err(failed(home))?,
    };
    if let Some(file) = &flags.new {
        let created = std::fs::File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(file);
        let written = created.and_then(|mut it| it.write_all(authority.to_pem().as_bytes()));
        written.map_err(|error| CliError::file("create", file, &error))?;
    }
    directory::install(home, &authority).map_err(failed(home))?;
    let text = format!(
        "the master in {name} is secure from its next start; whoever has the key file controls the cluster"
    );
    MasterSecuredView::new(name).print(style, None, &text)
}

/// Creates a new cluster's CA, and returns its first tokens by kind with the text that lists them.
pub(super) fn bootstrap(
    home: &Path,
    advertise: Option<String>,
) -> Outcome<(Ordered<String>, String)> {
    let port = advertise
        .as_deref()
        .map_or(Some(DEFAULT_PORT), wildcard_port);
    let own = port.and_then(|port| {
        interfaces(everywhere(port))
            .first()
            .map(SocketAddr::to_string)
    });
    let address = own.or_else(|| advertise.clone()).unwrap_or_default();
    let tokens = directory::bootstrap(home, &address).map_err(failed(home))?;
    if advertise.is_some() {
        directory::save_address(home, &address).map_err(failed(home))?;
    }
    let mut text = "\nOnce it runs, these commands add members for 24 hours; keep them secret. The framework is batch.".to_owned();
    let is_packaged = super::join::has_unit("master", home);
    let start = if is_packaged { "" } else { " --start" };
    for (kind, token) in &tokens {
        text += &format!("\n  {:<10} mete join{start} '{token}'", kind_word(*kind));
    }
    let tokens = tokens
        .iter()
        .map(|(kind, token)| (kind_word(*kind), token.to_string()));
    Ok((tokens.collect(), text))
}

/// Completes the settings of `master start` for a secure master. A new cluster that listens beyond
/// loopback without `--insecure` becomes one.
pub(super) fn prepare_start(resolved: Resolved<Master>) -> Outcome<Master> {
    let Resolved {
        mut settings,
        origins,
    } = resolved;
    let home = settings.state_directory.clone();
    let is_exposed = listener_at(&settings.listen, settings.broker.insecure)
        .is_err_and(|it| it.is(Code::NotLoopback));
    if is_exposed
        && Credentials::of_daemon(&home).is_none()
        && mete_broker::server::is_new(&settings.config()).unwrap_or(false)
    {
        Authority::generate()
            .and_then(|it| directory::install(&home, &it))
            .map_err(failed(&home))?;
        note("this new cluster is secure; add machines with: mete token create agent");
    }
    let credentials = Credentials::of_daemon(&home);
    if credentials.is_some() {
        let port_of = |address: &str| address.rsplit(':').next()?.parse::<u16>().ok();
        let saved = directory::address(&home);
        if !origins.contains_key("listen") {
            let address = settings.advertise.as_ref().or(saved.as_ref()).cloned();
            let port = address.as_deref().and_then(port_of).unwrap_or(DEFAULT_PORT);
            settings.listen = listener_towards(address.as_slice(), port);
        }
        // A port that the kernel picks cannot be the saved one.
        settings.advertise = settings
            .advertise
            .or(saved.filter(|_| port_of(&settings.listen) != Some(0)));
        settings.broker.security = Some(home);
        rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o077));
    }
    Credentials::set_for_process(credentials);
    Ok(settings)
}
