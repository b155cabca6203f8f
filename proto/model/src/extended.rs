//! Pairs a released struct with its [details](crate::details).

use std::ops::{Deref, DerefMut};

use serde::{Deserialize, Serialize};

/// A released struct, to which it dereferences, and its details.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Extended<T, D> {
    /// All that older releases know.
    #[serde(flatten)]
    pub base: T,
    /// The newer fields.
    #[serde(flatten)]
    pub details: D,
}

impl<T, D: Default> From<T> for Extended<T, D> {
    fn from(base: T) -> Self {
        Self {
            base,
            details: D::default(),
        }
    }
}

impl<T, D> Deref for Extended<T, D> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.base
    }
}

impl<T, D> DerefMut for Extended<T, D> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.base
    }
}
