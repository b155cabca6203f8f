//! The etcd baseline: starts the members as processes and implements the two API calls that the
//! benchmark needs.

use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use mete_cli::error::{CliError, Outcome};
use mete_local_kubernetes::free_port;
use mete_model::Code;
use tokio::process::{Child, Command};
use tonic::Status;
use tonic::transport::Channel;

use super::dial;
use crate::raw_call::raw_call;

/// Timeout for the members to elect a leader.
const READY_TIMEOUT: Duration = Duration::from_secs(60);

/// Interval between polls.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The fields of etcd's messages that are used, with the tags of its published API.
#[derive(Clone, PartialEq, prost::Message)]
struct PutRequest {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct PutResponse {}

#[derive(Clone, PartialEq, prost::Message)]
struct StatusRequest {}

#[derive(Clone, PartialEq, prost::Message)]
struct StatusResponse {
    #[prost(message, optional, tag = "1")]
    header: Option<ResponseHeader>,
    #[prost(uint64, tag = "4")]
    leader: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct ResponseHeader {
    #[prost(uint64, tag = "2")]
    member_id: u64,
}

/// Writes one key, and returns when a majority has persisted it.
///
/// # Errors
/// etcd rejected the call.
pub(super) async fn put(channel: Channel, key: Vec<u8>, value: Vec<u8>) -> Result<(), Status> {
    let request = PutRequest { key, value };
    let response: PutResponse = raw_call(channel, "/etcdserverpb.KV/Put", request).await?;
    let PutResponse {} = response;
    Ok(())
}

/// An etcd cluster, which is killed on drop.
#[derive(Debug)]
pub(super) struct Etcd {
    addresses: Vec<String>,
    members: Vec<Child>,
}

impl Etcd {
    /// Starts a cluster below `home`; nothing if there is no etcd on the path.
    ///
    /// # Errors
    /// etcd is installed but does not start.
    pub(super) async fn start(home: &Path, count: usize) -> Outcome<Option<Self>> {
        let probe = Command::new("etcd")
            .arg("--version")
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .status()
            .await;
        if !probe.is_ok_and(|status| status.success()) {
            return Ok(None);
        }
        let ports = (0..2 * count)
            .map(|_| free_port())
            .collect::<Outcome<Vec<_>>>()?;
        let (for_clients, for_peers) = ports.split_at(count);
        let all: Vec<String> = (1..)
            .zip(for_peers)
            .map(|(number, port)| format!("e{number}=http://127.0.0.1:{port}"))
            .collect();
        let mut members = Vec::new();
        for (number, (client, peer)) in (1..).zip(for_clients.iter().zip(for_peers)) {
            let (client, peer) = (
                format!("http://127.0.0.1:{client}"),
                format!("http://127.0.0.1:{peer}"),
            );
            let member = Command::new("etcd")
                .args(["--name", &format!("e{number}"), "--pre-vote"])
                .arg("--data-dir")
                .arg(home.join(format!("etcd{number}")))
                .args(["--listen-client-urls", &client])
                .args(["--advertise-client-urls", &client])
                .args(["--listen-peer-urls", &peer])
                .args(["--initial-advertise-peer-urls", &peer])
                .args(["--initial-cluster", &all.join(",")])
                .stdin(Stdio::null())
                .stdout(Stdio::null())
                .stderr(Stdio::null())
                .kill_on_drop(true)
                .spawn();
            let failed = |error| CliError::new(Code::File, format!("cannot start etcd: {error}"));
            members.push(member.map_err(failed)?);
        }
        let addresses = for_clients.iter().map(|port| format!("127.0.0.1:{port}"));
        Ok(Some(Self {
            addresses: addresses.collect(),
            members,
        }))
    }

    /// Processor time of all members so far, in seconds.
    pub(super) fn cpu_seconds(&self) -> f64 {
        let pids = self.members.iter().filter_map(Child::id);
        pids.map(crate::cpu_seconds_of).sum()
    }

    /// The leader's client address.
    ///
    /// # Errors
    /// `TIMED_OUT`.
    pub(super) async fn leader(&self) -> Outcome<String> {
        let begun = Instant::now();
        while begun.elapsed() < READY_TIMEOUT {
            for address in &self.addresses {
                let Ok(channel) = dial(address).await else {
                    continue;
                };
                let path = "/etcdserverpb.Maintenance/Status";
                let status: Result<StatusResponse, _> =
                    raw_call(channel, path, StatusRequest {}).await;
                if let Ok(StatusResponse { header, leader }) = status
                    && leader != 0
                    && header.is_some_and(|header| header.member_id == leader)
                {
                    return Ok(address.clone());
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Err(CliError::new(Code::TimedOut, "etcd did not elect a leader"))
    }
}
