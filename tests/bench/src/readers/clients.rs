//! Clients that list everything once a second. They run in a separate low-priority process, because
//! as threads they would contend for allocator locks with the measuring code.

use std::ffi::OsString;
use std::io::{Read as _, Write as _};
use std::process::{ExitCode, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use mete_cli::error::{CliError, Outcome};
use mete_client::admin::Cluster;
use mete_client::security::CREDENTIALS_VARIABLE;
use mete_model::Code;
use mete_proto::admin::v1::{Kind, ListRequest};
use tokio::process::{Child, Command};
use tokio::time::MissedTickBehavior;

use crate::raw_call::raw_call;
use crate::security::own_directory;

/// The first argument of that process; a master's address and the number of clients follow.
pub const READ: &str = "__read";

/// Timeout for one page.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The kinds that a reader lists in full.
const KINDS: [Kind; 5] = [
    Kind::Task,
    Kind::Node,
    Kind::Framework,
    Kind::Role,
    Kind::Claim,
];

const LIST: &str = "/mete.admin.v1.AdminService/List";

/// Interval between full listings.
pub(super) const READ_EVERY: Duration = Duration::from_secs(1);

/// A page whose rows stay undecoded. A real reader would decode them on its own machine.
#[derive(Clone, PartialEq, prost::Message)]
struct Page {
    #[prost(bytes = "bytes", repeated, tag = "2")]
    objects: Vec<prost::bytes::Bytes>,
    #[prost(string, tag = "3")]
    next_page_token: String,
}

/// The readers' process.
pub(super) struct Readers(Child);

fn failed(error: &dyn std::fmt::Display) -> CliError {
    CliError::new(
        Code::ExecFailed,
        format!("the readers' process failed: {error}"),
    )
}

impl Readers {
    pub(super) fn start(master: &str, count: u32) -> Outcome<Self> {
        let mut command = Command::new("/proc/self/exe");
        command.args([READ, master, &count.to_string()]);
        command.env(CREDENTIALS_VARIABLE, own_directory().unwrap_or_default());
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        command.spawn().map(Self).map_err(|error| failed(&error))
    }

    pub(super) fn pid(&self) -> Option<u32> {
        self.0.id()
    }

    /// Stops the readers and returns the number of rows read.
    pub(super) async fn end(self) -> Outcome<u64> {
        let output = self
            .0
            .wait_with_output()
            .await
            .map_err(|error| failed(&error))?;
        String::from_utf8_lossy(&output.stdout)
            .parse()
            .map_err(|error| failed(&error))
    }
}

/// Entry point of the readers' process: reads until stdin closes, then prints the row count.
pub fn main(arguments: impl Iterator<Item = OsString>) -> ExitCode {
    let mut words = arguments.filter_map(|word| word.into_string().ok());
    let master = words.next();
    let count = words.next().and_then(|count| count.parse::<u32>().ok());
    let _best_effort = rustix::process::setpriority_process(None, 19);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let (Some(master), Some(count), Ok(runtime)) = (master, count, runtime) else {
        return ExitCode::FAILURE;
    };
    let rows = Arc::new(AtomicU64::new(0));
    for _ in 0..count {
        // Each reader has its own connection.
        runtime.spawn(read(
            Cluster::new(vec![master.clone()], TIMEOUT),
            Arc::clone(&rows),
        ));
    }
    let _ended = runtime.block_on(runtime.spawn_blocking(|| std::io::stdin().read(&mut [0])));
    let written = write!(std::io::stdout(), "{}", rows.load(Ordering::Relaxed));
    ExitCode::from(u8::from(written.is_err()))
}

async fn read(cluster: Cluster, rows: Arc<AtomicU64>) {
    let mut ticks = tokio::time::interval(READ_EVERY);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        for kind in KINDS {
            let mut token = String::new();
            loop {
                let request = ListRequest {
                    kind: kind.into(),
                    local: true,
                    page_token: std::mem::take(&mut token),
                    ..ListRequest::default()
                };
                let call = |channel| {
                    let request = request.clone();
                    async move {
                        let page: Result<Page, _> = raw_call(channel, LIST, request).await;
                        page.map(tonic::Response::new)
                    }
                };
                // A rejected reader retries a second later, as a dashboard does.
                let Ok(page) = cluster.call(call).await else {
                    break;
                };
                let count = u64::try_from(page.objects.len()).unwrap_or(u64::MAX);
                rows.fetch_add(count, Ordering::Relaxed);
                if page.next_page_token.is_empty() {
                    break;
                }
                token = page.next_page_token;
            }
        }
    }
}
