//! Checks a job's time and size.

use super::{JobRules, Key, Measure, Rules, Violation};
use crate::Span;
use crate::quota::{Band, Charge, Kind};

/// The size of one job: an element of an array, or a whole gang.
#[derive(Clone, Debug, Default)]
pub struct JobSize {
    /// The sum over its nodes.
    pub total: Charge,
    /// The most on one node.
    pub per_node: Charge,
    /// Its nodes, or the members of a gang.
    pub nodes: u64,
}

impl JobSize {
    /// The size of a job with so many equal tasks.
    #[must_use]
    pub fn of_tasks(task: &Charge, tasks: u64) -> Self {
        let total = task.iter();
        let total = total.map(|(kind, it)| (kind.clone(), it.saturating_mul(tasks)));
        Self {
            total: total.collect(),
            per_node: task.clone(),
            nodes: tasks,
        }
    }

    fn get(&self, measure: &Measure) -> u64 {
        match measure {
            Measure::Resource(kind) => self.total.get(kind),
            Measure::Nodes => self.nodes,
            Measure::Jobs | Measure::Queued | Measure::Pods | Measure::Billing => 0,
        }
    }
}

impl JobRules<'_> {
    /// Checks a job that states no memory and has no default. It could use any amount, and no
    /// maximum or cap would count it.
    ///
    /// # Errors
    /// A rule that limits memory.
    pub fn check_unlimited_memory(&self) -> Result<(), Violation> {
        let memory = Measure::Resource(Kind::Memory);
        let keys = [
            Key::MaxJob,
            Key::MaxPerNode,
            Key::Cap,
            Key::CapPerUser,
            Key::CapPerRole,
        ];
        for (table, key) in self.tables.iter().flat_map(|it| keys.map(|key| (*it, key))) {
            if self.limits(table, key).any(|it| *it.0 == memory) {
                let fault = "limits memory, so the job must state how much it needs";
                return Err(Violation {
                    measure: Some(memory),
                    ..Violation::new(table.0, key, fault)
                });
            }
        }
        Ok(())
    }

    /// Checks a job that asks not to be preempted. A queue for spare capacity often has looser
    /// limits, and preemption is their price.
    ///
    /// # Errors
    /// A rule that says `preemptible = true`, or else one that lowers the job's band.
    pub fn check_no_reclaim(&self) -> Result<(), Violation> {
        let stated = |key| self.tables.iter().find(|it| it.1.has(key));
        let rule = match stated(Key::Preemptible) {
            Some((scope, _)) => self.is_preemptible().then_some((scope, Key::Preemptible)),
            None => stated(Key::Band)
                .filter(|_| self.band(None) < Some(Band::default()))
                .map(|(scope, _)| (scope, Key::Band)),
        };
        let fault = "has only preemptible jobs, so the job cannot have no_reclaim";
        rule.map_or(Ok(()), |(scope, key)| {
            Err(Violation::new(scope, key, fault))
        })
    }

    /// Checks a time limit; `None` is no limit.
    ///
    /// # Errors
    /// The lowest maximum, if the limit is above it.
    pub fn check_time(&self, limit: Option<Span>) -> Result<(), Violation> {
        match self.lowest(Rules::time, Key::MaxTime) {
            Some((max, scope)) if limit.is_none_or(|it| it > max) => {
                let wanted = limit.map_or("no limit".to_owned(), |it| it.to_string());
                let fault = format!("allows at most {max}, but the job asks for {wanted}");
                Err(Violation::new(scope, Key::MaxTime, &fault))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Checks the job's size, and that it would fit under every cap if nothing else ran. A cap of
    /// zero running jobs only pauses them.
    ///
    /// # Errors
    /// The first bound that it breaks.
    pub fn check_size(&self, size: &JobSize) -> Result<(), Violation> {
        let on_node = JobSize::of_tasks(&size.per_node, 1);
        let bounds = [
            (Key::MinJob, size, "needs at least", "per job"),
            (Key::MaxJob, size, "allows at most", "per job"),
            (Key::MaxPerNode, &on_node, "allows at most", "per node"),
        ];
        for table in &self.tables {
            for (key, size, verb, each) in bounds {
                for (measure, bound) in self.limits(*table, key) {
                    let wanted = size.get(measure);
                    if wanted != bound && (wanted < bound) == (key == Key::MinJob) {
                        let [bound, wanted] = [bound, wanted].map(|it| measure.amount(it));
                        let fault = format!("{verb} {bound} {each}, but the job asks for {wanted}");
                        return Err(Violation {
                            measure: Some(measure.clone()),
                            ..Violation::new(table.0, key, &fault)
                        });
                    }
                }
            }
        }
        for (cap, limits) in self.caps() {
            if let Some((measure, limit)) = limits.into_iter().find(|it| size.get(&it.0) > it.1) {
                return Err(Violation::from(super::CapExcess {
                    wanted: size.get(&measure),
                    cap,
                    measure,
                    limit,
                    used: 0,
                }));
            }
        }
        Ok(())
    }
}
