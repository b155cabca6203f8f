//! An offer: resources of one agent that a framework may accept until they expire. The launch is
//! validated again when it is committed, so an offer guarantees nothing.

use serde::{Deserialize, Serialize};

use crate::ids::{AgentId, ClaimId, FrameworkId, OfferId, RolePath};
use crate::resources::Resources;
use crate::time::Timestamp;

/// An outstanding offer, as the leader and the SDK track it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offer {
    /// The id, valid only in the leader's term.
    pub id: OfferId,
    /// The framework that may accept it.
    pub framework: FrameworkId,
    /// The role that is charged.
    pub role: RolePath,
    /// The claim it was carved for; `None` for a plain offer.
    pub claim: Option<ClaimId>,
    /// How many tasks of the claim's shape it carries; 0 for a plain offer.
    pub slots: u32,
    /// The first offer of its bundle, if any. A bundle is accepted, declined or rescinded as a
    /// whole.
    pub bundle: Option<OfferId>,
    /// The agent that has the resources.
    pub agent: AgentId,
    /// The agent's topology epoch when the offer was made.
    pub topology_epoch: u64,
    /// The amounts, cores and devices.
    pub resources: Resources,
    /// When it was made.
    pub made: Timestamp,
    /// When it expires.
    pub expires: Timestamp,
}
