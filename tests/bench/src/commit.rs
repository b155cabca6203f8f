//! `mete bench commit`: throughput and latency of small durable writes to three masters, compared
//! with etcd in the same run.
//!
//! Each system is three processes on loopback with fsync. The same number of clients write 256
//! bytes to the leader over the same number of connections, and each waits for an answer before its
//! next write. Both are used idiomatically: mete through the SDK, whose calls share a stream, and
//! etcd through unary `Put` calls. Rounds alternate, and ratios compare adjacent rounds. CPU time
//! per commit, in the clients and in the three servers, is less sensitive to other load. If etcd is
//! not on the `PATH`, only mete is measured and the output says so.

mod etcd;

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::Args;
use mete_cli::error::{CliError, Outcome};
use mete_cli::output::figures::{Figures, decimal};
use mete_model::Code;
use mete_sdk::store::{Store, Write};
use mete_sdk::{Events, Session, SessionConfig};
use serde_json::Value;
use tonic::transport::Channel;

use self::etcd::Etcd;
use super::masters::Masters;
use super::{ScratchDir, cpu_seconds_of, float, percentile, usage};

/// Bytes of one write.
pub(super) const PAYLOAD: usize = 256;

const MAX_CONNECTIONS: usize = 16;

/// Masters, and members of etcd.
const MEMBERS: usize = 3;

/// `bench commit`.
#[derive(Clone, Copy, Debug, Args)]
pub struct Commit {
    /// Number of concurrent writes
    #[arg(long, value_name = "N", default_value_t = 64)]
    pub clients: u32,
    /// Duration of each round in seconds
    #[arg(long, value_name = "N", default_value_t = 3)]
    pub seconds: u64,
    /// Number of alternating rounds per system
    #[arg(long, value_name = "N", default_value_t = 5)]
    pub rounds: u32,
}

/// What one round measured.
#[derive(Debug, Default)]
pub(super) struct Round {
    per_second: f64,
    /// Milliseconds of each write.
    latencies: Vec<f64>,
    /// Processor time of this process, in seconds.
    clients_seconds: f64,
    /// Processor time of all servers, in seconds.
    masters_seconds: f64,
}

impl Round {
    /// The number of acknowledged writes.
    pub(super) fn writes(&self) -> u64 {
        u64::try_from(self.latencies.len()).unwrap_or(u64::MAX)
    }

    /// Adds another round of the same system.
    fn add(&mut self, mut round: Self) {
        self.per_second += round.per_second;
        self.latencies.append(&mut round.latencies);
        self.clients_seconds += round.clients_seconds;
        self.masters_seconds += round.masters_seconds;
    }

    /// Converts `seconds` of processor time to microseconds per write.
    fn micros_per_write(&self, seconds: f64) -> Value {
        decimal(seconds * 1e6 / float(self.writes().max(1)))
    }
}

/// Runs the benchmark.
///
/// # Errors
/// An argument is out of range, or a component failed.
pub async fn run(size: Commit) -> Outcome<Figures> {
    if !(1..=4_096).contains(&size.clients) || size.rounds == 0 || size.seconds == 0 {
        return Err(usage(
            "--clients must be between 1 and 4096, and --rounds and --seconds at least 1",
        ));
    }
    let home = ScratchDir::make()?;
    measure(size, &home.0).await
}

async fn measure(size: Commit, home: &Path) -> Outcome<Figures> {
    let masters = Masters::with_role(home, MEMBERS, "dev").await?;
    let mete = MeteClients::connect(&masters, size.clients).await?;
    let etcd = EtcdClients::start(home, size.clients).await?;
    let term = masters.settled().await?;
    let (mut mete_total, mut etcd_total, mut ratios) =
        (Round::default(), Round::default(), Vec::new());
    for _ in 0..size.rounds {
        let before = masters.cpu_seconds();
        let mut round = mete.round(size).await?;
        round.masters_seconds = masters.cpu_seconds() - before;
        let per_second = round.per_second;
        mete_total.add(round);
        if let Some(etcd) = &etcd {
            let before = etcd.members.cpu_seconds();
            let mut round = etcd.round(size).await?;
            round.masters_seconds = etcd.members.cpu_seconds() - before;
            ratios.push(per_second / round.per_second);
            etcd_total.add(round);
        }
    }
    let rounds = f64::from(size.rounds);
    let mut figures = Figures::default();
    figures.put("clients", size.clients);
    figures.put("ops_per_s", decimal(mete_total.per_second / rounds));
    figures.put("p50_ms", decimal(percentile(&mut mete_total.latencies, 50)));
    figures.put("p99_ms", decimal(percentile(&mut mete_total.latencies, 99)));
    figures.put(
        "masters_cpu_us",
        mete_total.micros_per_write(mete_total.masters_seconds),
    );
    figures.put(
        "clients_cpu_us",
        mete_total.micros_per_write(mete_total.clients_seconds),
    );
    if etcd.is_some() {
        figures.put("etcd_ops_per_s", decimal(etcd_total.per_second / rounds));
        figures.put(
            "etcd_p50_ms",
            decimal(percentile(&mut etcd_total.latencies, 50)),
        );
        figures.put(
            "etcd_p99_ms",
            decimal(percentile(&mut etcd_total.latencies, 99)),
        );
        figures.put(
            "etcd_cpu_us",
            etcd_total.micros_per_write(etcd_total.masters_seconds),
        );
        figures.put(
            "etcd_clients_cpu_us",
            etcd_total.micros_per_write(etcd_total.clients_seconds),
        );
        figures.put("ratio", decimal(percentile(&mut ratios, 50)));
        figures.put("ratio_least", decimal(percentile(&mut ratios, 0)));
        figures.put("ratio_most", decimal(percentile(&mut ratios, 100)));
    } else {
        figures.put("etcd", "not on the path: apt-get install etcd-server");
    }
    figures.put("payload_bytes", PAYLOAD);
    figures.put("rounds", size.rounds);
    figures.put("leader_kept", masters.leader().await == Some(term));
    Ok(figures)
}

