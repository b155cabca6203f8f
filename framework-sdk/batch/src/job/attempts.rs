//! What a job records about its attempts. It takes no room in a job that has had none, which is most of
//! a long queue.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Deref, DerefMut};
use std::sync::LazyLock;

use mete_proto::batch::v1 as wire;

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Records {
    /// The most recent attempts that were followed by another.
    pub past: Vec<wire::PastAttempt>,
    /// The last attempts that were warned of their eviction.
    pub warned: Vec<wire::Warned>,
    /// The positions of running elements that run again however their attempt ends.
    pub requeued: BTreeSet<usize>,
    /// The running attempts that are or were suspended.
    pub suspensions: Vec<wire::Suspension>,
    /// These three are as in [`wire::JobRecord`].
    pub saved_at_ms: BTreeMap<u32, u64>,
    pub losses: u32,
    pub lost_ms: u64,
    /// The nodes that its claim excludes because of failures there. Not stored.
    pub avoided: BTreeSet<String>,
    /// Why, for its user.
    pub avoids: Box<str>,
}

/// [`Records`] that are allocated when they are first changed.
#[derive(Clone, Debug, Default)]
pub(crate) struct Attempts(Option<Box<Records>>);

static EMPTY: LazyLock<Records> = LazyLock::new(Records::default);

impl From<Records> for Attempts {
    fn from(records: Records) -> Self {
        Self((records != *EMPTY).then(|| Box::new(records)))
    }
}

impl Deref for Attempts {
    type Target = Records;

    fn deref(&self) -> &Records {
        self.0.as_deref().unwrap_or(&EMPTY)
    }
}

impl DerefMut for Attempts {
    fn deref_mut(&mut self) -> &mut Records {
        self.0.get_or_insert_default()
    }
}
