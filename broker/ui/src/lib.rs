//! `mete ui`: serves a web page on loopback, as an ordinary client with the user's credentials.
//!
//! The server renders every view as a whole page, with `maud`, which escapes all text. A script
//! fetches the page again each second and patches the differences in. It polls because a browser
//! opens only six connections to a host, which six tabs with event streams would use up. All tabs
//! read through one cache, so their number does not affect the masters.

mod actions;
mod auth;
mod cache;
mod layout;
mod log;
mod query;
mod reader;
mod server;
mod views;
mod widgets;

use std::time::Duration;

use clap::Args;
use mete_cli::client::Cluster;
use mete_cli::client::context::SelectedCluster;
use mete_cli::command::Client;
use mete_cli::confirm;
use mete_cli::error::{CliError, Outcome};
use mete_cli::explain::ExplainPod;
use mete_cli::globals::Globals;
use mete_cli::output::{Style, note, out};
use mete_cli::signals::stop_signal;
use mete_model::Code;

/// Shorter than a command's, so that the page soon reports why it has no answer.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);

/// `ui`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "Examples:\n  mete ui\n  mete ui --context prod --port 7480")]
pub struct Ui {
    /// Port to listen on at 127.0.0.1; by default a free one
    #[arg(long, value_name = "PORT")]
    pub port: Option<u16>,
}

/// Serves the page until Ctrl-C.
///
/// # Errors
/// The port cannot be used. The page reports problems with the cluster itself.
pub async fn run(mut client: Client, flags: &Ui, pod: ExplainPod) -> Outcome {
    if client.globals.timeout.is_none() {
        client.cluster.set_timeout(DEFAULT_TIMEOUT);
    }
    let protected = confirm::protected(&client.chosen)?;
    let link = start(client, flags.port.unwrap_or(0), protected, ("mine", pod))?;
    note("open this link in a browser on this machine; Ctrl-C stops the page");
    out(&format!("{link}\n"))?;
    stop_signal().await;
    Ok(())
}

/// Serves the page for a master in this process, until the process exits. Returns a link that
/// opens on `view`.
///
/// # Errors
/// There is no free port.
pub fn start_embedded(master: &str, view: &'static str, pod: ExplainPod) -> Outcome<String> {
    let masters = vec![master.to_owned()];
    let client = Client {
        cluster: Cluster::new(masters.clone(), DEFAULT_TIMEOUT),
        chosen: SelectedCluster {
            masters,
            context: None,
            by: "this process".into(),
        },
        style: Style::default(),
        globals: Globals::default(),
    };
    start(client, 0, None, (view, pod))
}

fn start(
    client: Client,
    port: u16,
    protected: Option<String>,
    (view, pod): (&'static str, ExplainPod),
) -> Outcome<String> {
    server::spawn(client, port, protected, view, pod).map_err(|error| {
        let is_taken = error.kind() == std::io::ErrorKind::AddrInUse;
        let code = if is_taken {
            Code::AddressInUse
        } else {
            Code::File
        };
        CliError::new(code, format!("cannot listen on 127.0.0.1:{port}: {error}"))
            .next("mete ui", "pick a free port")
    })
}
