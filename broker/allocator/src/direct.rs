//! Checks direct grants, which frameworks take without offers, against the same quota and
//! reservations as a round.
//!
//! A task with a claim may use what the claim would get in any pass. One without a claim may use
//! only its role's nodes and what no other role is entitled to. The caller checks that the
//! resources are free on the agent.

use mete_model::quota::{Charge, Kind};
use mete_model::{AgentId, ClaimId, ClaimTerms, FrameworkId, Resources, RolePath};

use crate::order::Scale;
use crate::quota::{Models, Nodes, Reach, RoleTable};
use crate::round::{Bound, Pass, Short};
use crate::view::kinds::Sums;
use crate::view::{Requester, View};

/// A task that a framework would start without an offer.
#[derive(Clone, Copy, Debug)]
pub struct DirectRequest<'a> {
    /// The framework.
    pub framework: FrameworkId,
    /// The role to charge.
    pub role: &'a RolePath,
    /// Its claim with the claim's terms, if it has one.
    pub claim: Option<(&'a ClaimId, &'a ClaimTerms)>,
    /// Its charge against quota.
    pub charge: &'a Charge,
    /// The agent.
    pub agent: AgentId,
    /// The resources that remain free on the agent.
    pub left: &'a Resources,
}

/// Why a task may not take idle resources.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Withheld {
    /// It would exceed a limit.
    Limit(Bound),
    /// Too little of a cluster-wide counted resource is free.
    Short(Short),
    /// Other roles are entitled to it, or the claim's terms forbid borrowing.
    Due,
    /// The node keeps it for its free GPUs.
    ForGpus,
    /// This claim has a backfill reservation on it.
    For(FrameworkId, ClaimId),
}

/// Tracks the direct grants made since the view was last patched. Rebuild it after a patch.
#[derive(Debug, Default)]
pub struct Direct {
    /// `None` if no role has a guarantee or limit.
    role_table: Option<RoleTable>,
    taken: Sums,
}

impl Direct {
    /// Computes every role's entitlement.
    #[must_use]
    pub fn of(view: &View) -> Self {
        let mut role_table = view.has_quota().then(|| RoleTable::of(view));
        if let Some(role_table) = &mut role_table {
            for pass in [Pass::Owned, Pass::Shared] {
                withhold_entitlement(view, role_table, pass);
            }
        }
        Self {
            role_table,
            taken: Sums::default(),
        }
    }

    /// The first counted resource of which a task needs more than is free.
    fn counted_shortage(&self, view: &View, task: &Charge) -> Option<Short> {
        task.counted().iter().find_map(|(name, want)| {
            let kind = Kind::Counted(name.clone());
            let number = view.number(&kind);
            let have = number.map_or(0, |number| {
                let free = view.free.get(number);
                free.saturating_sub(self.taken.get(number))
            });
            let kind = kind.to_string();
            (want > have).then_some(Short { kind, want, have })
        })
    }

    /// Books a task's resources and returns the pass that would have offered them.
    ///
    /// # Errors
    /// Why the resources are withheld.
    pub fn take(&mut self, view: &View, taking: DirectRequest<'_>) -> Result<Pass, Withheld> {
        if let Some(short) = self.counted_shortage(view, taking.charge) {
            return Err(Withheld::Short(short));
        }
        let yields = taking
            .claim
            .is_some_and(|(_, terms)| crate::gpu_room::yields(terms));
        if view
            .gpu_room(taking.agent, yields)
            .is_some_and(|it| !it.admits(taking.charge, taking.left))
        {
            return Err(Withheld::ForGpus);
        }
        let task: Vec<_> = view.pairs(taking.charge).collect();
        let number = view.role_entries.find(taking.role);
        let number = number.map(|(_, number)| number);
        let pass = self.pass(view, (number, &task), taking)?;
        let claim = taking.claim.and_then(|(id, _)| {
            let known = view.claim(taking.framework, id)?;
            Some((id, known))
        });
        let requester = Requester {
            framework: taking.framework,
            role: taking.role,
            claim,
            pass,
        };
        let mut blocker = view.delayed_reservation(&requester, taking.agent, taking.left);
        if let Some((0, first)) = view.tasks_beside_counted((&requester, &[]), &task, &self.taken) {
            blocker = Some(first);
        }
        if let Some((role_table, number)) = self.role_table.as_mut().zip(number) {
            if role_table.after_reservations(view, (&requester, &[]), (number, &task)) == 0 {
                blocker = blocker.or_else(|| view.any_delayed_reservation(&requester));
            }
            if blocker.is_none() {
                role_table.hold(number, &task, 1);
            }
        }
        if let Some((framework, claim)) = blocker {
            return Err(Withheld::For(*framework, claim.clone()));
        }
        if let Some(role_table) = &mut self.role_table {
            role_table.place(
                view,
                (number.unwrap_or(usize::MAX), &task),
                (taking.agent, 1),
            );
        }
        self.taken.add(&task);
        Ok(pass)
    }

