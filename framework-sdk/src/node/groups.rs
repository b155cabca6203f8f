//! Container groups on a node: their state, their secrets and projected files, and tunnels to the
//! container runtime's streaming server. Secrets and files never pass through a master.
//!
//! States, files and usage are exposed as protobuf messages, so no field is lost in conversion.

use std::collections::BTreeMap;
use std::time::Duration;

use mete_common::Backoff;
use mete_model::{Code, Container, GroupSize, RunId, Span};
use mete_proto::convert::{At, Faults, read_group_size};
use mete_proto::node::v1 as pb;
use mete_proto::node::v1::group_service_client::GroupServiceClient;
pub use mete_proto::node::v1::{
    ClaimUse, ContainerSupplies, DeviceHealth, DriverClaim, GroupState, GroupUse, NodeHealth,
    RegistryLogin, ResourceUse, SuppliedFile, TunnelAttach, TunnelExec, UsageResponse, VolumeFiles,
};
pub use mete_proto::types::v1::{ContainerPhase, ContainerState, RunRef};
use tokio::io::{DuplexStream, duplex, split};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{StreamExt, once};
use tonic::transport::Channel;

use super::NodeClient;
use super::sessions::{
    MAX_CHUNK_BYTES, MAX_QUEUED_CHUNKS, copy_from_node, copy_to_node, node_error, reference,
};
use crate::core::backoff;
use crate::error::{Error, Reason, Result};

/// The limits in force for a group, or `None` if its agent cannot change them.
#[must_use]
pub fn size_of(state: &GroupState) -> Option<GroupSize> {
    read_group_size(state.size.clone()?, At::root("size"), &mut Faults::new())
}

/// A group's secrets, files and other data that bypass the masters. Always sent in full.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Supplies {
    /// The files of each supplied volume.
    pub volumes: Vec<VolumeFiles>,
    /// Per-container data, by container name.
    pub containers: BTreeMap<String, ContainerSupplies>,
    /// Registry credentials for the group's images.
    pub logins: Vec<RegistryLogin>,
    /// The claims that DRA drivers prepare before the group starts. Must be the same in every call.
    pub claims: Vec<DriverClaim>,
    /// Ephemeral containers to add to the running group.
    pub guests: Vec<Guest>,
    /// The run's time limit, from its start. Zero means no limit; `None` keeps the previous value.
    pub time_limit: Option<Span>,
    /// New images, by container name. A container that runs a different image is restarted.
    pub images: BTreeMap<String, String>,
}

/// An ephemeral container for inspecting a group. It starts once, after the other containers, and
/// its exit does not affect them. Later changes to its definition are ignored.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Guest {
    /// The container. Its name must be unique within the group.
    pub container: Container,
    /// The container whose processes it sees; empty for those that the group's containers see.
    pub beside: String,
}

/// The purpose of a tunnel to a group. An empty container name selects the first container.
#[derive(Clone, Debug, PartialEq)]
pub enum Tunnel {
    /// Executes a command in a container.
    Exec(pb::TunnelExec),
    /// Attaches to a container's input and output.
    Attach(pb::TunnelAttach),
    /// Forwards these ports of the group; empty if the protocol names them later.
    Ports(Vec<u16>),
}

/// An open tunnel to the container runtime's streaming server.
#[derive(Debug)]
pub struct Opened {
    /// The single-use URL to request over the tunnel: `http://host:port/path`.
    pub url: String,
    /// The connection to the server.
    pub stream: DuplexStream,
}

/// A watch on the state of a framework's groups on one node. After a broken connection it
/// reconnects and reports all of them again.
#[derive(Debug)]
pub struct Groups {
    node: NodeClient,
    request: pb::GroupsRequest,
    stream: Option<tonic::Streaming<GroupState>>,
    backoff: Backoff,
}

impl Groups {
    /// Returns the next state, or `None` when a watch on a single run ends with that run.
    ///
    /// # Errors
    /// [`Error::Unavailable`] each time the node is unreachable; the next call retries, with
    /// backoff. [`Error::Refused`] if the agent does not have the run or is too old for groups.
    pub async fn next(&mut self) -> Result<Option<GroupState>> {
        let state = self.read().await;
        match &state {
            Ok(_) => self.backoff.reset(),
            Err(Error::Unavailable(_)) => {
                self.stream = None;
                tokio::time::sleep(self.backoff.next_delay()).await;
            }
            Err(_) => self.stream = None,
        }
        state
    }

    async fn read(&mut self) -> Result<Option<GroupState>> {
        let stream = match &mut self.stream {
            Some(stream) => stream,
            None => {
                let answer = self.node.groups_client().await?;
                let answer = { answer }.groups(self.request.clone()).await;
                let opened = answer.map_err(|status| node_error(&status))?.into_inner();
                self.stream.insert(opened)
            }
        };
        let state = stream
            .message()
            .await
            .map_err(|status| node_error(&status))?;
        if state.is_none() && self.request.run.is_none() {
            let text = "the agent closed the stream of container states";
            return Err(Error::Unavailable(Reason::new(Code::Unreachable, text)));
        }
        Ok(state)
    }
}

