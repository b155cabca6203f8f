//! Direct grants: the framework reads the free resources and places tasks without offers.
//!
//! This is optimistic scheduling, for schedulers that need the whole cluster's state. If another
//! framework takes the resources first, the launch is refused with their names and counted as a
//! conflict, and nothing starts. Most frameworks should use offers, which avoid such conflicts.
//!
//! ```no_run
//! # use mete_sdk::{Launch, Result, Session};
//! # async fn place(session: &Session, launch: Launch) -> Result<()> {
//! use mete_sdk::{Claim, Grant};
//!
//! let shape = Claim::cpus(2).memory_mib(512).shape()?;
//! let mut view = session.free().await?;
//! let emptiest = view.agents().max_by_key(|agent| agent.free.cpu).map(|agent| agent.agent);
//! if let Some(spot) = emptiest.and_then(|agent| view.take(agent, &shape)) {
//!     let verdicts = session.grant(Grant::new("dev")?.launch(spot, None, launch)).await?;
//!     // Refresh the view before placing refused launches again.
//!     session.refresh(&mut view).await?;
//! #   drop(verdicts);
//! }
//! # Ok(())
//! # }
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mete_model::{
    AgentId, ClaimId, Code, Constraints, Device, Resources, RolePath, RunId, Shape, Topology,
};
use mete_proto::framework::v1 as fw;

use crate::accept::{Accepting, LaunchVerdict, Mode, Place, Placed};
use crate::calls::invoke;
use crate::claims::Claim;
use crate::error::{Error, Result};
use crate::session::Session;
use crate::task::Launch;
use crate::wire;

/// An agent on which tasks may be started.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FreeAgent {
    /// The agent's id.
    pub agent: AgentId,
    /// Its node's name.
    pub node: String,
    /// The `host:port` of its node API; empty if it has none.
    pub node_address: String,
    /// The version of its topology.
    pub topology_epoch: u64,
    /// The resources that are not granted, offered or held for a ticket's beneficiary.
    pub free: Resources,
    /// All allocatable resources, including those in use.
    pub total: Resources,
    /// Its hardware topology; `None` if it is flat.
    pub topology: Option<Arc<Topology>>,
    /// All its devices with their attributes and health, including those in use.
    pub devices: Vec<Device>,
    /// Labels of the node.
    pub labels: BTreeMap<String, String>,
}

/// A snapshot of the free resources. It may already be stale; only a grant's verdict is final.
#[derive(Clone, Debug, Default)]
pub struct FreeView {
    revision: u64,
    agents: BTreeMap<AgentId, FreeAgent>,
    basis: String,
}

/// The resources for one task, taken from a view.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Spot {
    /// The agent that has the resources.
    pub agent: AgentId,
    /// The node's name.
    pub node: String,
    /// The address of the agent's node API; empty if it has none.
    pub node_address: String,
    /// The version of the agent's topology in the view.
    pub topology_epoch: u64,
    /// The exact resources that the task gets.
    pub resources: Resources,
}

impl FreeView {
    /// The revision of the master's log that the view reflects.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Agents in the order of their ids.
    pub fn agents(&self) -> impl Iterator<Item = &FreeAgent> {
        self.agents.values()
    }

    /// Looks up an agent. Returns `None` if no task can start on it.
    #[must_use]
    pub fn agent(&self, agent: AgentId) -> Option<&FreeAgent> {
        self.agents.get(&agent)
    }

    /// Subtracts one task of this shape from an agent in the view, by the allocator's rules.
    /// Returns `None` if it does not fit. [`FreeView::put_back`] undoes this; [`Session::refresh`]
    /// does so only if the master sends that agent again.
    pub fn take(&mut self, agent: AgentId, shape: &Shape) -> Option<Spot> {
        self.take_suitable(agent, shape, &Constraints::default())
    }

    /// Like [`FreeView::take`], with devices that match the claim's device constraints.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the claim is invalid.
    pub fn take_for(&mut self, agent: AgentId, claim: &Claim) -> Result<Option<Spot>> {
        Ok(self.take_suitable(agent, &claim.shape()?, &claim.terms()?.constraints))
    }

    fn take_suitable(
        &mut self,
        agent: AgentId,
        shape: &Shape,
        constraints: &Constraints,
    ) -> Option<Spot> {
        let entry = self.agents.get_mut(&agent)?;
        let suitable = constraints.suitable(shape, &entry.free, &entry.devices);
        let resources = mete_model::fit_on(shape, &suitable, entry.topology.as_deref()).ok()?;
        entry.free.subtract(&resources).ok()?;
        Some(Spot {
            agent,
            node: entry.node.clone(),
            node_address: entry.node_address.clone(),
            topology_epoch: entry.topology_epoch,
            resources,
        })
    }

    /// Returns an unused spot to the view.
    pub fn put_back(&mut self, spot: &Spot) {
        if let Some(entry) = self.agents.get_mut(&spot.agent) {
            entry.free.add(&spot.resources);
        }
    }

