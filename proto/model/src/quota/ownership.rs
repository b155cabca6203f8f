//! Whether a running task is owned or borrowed.

use std::fmt;

use crate::RolePath;

/// The guarantee, if any, on which a task runs. Owners may preempt a borrowed task.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct Ownership {
    /// The role whose guarantee or nodes cover the task: its own or an ancestor. `None` = borrowed.
    pub owner: Option<RolePath>,
}

impl Ownership {
    /// That of a task which this role covers, or none.
    #[must_use]
    pub fn new(owner: Option<RolePath>) -> Self {
        Self { owner }
    }

    /// Whether some role covers the task.
    #[must_use]
    pub fn is_owned(&self) -> bool {
        self.owner.is_some()
    }
}

impl fmt::Display for Ownership {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.is_owned() { "owned" } else { "borrowed" })
    }
}
