//! Direct grants: the framework reads what is free, chooses itself, and takes it without an offer.
//!
//! For schedulers that must see everything before they decide. What somebody else takes meanwhile
//! is refused with its names and counted as a conflict; nothing was started then. Most frameworks
//! are better off with offers, which nobody takes from them.
//!
//! ```no_run
//! # use mete_sdk::{Launch, Result, Session};
//! # async fn place(session: &Session, launch: Launch) -> Result<()> {
//! use mete_sdk::{Claim, Grant};
//!
//! let shape = Claim::cpus(2).memory_mib(512).shape()?;
//! let mut view = session.free().await?;
//! let most = view.agents().max_by_key(|agent| agent.free.cpu).map(|agent| agent.agent);
//! if let Some(spot) = most.and_then(|agent| view.take(agent, &shape)) {
//!     let verdicts = session.grant(Grant::new("dev")?.launch(spot, None, launch)).await?;
//!     // What was refused is chosen again, from what has changed meanwhile.
//!     session.refresh(&mut view).await?;
//! #   drop(verdicts);
//! }
//! # Ok(())
//! # }
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mete_model::{AgentId, ClaimId, Code, Device, Resources, RolePath, RunId, Shape, Topology};
use mete_proto::framework::v1 as fw;

use crate::accept::{Accepting, LaunchVerdict, Mode, Place, Placed};
use crate::calls::ask;
use crate::error::{Error, Result};
use crate::session::Session;
use crate::task::Launch;
use crate::wire;

/// An agent on which tasks may be started.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FreeAgent {
    /// Which.
    pub agent: AgentId,
    /// Its node's name.
    pub node: String,
    /// Its node API, `host:port`; empty when there is none.
    pub node_address: String,
    /// Its topology.
    pub topology_epoch: u64,
    /// Neither granted, nor out on offer, nor kept for somebody who gets it back.
    pub free: Resources,
    /// All that may be granted there, whoever has it now.
    pub total: Resources,
    /// How its parts lie to each other; `None` = in one place.
    pub topology: Option<Arc<Topology>>,
    /// All its devices with their attributes and health, whoever has them now.
    pub devices: Vec<Device>,
    /// Labels of the node.
    pub labels: BTreeMap<String, String>,
}

/// What is free at one moment. Old the moment it is there: the verdict of a grant is the law.
#[derive(Clone, Debug, Default)]
pub struct FreeView {
    revision: u64,
    agents: BTreeMap<AgentId, FreeAgent>,
    basis: String,
}

/// Room for one task, by name, taken out of a view.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Spot {
    /// Where.
    pub agent: AgentId,
    /// The node's name.
    pub node: String,
    /// The node API of the agent; empty when there is none.
    pub node_address: String,
    /// The agent's topology in the view.
    pub topology_epoch: u64,
    /// Exactly what the task gets.
    pub resources: Resources,
}

impl FreeView {
    /// The point in the broker's log that it is of.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Agents in the order of their ids.
    pub fn agents(&self) -> impl Iterator<Item = &FreeAgent> {
        self.agents.values()
    }

    /// One agent; `None` when nothing can be started there.
    #[must_use]
    pub fn agent(&self, agent: AgentId) -> Option<&FreeAgent> {
        self.agents.get(&agent)
    }

    /// Takes room for a task of this shape out of an agent, by the rules of the broker's own
    /// allocator; `None` when it does not fit. [`FreeView::put_back`] and
    /// [`Session::refresh`] undo it.
    pub fn take(&mut self, agent: AgentId, shape: &Shape) -> Option<Spot> {
        let here = self.agents.get_mut(&agent)?;
        let resources = mete_model::fit_on(shape, &here.free, here.topology.as_deref()).ok()?;
        here.free.subtract(&resources).ok()?;
        Some(Spot {
            agent,
            node: here.node.clone(),
            node_address: here.node_address.clone(),
            topology_epoch: here.topology_epoch,
            resources,
        })
    }

    /// Gives room back that is not used after all.
    pub fn put_back(&mut self, spot: &Spot) {
        if let Some(here) = self.agents.get_mut(&spot.agent) {
            here.free.add(&spot.resources);
        }
    }

    /// Takes a page in; `seen` are the agents of a view that begins anew.
    fn add(&mut self, page: fw::ViewResponse, seen: &mut BTreeSet<AgentId>) -> Result<()> {
        for agent in page.agents {
            let id = wire::agent_from(&agent.agent_id)
                .ok_or_else(|| Error::Protocol("free room names no agent".to_owned()))?;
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

/// Tasks on room that the framework has chosen itself, for one role.
#[derive(Clone, Debug)]
pub struct Grant {
    role: RolePath,
    mode: Mode,
    launches: Vec<Placed>,
    epochs: BTreeMap<AgentId, u64>,
}

impl Grant {
    /// An empty one that this role is charged for. One refused launch refuses all.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the role cannot have this name.
    pub fn new(role: &str) -> Result<Self> {
        Ok(Self {
            role: RolePath::new(role)?,
            mode: Mode::All,
            launches: Vec::new(),
            epochs: BTreeMap::new(),
        })
    }

    /// Each launch stands alone. Then all have to be on one agent.
    #[must_use]
    pub fn each_alone(mut self) -> Self {
        self.mode = Mode::Each;
        self
    }

    /// Adds a task. With a claim it counts for it, and may use what the claim is entitled to;
    /// without one it gets only what is due to nobody else.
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

    /// What it launches, in order.
    pub fn runs(&self) -> impl Iterator<Item = &RunId> {
        self.launches.iter().map(|placed| &placed.launch.run)
    }
}

impl Session {
    /// Reads what is free on all agents.
    ///
    /// # Errors
    /// As [`Session::accept`].
    pub async fn free(&self) -> Result<FreeView> {
        let mut view = FreeView::default();
        self.refresh(&mut view).await?;
        Ok(view)
    }

    /// Brings a view up to date; only what has changed is sent. What was taken out of it and is not
    /// granted is in it again.
    ///
    /// # Errors
    /// As [`Session::accept`]; the view is as old as before then, or older in parts.
    pub async fn refresh(&self, view: &mut FreeView) -> Result<()> {
        let mut request = fw::ViewRequest {
            since: view.basis.clone(),
            ..fw::ViewRequest::default()
        };
        let mut seen = BTreeSet::new();
        loop {
            let page = match ask(&self.core, request.clone()).await {
                // Another leader counts anew.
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

    /// Launches on what the framework has chosen itself, and waits for the verdicts.
    ///
    /// # Errors
    /// As [`Session::accept`].
    pub async fn grant(&self, grant: Grant) -> Result<Vec<LaunchVerdict>> {
        self.begin_grant(grant).await?.await
    }

    /// Gives a grant its place in the order of calls; its verdicts come later.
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