    /// Merges a page into the view and adds its agents to `seen`.
    fn add(&mut self, page: fw::ViewResponse, seen: &mut BTreeSet<AgentId>) -> Result<()> {
        for agent in page.agents {
            let id = wire::agent_from(&agent.agent_id).ok_or_else(|| {
                Error::Protocol("an entry in the list of free resources has no agent id".to_owned())
            })?;
            seen.insert(id);
            let free = FreeAgent {
                agent: id,
                node: agent.node,
                node_address: agent.node_address,
                topology_epoch: agent.topology_epoch,
                free: wire::resources_from(agent.free)?,
                total: match agent.total {
                    Some(total) => wire::resources_from(Some(total))?,
                    None => Resources::default(),
                },
                topology: wire::topology_from(agent.topology),
                devices: wire::devices_from(agent.devices),
                labels: agent.labels,
            };
            self.agents.insert(id, free);
        }
        for gone in page.gone.iter().filter_map(|id| wire::agent_from(id)) {
            self.agents.remove(&gone);
        }
        self.revision = page.revision;
        self.basis = page.basis;
        Ok(())
    }
}

/// A request to launch tasks for one role on resources that the framework chose.
#[derive(Clone, Debug)]
pub struct Grant {
    role: RolePath,
    mode: Mode,
    launches: Vec<Placed>,
    epochs: BTreeMap<AgentId, u64>,
}

impl Grant {
    /// Creates an empty grant charged to `role`. If one launch is refused, all are.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the role name is invalid.
    pub fn new(role: &str) -> Result<Self> {
        Ok(Self {
            role: RolePath::new(role)?,
            mode: Mode::All,
            launches: Vec::new(),
            epochs: BTreeMap::new(),
        })
    }

    /// Lets each launch succeed or fail independently. All launches must then be on one agent.
    #[must_use]
    pub fn each_alone(mut self) -> Self {
        self.mode = Mode::Each;
        self
    }

    /// Adds a task. With a claim, it counts against the claim and may use the claim's entitlement.
    /// Without one, it gets only resources that no one else is entitled to.
    #[must_use]
    pub fn launch(mut self, spot: Spot, claim: Option<ClaimId>, launch: Launch) -> Self {
        self.epochs.insert(spot.agent, spot.topology_epoch);
        self.launches.push(Placed {
            launch,
            claim,
            place: Some(Place {
                agent: Some(spot.agent),
                node: spot.node,
                node_address: spot.node_address,
                role: Some(self.role.clone()),
            }),
            resources: spot.resources,
        });
        self
    }

    /// The runs to launch, in order.
    pub fn runs(&self) -> impl Iterator<Item = &RunId> {
        self.launches.iter().map(|placed| &placed.launch.run)
    }
}

impl Session {
    /// Reads the free resources of all agents.
    ///
    /// # Errors
    /// As [`Session::accept`].
    pub async fn free(&self) -> Result<FreeView> {
        let mut view = FreeView::default();
        self.refresh(&mut view).await?;
        Ok(view)
    }

    /// Updates a view incrementally. The master sends only the agents that changed. Their entries
    /// are replaced, which restores any resources that were taken from them but not granted.
    ///
    /// # Errors
    /// As [`Session::accept`]. On error, the view may be stale or only partly updated.
    pub async fn refresh(&self, view: &mut FreeView) -> Result<()> {
        let mut request = fw::ViewRequest {
            since: view.basis.clone(),
            ..fw::ViewRequest::default()
        };
        let mut seen = BTreeSet::new();
        loop {
            let page = match invoke(&self.core, request.clone()).await {
                // A new leader cannot send changes since the old basis, so start over.
                Err(error) if error.code() == Some(Code::Compacted) => {
                    request = fw::ViewRequest::default();
                    seen.clear();
                    continue;
                }
                page => page?,
            };
            let (whole, next) = (page.whole, page.next_page_token.clone());
            view.add(page, &mut seen)?;
            if next.is_empty() {
                if whole {
                    view.agents.retain(|agent, _| seen.contains(agent));
                }
                return Ok(());
            }
            request.page_token = next;
        }
    }

    /// Launches tasks on resources that the framework chose and waits for the verdicts.
    ///
    /// # Errors
    /// As [`Session::accept`].
    pub async fn grant(&self, grant: Grant) -> Result<Vec<LaunchVerdict>> {
        self.begin_grant(grant).await?.await
    }

    /// Queues a grant in call order without waiting for its verdicts.
    ///
    /// # Errors
    /// As [`Session::accept`].
    pub async fn begin_grant(&self, grant: Grant) -> Result<Accepting> {
        let epochs = grant.epochs.into_iter();
        let (launches, specs) = crate::accept::launches_to_wire(&grant.launches);
        let request = fw::GrantRequest {
            header: None,
            role: grant.role.to_string(),
            launches,
            mode: grant.mode.to_wire().into(),
            specs,
            topology_epochs: epochs
                .map(|(agent, epoch)| (agent.to_string(), epoch))
                .collect(),
        };
        crate::accept::begin(&self.core, request, &grant.launches, &Place::default()).await
    }
}
