//! What a framework says that preempting a task would cost.

/// Advice for the masters' choice of victims. The default is a task that runs again from its start.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub struct PreemptionCost {
    /// The task would not run again, or must not be disrupted now. It still yields to owners.
    pub protected: bool,
    /// Lower goes first. Priorities compare only within a role.
    pub priority: i32,
    /// The live tasks of one framework and role that name the same group end together. A name has
    /// 1 to [`Self::MAX_GROUP_LEN`] bytes and no control characters.
    pub group: Option<String>,
    /// Ending the task loses none of the work that it has done.
    pub keeps_work: bool,
}

impl PreemptionCost {
    /// Bytes of a group's name.
    pub const MAX_GROUP_LEN: usize = 256;

    /// Sets whether the task is protected.
    #[must_use]
    pub fn protected(mut self, protected: bool) -> Self {
        self.protected = protected;
        self
    }

    /// Sets the priority.
    #[must_use]
    pub fn priority(mut self, priority: i32) -> Self {
        self.priority = priority;
        self
    }

    /// Sets the group that ends with the task.
    #[must_use]
    pub fn group(mut self, group: impl Into<String>) -> Self {
        self.group = Some(group.into());
        self
    }

    /// Sets whether the task keeps its work.
    #[must_use]
    pub fn keeps_work(mut self, keeps_work: bool) -> Self {
        self.keeps_work = keeps_work;
        self
    }
}
