//! Maps checkpoint record kinds to protobuf messages.

use mete_proto::internal::v1::{
    CheckpointAcknowledged, CheckpointAgent, CheckpointAllocations, CheckpointDevices,
    CheckpointForget, CheckpointKill, CheckpointRun, CheckpointUpdate,
};
use prost::Message;

use super::Record;

/// A decoded record.
#[derive(Debug, Clone, PartialEq)]
pub enum Entry {
    /// Kind 1: a run and its phase; replaces an earlier one of the same run.
    Run(Box<CheckpointRun>),
    /// Kind 2: a status that the masters have not acknowledged.
    Update(Box<CheckpointUpdate>),
    /// Kind 3: the masters have acknowledged all statuses up to a sequence number.
    Acknowledged(CheckpointAcknowledged),
    /// Kind 4: a pending kill.
    Kill(CheckpointKill),
    /// Kind 5: deletes everything about a run.
    Forget(CheckpointForget),
    /// Kind 6: the agent's own state.
    Agent(CheckpointAgent),
    /// Kind 7: the plugins' `Allocate` replies for a run's devices.
    Allocations(CheckpointAllocations),
    /// Kind 8: the devices that plugins reported.
    Devices(CheckpointDevices),
    /// A record that this version cannot decode. It is preserved unchanged.
    Unknown(Record),
}

impl Entry {
    /// Encodes the entry.
    #[must_use]
    pub fn to_record(&self) -> Record {
        let (kind, payload) = match self {
            Self::Run(message) => (1, message.encode_to_vec()),
            Self::Update(message) => (2, message.encode_to_vec()),
            Self::Acknowledged(message) => (3, message.encode_to_vec()),
            Self::Kill(message) => (4, message.encode_to_vec()),
            Self::Forget(message) => (5, message.encode_to_vec()),
            Self::Agent(message) => (6, message.encode_to_vec()),
            Self::Allocations(message) => (7, message.encode_to_vec()),
            Self::Devices(message) => (8, message.encode_to_vec()),
            Self::Unknown(record) => return record.clone(),
        };
        Record { kind, payload }
    }

    /// Decodes a record. One that cannot be decoded becomes [`Entry::Unknown`].
    #[must_use]
    pub fn from_record(record: &Record) -> Self {
        let bytes = record.payload.as_slice();
        let entry = match record.kind {
            1 => CheckpointRun::decode(bytes).map(|message| Self::Run(Box::new(message))),
            2 => CheckpointUpdate::decode(bytes).map(|message| Self::Update(Box::new(message))),
            3 => CheckpointAcknowledged::decode(bytes).map(Self::Acknowledged),
            4 => CheckpointKill::decode(bytes).map(Self::Kill),
            5 => CheckpointForget::decode(bytes).map(Self::Forget),
            6 => CheckpointAgent::decode(bytes).map(Self::Agent),
            7 => CheckpointAllocations::decode(bytes).map(Self::Allocations),
            8 => CheckpointDevices::decode(bytes).map(Self::Devices),
            _ => return Self::Unknown(record.clone()),
        };
        entry.unwrap_or_else(|_| Self::Unknown(record.clone()))
    }

    /// The topology epoch, if this is an agent record.
    pub(super) fn epoch_of(record: &Record) -> Option<u64> {
        let is_agent = record.kind == 6;
        let agent = is_agent.then(|| CheckpointAgent::decode(record.payload.as_slice()));
        Some(agent?.ok()?.topology_epoch)
    }
}