/// Runs `clients` writers until the round is over. `write` gets the writer's number and a count.
async fn writers<W, F>(size: Commit, write: W) -> Outcome<Round>
where
    W: Fn(usize, u64) -> F + Send + Sync + 'static,
    F: Future<Output = Outcome> + Send,
{
    let clients_before = cpu_seconds_of(std::process::id());
    let began = Instant::now();
    let deadline = began + Duration::from_secs(size.seconds);
    let mut running = tokio::task::JoinSet::new();
    let write = Arc::new(write);
    for client in 0..usize::try_from(size.clients).unwrap_or(usize::MAX) {
        let write = Arc::clone(&write);
        running.spawn(async move {
            let mut latencies = Vec::new();
            let mut count = 0;
            while Instant::now() < deadline {
                let sent = Instant::now();
                write(client, count).await?;
                latencies.push(sent.elapsed().as_secs_f64() * 1000.0);
                count += 1;
            }
            Ok::<_, CliError>(latencies)
        });
    }
    let mut round = Round::default();
    while let Some(done) = running.join_next().await {
        let done = done.map_err(|error| CliError::new(Code::Internal, error.to_string()));
        round.latencies.append(&mut done??);
    }
    let writes = u32::try_from(round.latencies.len()).unwrap_or(u32::MAX);
    round.per_second = f64::from(writes) / began.elapsed().as_secs_f64();
    round.clients_seconds = cpu_seconds_of(std::process::id()) - clients_before;
    Ok(round)
}

fn connections(clients: u32) -> usize {
    usize::try_from(clients).map_or(MAX_CONNECTIONS, |clients| clients.min(MAX_CONNECTIONS))
}

async fn dial(address: &str) -> Outcome<Channel> {
    let channel = mete_client::connect(address).await;
    channel.map_err(|error| {
        CliError::new(
            Code::Unreachable,
            format!("cannot connect to {address}: {error}"),
        )
    })
}

fn failed(error: &impl std::fmt::Display) -> CliError {
    CliError::new(Code::Internal, format!("a write failed: {error}"))
}

/// Clients of our masters: each connection is a framework that writes into its own store.
#[derive(Debug)]
pub(super) struct MeteClients {
    stores: Vec<Store>,
    /// The frameworks' event streams, kept open but unread.
    _events: Vec<Events>,
}

impl MeteClients {
    /// Opens the connections for `clients` writers.
    ///
    /// # Errors
    /// The master rejected the request.
    pub(super) async fn connect(masters: &Masters, clients: u32) -> Outcome<Self> {
        let (mut stores, mut all_events) = (Vec::new(), Vec::new());
        for number in 0..connections(clients) {
            let name = format!("commit-{number}");
            let config = SessionConfig::new(masters.addresses.clone(), &name, "dev");
            let (session, events) = Session::open(config).map_err(|error| failed(&error))?;
            session.ready().await.map_err(|error| failed(&error))?;
            stores.push(session.store());
            all_events.push(events);
        }
        Ok(Self {
            stores,
            _events: all_events,
        })
    }

    /// Writes for one round.
    ///
    /// # Errors
    /// A write failed.
    pub(super) async fn round(&self, size: Commit) -> Outcome<Round> {
        let stores = self.stores.clone();
        let count = stores.len().max(1);
        writers(size, move |client, number| {
            let chosen = stores.get(client % count).cloned();
            async move {
                let Some(store) = chosen else {
                    return Ok(());
                };
                let write = Write::new().put(key(client, number), vec![7; PAYLOAD]);
                let written = store.write(write).await;
                written.map(drop).map_err(|error| failed(&error))
            }
        })
        .await
    }
}

/// A bounded set of keys, so that neither side's data grows with the speed.
fn key(client: usize, number: u64) -> Vec<u8> {
    format!("k{client}-{}", number % 100).into_bytes()
}

/// Clients of etcd.
struct EtcdClients {
    members: Etcd,
    clients: Vec<Channel>,
}

impl EtcdClients {
    async fn start(home: &Path, clients: u32) -> Outcome<Option<Self>> {
        let Some(members) = Etcd::start(home, MEMBERS).await? else {
            return Ok(None);
        };
        let address = members.leader().await?;
        let mut channels = Vec::new();
        for _ in 0..connections(clients) {
            channels.push(dial(&address).await?);
        }
        Ok(Some(Self {
            members,
            clients: channels,
        }))
    }

    async fn round(&self, size: Commit) -> Outcome<Round> {
        let clients = self.clients.clone();
        let count = clients.len().max(1);
        writers(size, move |client, number| {
            let chosen = clients.get(client % count).cloned();
            async move {
                let Some(channel) = chosen else {
                    return Ok(());
                };
                let put = etcd::put(channel, key(client, number), vec![7; PAYLOAD]).await;
                put.map_err(|status| failed(&status))
            }
        })
        .await
    }
}