    /// The first pass that would admit a task of a role.
    fn pass(
        &mut self,
        view: &View,
        (number, task): (Option<usize>, &[(usize, u64)]),
        taking: DirectRequest<'_>,
    ) -> Result<Pass, Withheld> {
        let Some(role_table) = &mut self.role_table else {
            return Ok(Pass::Spill);
        };
        let (passes, terms) = match taking.claim {
            Some((_, terms)) => (&Pass::ALL[..], terms),
            None => (&[Pass::Spill][..], &ClaimTerms::default()),
        };
        let (request, owner) = (
            (number.unwrap_or(usize::MAX), task),
            view.owner(taking.agent),
        );
        let is_own_node = view.is_own_node(taking.role, taking.agent)
            && (!terms.no_reclaim || owner == Some(taking.role));
        if is_own_node
            && role_table.part_of_nodes(view, request) > 0
            && role_table.tasks_on_own_nodes(view, &self.taken, request) > 0
        {
            return Ok(Pass::Owned);
        }
        let reach = Reach::of(terms.no_reclaim);
        let is_owned = owner.is_none()
            && role_table.owned_tasks(request.0, (task, Models::Charged), reach) > 0;
        let may_borrow = !role_table.depends_on_agent(view) || {
            role_table.locate_reserves(view);
            let outside = role_table.spare_outside(view, &self.taken, task);
            let nodes = if terms.no_reclaim {
                Nodes::Of(taking.role)
            } else {
                Nodes::All
            };
            role_table
                .access(taking.role, nodes, outside)
                .tasks_on(view, taking.agent)
                > 0
                && role_table.move_reserves(view, request, &[(taking.agent, 1)].into())
        };
        let mut tightest = None;
        for pass in passes {
            if let Some(number) = number {
                let allowance = role_table.allowance(number, task, *pass);
                if allowance.tasks == 0 {
                    tightest = allowance.tightest;
                    continue;
                }
            } else if *pass != Pass::Spill {
                // An unknown role has no usage and no entitlement.
                continue;
            }
            tightest = None;
            let is_open = if *pass == Pass::Owned {
                is_owned
            } else {
                may_borrow
            };
            if is_open && role_table.spare((view, &self.taken), request, terms, *pass) > 0 {
                return Ok(*pass);
            }
        }
        let bound = tightest.and_then(|tightest| role_table.bound(view, tightest));
        Err(bound.map_or(Withheld::Due, Withheld::Limit))
    }
}

/// Withholds what is due in a pass to frameworks at their offer cap, until they answer. Nothing is
/// withheld for a framework that lets offers expire.
fn withhold_entitlement(view: &View, role_table: &mut RoleTable, pass: Pass) {
    let scale = Scale {
        capacity: view.capacity.amounts(),
        grid: view.grid(),
    };
    for (id, framework) in &view.frameworks {
        let offered = &framework.offered;
        if framework.view.cap_halvings > 0 || offered.iter().all(|amount| *amount == 0) {
            continue;
        }
        let queues = view.queues.get(id).into_iter().flatten();
        for queue in queues.filter(|queue| queue.served) {
            for source in &queue.sources {
                let shape = view.shapes.at(source.shape);
                let Some(shape) =
                    shape.filter(|shape| scale.tasks_under_cap(offered, shape, 0) == 0)
                else {
                    continue;
                };
                role_table.withhold_due(view, (queue.role, &shape.charge), source.remaining, pass);
            }
        }
    }
    role_table.commit_withheld(view, pass);
}
