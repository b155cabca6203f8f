//! Environments and scripts that jobs share, in memory and in the store.
//!
//! A payload is an encoded `JobSpec` with one of these fields. A job's payloads are fixed at its
//! submission, so the store never has a job without them.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use mete_proto::batch::v1::JobSpec;
use prost::Message as _;

/// The key prefix. It sorts before the jobs, so payloads are written first. An older release does
/// not know it, and refuses to load the queue instead of starting jobs without their scripts.
pub(crate) const PREFIX: &str = "job/-/shared/";

/// The SHA-256 hash of a payload.
pub(crate) type Hash = [u8; 32];

pub(crate) fn key(hash: &[u8]) -> Vec<u8> {
    let hex: String = hash.iter().map(|it| format!("{it:02x}")).collect();
    format!("{PREFIX}{hex}").into_bytes()
}

#[derive(Debug)]
pub(crate) struct Payload {
    pub hash: Hash,
    pub bytes: Box<[u8]>,
}

impl Payload {
    pub(crate) fn new(bytes: &[u8]) -> Self {
        let mut hash = Hash::default();
        hash.copy_from_slice(ring::digest::digest(&ring::digest::SHA256, bytes).as_ref());
        let bytes = bytes.into();
        Self { hash, bytes }
    }

    pub(crate) fn key(&self) -> Vec<u8> {
        key(&self.hash)
    }

    /// Its size in the store.
    pub(crate) fn stored_bytes(&self) -> u64 {
        (PREFIX.len() + 2 * self.hash.len() + self.bytes.len()) as u64
    }

    /// Loading has checked the hash, so the bytes are those that were encoded.
    pub(crate) fn spec(&self) -> JobSpec {
        JobSpec::decode(&*self.bytes).unwrap_or_default()
    }
}

/// The parts of a job's spec that are kept outside it.
#[derive(Clone, Debug, Default)]
pub(crate) struct SharedParts {
    /// Later variables override earlier ones, and the parts of a script are joined.
    pub payloads: Vec<Arc<Payload>>,
    /// The script may be in several payloads.
    pub has_split_script: bool,
    /// Variables of the payloads that the job does not have.
    pub unset: Vec<String>,
}

impl SharedParts {
    /// The spec as it was submitted.
    pub(crate) fn complete<'a>(&self, spec: &'a JobSpec) -> Cow<'a, JobSpec> {
        if self.payloads.is_empty() {
            return Cow::Borrowed(spec);
        }
        let (mut spec, mut environment) = (spec.clone(), BTreeMap::new());
        for mut part in self.payloads.iter().map(|it| it.spec()) {
            environment.append(&mut part.environment);
            spec.script = [&*spec.script, &*part.script].concat().into();
        }
        environment.retain(|name, _| !self.unset.contains(name));
        environment.append(&mut spec.environment);
        spec.environment = environment;
        Cow::Owned(spec)
    }
}
