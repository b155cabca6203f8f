//! Groups of containers on a node: how they are, what belongs to them and passes no master, and
//! streams to them in the container runtime's own protocol.
//!
//! States, files and uses are told in the messages of the wire, so that nothing of them is lost on
//! the way.

use std::collections::BTreeMap;
use std::time::Duration;

use mete_model::{Code, Container, GroupSize, RunId, Span};
use mete_proto::convert::{At, Faults, read_group_size};
use mete_proto::node::v1 as pb;
use mete_proto::node::v1::group_service_client::GroupServiceClient;
pub use mete_proto::node::v1::{
    ClaimUse, ContainerSupplies, DeviceHealth, DriverClaim, GroupState, GroupUse, RegistryLogin,
    ResourceUse, SuppliedFile, TunnelAttach, TunnelExec, UsageResponse, VolumeFiles,
};
pub use mete_proto::types::v1::{ContainerPhase, ContainerState, RunRef};
use tokio::io::{DuplexStream, duplex, split};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{StreamExt, once};
use tonic::transport::Channel;

use super::NodeClient;
use super::sessions::{LONGEST_PIECE, MOST_PIECES, down, reference, refused, up};
use crate::core::Backoff;
use crate::error::{Error, Reason, Result};

/// The limits that are in force for a group; `None` = its agent cannot change them.
#[must_use]
pub fn size_of(state: &GroupState) -> Option<GroupSize> {
    read_group_size(state.size.clone()?, At::root("size"), &mut Faults::new())
}

/// What belongs to a group and passes no master; each time all of it.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Supplies {
    /// For each volume that is supplied.
    pub volumes: Vec<VolumeFiles>,
    /// By the container's name.
    pub containers: BTreeMap<String, ContainerSupplies>,
    /// For its images.
    pub logins: Vec<RegistryLogin>,
    /// What DRA drivers on the node prepare before it begins; the same each time.
    pub claims: Vec<DriverClaim>,
    /// Who joins the group while it runs.
    pub guests: Vec<Guest>,
    /// How long the run may take from its beginning; zero = as long as it wants, `None` = what was
    /// said before.
    pub time_limit: Option<Span>,
    /// By the container's name: its image from now on. One that runs in another begins anew.
    pub images: BTreeMap<String, String>,
}

/// A container that joins a group to look at it. It begins once, when the others have begun, and
/// its end ends nothing. From then on it is as it was when it was named first.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Guest {
    /// Its name is no other container's of the group.
    pub container: Container,
    /// The container whose processes it sees, by name; empty = those that others of the group see.
    pub beside: String,
}

/// What a stream to a group is for. A container without a name is the first.
#[derive(Clone, Debug, PartialEq)]
pub enum Tunnel {
    /// A command beside a container.
    Exec(pb::TunnelExec),
    /// Its own input and output.
    Attach(pb::TunnelAttach),
    /// Ports on which the group listens; none where the protocol names them later.
    Ports(Vec<u16>),
}

/// A stream to the container runtime's own server.
#[derive(Debug)]
pub struct Opened {
    /// What has to be asked for there, once: `http://host:port/path`.
    pub url: String,
    /// The connection to it.
    pub stream: DuplexStream,
}

/// How the groups of a framework are on one node, as they change. A connection that breaks is made
/// again, and then all of them are told anew.
#[derive(Debug)]
pub struct Groups {
    node: NodeClient,
    request: pb::GroupsRequest,
    stream: Option<tonic::Streaming<GroupState>>,
    backoff: Backoff,
}

impl Groups {
    /// The next state; `None` when the one run that was asked for is over.
    ///
    /// # Errors
    /// [`Error::Unavailable`] each time the node cannot be reached: calling again tries again,
    /// after a growing pause. [`Error::Refused`] when it does not have the run, or is of a release
    /// without groups.
    pub async fn next(&mut self) -> Result<Option<GroupState>> {
        let told = self.read().await;
        match &told {
            Ok(_) => self.backoff.reset(),
            Err(Error::Unavailable(_)) => {
                self.stream = None;
                tokio::time::sleep(self.backoff.next()).await;
            }
            Err(_) => self.stream = None,
        }
        told
    }

    async fn read(&mut self) -> Result<Option<GroupState>> {
        let stream = match &mut self.stream {
            Some(stream) => stream,
            None => {
                let answer = self.node.groups_client().await?;
                let answer = { answer }.groups(self.request.clone()).await;
                let opened = answer.map_err(|status| refused(&status))?.into_inner();
                self.stream.insert(opened)
            }
        };
        let told = stream.message().await.map_err(|status| refused(&status))?;
        if told.is_none() && self.request.run.is_none() {
            let text = "the agent has ended the list of its groups";
            return Err(Error::Unavailable(Reason::new(Code::Unreachable, text)));
        }
        Ok(told)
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

    /// Gives a run of containers its files, variables and logins, and lets it begin. Every call
    /// names all of them. It may come before the launch has reached the node, by some seconds.
    ///
    /// # Errors
    /// [`Error::Refused`] with `INVALID`, or `NOT_FOUND` when the run is not there;
    /// [`Error::Unavailable`] when asking again may help.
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
        answer.map(drop).map_err(|status| refused(&status))
    }

    /// How all groups of a framework are, now and whenever one changes.
    #[must_use]
    pub fn groups(&self, framework_id: &str) -> Groups {
        Groups {
            node: self.clone(),
            request: pb::GroupsRequest {
                framework_id: framework_id.to_owned(),
                run: None,
            },
            stream: None,
            backoff: Backoff::default(),
        }
    }

    /// How one group is, until it is over. Of one that is over the last state is told as long as
    /// its logs are there.
    #[must_use]
    pub fn group(&self, framework_id: &str, run: &RunId) -> Groups {
        let mut groups = self.groups(framework_id);
        groups.request.run = Some(mete_proto::convert::write_run(run));
        groups
    }

    /// What the node and the groups of a framework use now.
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
            .map_err(|status| refused(&status))
    }

    /// Opens a stream to the container runtime's own server. Whoever speaks its protocol (SPDY or
    /// WebSockets) asks there for [`Opened::url`].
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
        let (sender, receiver) = mpsc::channel(MOST_PIECES);
        let data = ReceiverStream::new(receiver).map(pb::tunnel_request::What::Data);
        let requests = once(begin).chain(data);
        let requests = requests.map(|what| pb::TunnelRequest { what: Some(what) });
        let answer = self.groups_client().await?.tunnel(requests).await;
        let mut outputs = answer.map_err(|status| refused(&status))?.into_inner();
        let first = tokio::time::timeout(Duration::from_secs(30), outputs.message()).await;
        let first = first
            .unwrap_or(Ok(None))
            .map_err(|status| refused(&status))?;
        let Some(pb::forward_output::What::Url(url)) = first.and_then(|first| first.what) else {
            return Err(Error::Protocol("a stream without an address".to_owned()));
        };
        let (stream, ours) = duplex(LONGEST_PIECE);
        let (reading, writing) = split(ours);
        tokio::spawn(async move { tokio::join!(up(reading, sender), down(outputs, writing)) });
        Ok(Opened { url, stream })
    }
}