fn write_guest(guest: &Guest) -> pb::Guest {
    pb::Guest {
        container: Some(mete_proto::convert::write_container(&guest.container)),
        beside: guest.beside.clone(),
    }
}

impl NodeClient {
    async fn groups_client(&self) -> Result<GroupServiceClient<Channel>> {
        Ok(GroupServiceClient::new(self.channel().await?))
    }

    /// Sends a group its files, variables and registry credentials, which lets it start. Every call
    /// carries the full set. It may arrive a few seconds before the launch reaches the node.
    ///
    /// # Errors
    /// [`Error::Refused`] with `INVALID`, or with `NOT_FOUND` if the agent does not have the run.
    /// [`Error::Unavailable`] if a retry may succeed.
    pub async fn supply(&self, framework_id: &str, run: &RunId, supplies: Supplies) -> Result<()> {
        let request = pb::SupplyRequest {
            run: Some(reference(framework_id, run)),
            volumes: supplies.volumes,
            containers: supplies.containers,
            logins: supplies.logins,
            claims: supplies.claims,
            images: supplies.images,
            guests: supplies.guests.iter().map(write_guest).collect(),
            time_limit_ms: supplies.time_limit.map(|limit| limit.0),
        };
        let answer = self.groups_client().await?.supply(request).await;
        answer.map(drop).map_err(|status| node_error(&status))
    }

    /// Watches all groups of a framework: reports their current state, then every change.
    #[must_use]
    pub fn groups(&self, framework_id: &str) -> Groups {
        Groups {
            node: self.clone(),
            request: pb::GroupsRequest {
                framework_id: framework_id.to_owned(),
                run: None,
            },
            stream: None,
            backoff: backoff(),
        }
    }

    /// Watches one group until it ends. An ended group's final state remains available for as long
    /// as its logs do.
    #[must_use]
    pub fn group(&self, framework_id: &str, run: &RunId) -> Groups {
        let mut groups = self.groups(framework_id);
        groups.request.run = Some(mete_proto::convert::write_run(run));
        groups
    }

    /// Returns the current resource usage of the node and of a framework's groups.
    ///
    /// # Errors
    /// As [`NodeClient::supply`].
    pub async fn usage(&self, framework_id: &str) -> Result<UsageResponse> {
        let request = pb::UsageRequest {
            framework_id: framework_id.to_owned(),
        };
        let answer = self.groups_client().await?.usage(request).await;
        answer
            .map(tonic::Response::into_inner)
            .map_err(|status| node_error(&status))
    }

    /// Watches the node's health. The agent reports at once, after each change, and about every ten
    /// seconds.
    ///
    /// # Errors
    /// The agent is unreachable or too old.
    pub async fn health(&self) -> Result<tonic::Streaming<NodeHealth>> {
        let answer = self
            .groups_client()
            .await?
            .health(pb::HealthRequest {})
            .await;
        answer
            .map(tonic::Response::into_inner)
            .map_err(|status| node_error(&status))
    }

    /// Opens a tunnel to the container runtime's streaming server. The caller then requests
    /// [`Opened::url`] in the server's protocol (SPDY or WebSockets).
    ///
    /// # Errors
    /// As [`NodeClient::exec`].
    pub async fn tunnel(&self, framework_id: &str, run: &RunId, to: Tunnel) -> Result<Opened> {
        let to = match to {
            Tunnel::Exec(exec) => pb::tunnel_begin::To::Exec(exec),
            Tunnel::Attach(attach) => pb::tunnel_begin::To::Attach(attach),
            Tunnel::Ports(ports) => pb::tunnel_begin::To::Ports(pb::TunnelPorts {
                ports: ports.into_iter().map(u32::from).collect(),
            }),
        };
        let begin = pb::tunnel_request::What::Begin(pb::TunnelBegin {
            run: Some(reference(framework_id, run)),
            to: Some(to),
        });
        let (sender, receiver) = mpsc::channel(MAX_QUEUED_CHUNKS);
        let data = ReceiverStream::new(receiver).map(pb::tunnel_request::What::Data);
        let requests = once(begin).chain(data);
        let requests = requests.map(|what| pb::TunnelRequest { what: Some(what) });
        let answer = self.groups_client().await?.tunnel(requests).await;
        let mut outputs = answer.map_err(|status| node_error(&status))?.into_inner();
        let first = tokio::time::timeout(Duration::from_secs(30), outputs.message()).await;
        let first = first
            .unwrap_or(Ok(None))
            .map_err(|status| node_error(&status))?;
        let Some(pb::forward_output::What::Url(url)) = first.and_then(|first| first.what) else {
            return Err(Error::Protocol(
                "the agent did not send the streaming URL for the tunnel".to_owned(),
            ));
        };
        let (stream, ours) = duplex(MAX_CHUNK_BYTES);
        let (reading, writing) = split(ours);
        mete_client::spawn(async move {
            tokio::join!(
                copy_to_node(reading, sender),
                copy_from_node(outputs, writing)
            )
        });
        Ok(Opened { url, stream })
    }
}
